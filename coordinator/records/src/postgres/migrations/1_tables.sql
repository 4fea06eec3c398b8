-- The tables. Each has one row for each record, whichever coordinators and databases its entries come from.

DO $$ BEGIN
    IF current_setting('server_version_num')::int < 150000 THEN
        RAISE 'this is PostgreSQL %: use version 15 or later', current_setting('server_version');
    END IF;
    IF current_setting('server_encoding') NOT IN ('UTF8', 'SQL_ASCII') THEN
        RAISE 'the database cannot store every name: create it with the encoding UTF8';
    END IF;
END $$;

CREATE EXTENSION IF NOT EXISTS pgcrypto SCHEMA public;

-- The keys are random, so they need no stretching, which would take a hundred times as long.
CREATE FUNCTION helixflow.encrypt(plain text, secret text) RETURNS bytea
    RETURN pgp_sym_encrypt(nullif(plain, ''), secret, 'cipher-algo=aes256, s2k-mode=1');
CREATE FUNCTION helixflow.decrypt(encrypted bytea, secret text) RETURNS text IMMUTABLE PARALLEL SAFE
    RETURN pgp_sym_decrypt(encrypted, secret);

CREATE TABLE helixflow.usage (
    id uuid NOT NULL,
    began timestamptz NOT NULL,
    written timestamptz NOT NULL,
    progress bigint NOT NULL,
    coordinator bigint NOT NULL,
    region text NOT NULL,
    permitted_regions text[],
    request_id text NOT NULL,
    operation text NOT NULL,
    outcome text NOT NULL,
    duration_us bigint NOT NULL,
    model text NOT NULL,
    model_version text NOT NULL,
    served_in text[] NOT NULL,
    prompt_tokens bigint NOT NULL,
    cached_tokens bigint NOT NULL,
    generated_tokens bigint NOT NULL,
    first_token_us bigint,
    microjoules bigint,
    cached boolean NOT NULL DEFAULT false,
    encryption_key text NOT NULL,
    tenant bytea,
    "user" bytea,
    api_key bytea,
    PRIMARY KEY (id, began)
) PARTITION BY RANGE (began);

CREATE TABLE helixflow.audit (
    id uuid NOT NULL,
    began timestamptz NOT NULL,
    written timestamptz NOT NULL,
    progress bigint NOT NULL,
    coordinator bigint NOT NULL,
    region text NOT NULL,
    permitted_regions text[],
    request_id text NOT NULL,
    operation text NOT NULL,
    outcome text NOT NULL,
    duration_us bigint NOT NULL,
    encryption_key text NOT NULL,
    tenant bytea,
    operator bytea,
    address bytea,
    details bytea,
    PRIMARY KEY (id, began)
) PARTITION BY RANGE (began);

-- When each key was the current one for the first time here. Rows are only encrypted anew with a later key, or two coordinators that
-- disagree would undo each other's work for ever.
CREATE TABLE helixflow.encryption_keys (id text PRIMARY KEY, first_used timestamptz NOT NULL DEFAULT clock_timestamp());

DO $tables$
DECLARE
    name text;
BEGIN
    FOREACH name IN ARRAY ARRAY['usage', 'audit'] LOOP
        -- A row without a partition would stop replication.
        EXECUTE format('CREATE TABLE helixflow.%1$s_other PARTITION OF helixflow.%1$s DEFAULT', name);
        EXECUTE format('CREATE INDEX ON helixflow.%s (began)', name);
        EXECUTE format('CREATE INDEX ON helixflow.%s (encryption_key)', name);
        -- Rows are only inserted. One that got further than the row with its id replaces that one, any other is dropped: so replication
        -- has no conflicts, and a row that comes back from another region ends there. The lock lets one writer decide at a time.
        EXECUTE format($merge$
            CREATE FUNCTION helixflow.merge_%1$s() RETURNS trigger LANGUAGE plpgsql AS $$
            DECLARE
                known record;
                earliest timestamptz := NEW.began - interval '5 minutes';
                latest timestamptz := NEW.began + interval '5 minutes';
            BEGIN
                PERFORM pg_advisory_xact_lock(hashtext('helixflow.%1$s'));
                SELECT bool_or((progress, NEW.written, coordinator) >= (NEW.progress, written, NEW.coordinator)) AS is_better INTO known
                FROM helixflow.%1$s WHERE id = NEW.id AND began BETWEEN earliest AND latest;
                IF known.is_better THEN
                    RETURN NULL;
                ELSIF known.is_better IS NOT NULL THEN
                    DELETE FROM helixflow.%1$s WHERE id = NEW.id AND began BETWEEN earliest AND latest;
                END IF;
                RETURN NEW;
            END $$ SET plan_cache_mode = force_generic_plan SET enable_seqscan = off
        $merge$, name);
        EXECUTE format('CREATE TRIGGER merge BEFORE INSERT ON helixflow.%1$s FOR EACH ROW EXECUTE FUNCTION helixflow.merge_%1$s()', name);
        EXECUTE format('ALTER TABLE helixflow.%s ENABLE ALWAYS TRIGGER merge', name);
    END LOOP;
END $tables$;
