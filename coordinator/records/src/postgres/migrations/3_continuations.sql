-- The number of tokens before another replica continued the answer inexactly.
ALTER TABLE helixflow.usage ADD COLUMN other_numerics_from bigint;
