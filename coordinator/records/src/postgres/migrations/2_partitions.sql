-- Makes the partitions of this month and the next, and drops those that have expired.
CREATE FUNCTION helixflow.keep_partitions(name text, expired timestamptz) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    month timestamptz;
    part text;
BEGIN
    IF NOT pg_try_advisory_xact_lock(hashtext('helixflow.partitions')) THEN
        RETURN;
    END IF;
    FOREACH month IN ARRAY ARRAY[date_trunc('month', now()), date_trunc('month', now()) + interval '1 month'] LOOP
        part := name || to_char(month, '_YYYY_MM');
        CONTINUE WHEN to_regclass('helixflow.' || part) IS NOT NULL;
        EXECUTE format('LOCK TABLE helixflow.%I', name);
        EXECUTE format('CREATE TABLE helixflow.%I (LIKE helixflow.%I)', part, name);
        EXECUTE format(
            'WITH moved AS (DELETE FROM helixflow.%I WHERE began >= $1 AND began < $2 RETURNING *) INSERT INTO helixflow.%I SELECT * FROM moved',
            name || '_other', part) USING month, month + interval '1 month';
        EXECUTE format('ALTER TABLE helixflow.%I ATTACH PARTITION helixflow.%I FOR VALUES FROM (%L) TO (%L)',
            name, part, month, month + interval '1 month');
    END LOOP;
    FOR part IN
        SELECT relname FROM pg_inherits JOIN pg_class ON oid = inhrelid
        WHERE inhparent = to_regclass('helixflow.' || name) AND relname ~ '_\d{4}_\d{2}$' AND relname < name || to_char(expired, '_YYYY_MM')
    LOOP
        EXECUTE format('DROP TABLE helixflow.%I', part);
    END LOOP;
-- Writers queue behind a lock that waits for a long query, so it gives up soon.
END $$ SET timezone = 'UTC' SET lock_timeout = '1s';
