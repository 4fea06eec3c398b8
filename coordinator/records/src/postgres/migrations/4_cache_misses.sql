-- The reason why prompt tokens were computed, and the first message that the client had changed.
ALTER TABLE helixflow.usage ADD COLUMN cache_miss text, ADD COLUMN changed_message bigint;
