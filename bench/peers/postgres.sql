-- A typical ledger on PostgreSQL: one row per account, and one row per transfer, keyed by the caller's id.
--
-- Every function returns an outcome per transfer: 1 if it took effect, now or in an earlier identical request; 10 if
-- the id belongs to another transfer; 20 if an account or the open reservation does not exist. Accounts have no limits,
-- so a batch can be summed and update each account once. Rows are locked in id order to prevent deadlocks. The batch
-- functions are planned on every call, because the tables grow faster than their statistics are updated.

CREATE TABLE accounts (
    id uuid PRIMARY KEY,
    debits bigint NOT NULL DEFAULT 0,
    credits bigint NOT NULL DEFAULT 0,
    debits_reserved bigint NOT NULL DEFAULT 0,
    credits_reserved bigint NOT NULL DEFAULT 0
) WITH (fillfactor = 50);

CREATE TABLE transfers (
    id uuid PRIMARY KEY,
    debit uuid NOT NULL,
    credit uuid NOT NULL,
    amount bigint NOT NULL,
    kind smallint NOT NULL,      -- 1 posted at once, 2 reserved, 3 commit of a reservation
    outcome smallint NOT NULL,
    followed uuid,               -- for a commit: the id of the reservation
    has_ended boolean NOT NULL DEFAULT false,
    at timestamptz NOT NULL DEFAULT now()
) WITH (fillfactor = 90);

CREATE FUNCTION stored(i uuid, d uuid, c uuid, a bigint, k smallint) RETURNS smallint LANGUAGE sql STABLE AS $$
    SELECT CASE WHEN (debit, credit, amount, kind) = (d, c, a, k) THEN outcome ELSE 10::smallint END
    FROM transfers WHERE id = i
$$;

CREATE FUNCTION post(i uuid, d uuid, c uuid, a bigint) RETURNS smallint LANGUAGE plpgsql AS $$
DECLARE
    one integer;
    other integer;
BEGIN
    INSERT INTO transfers (id, debit, credit, amount, kind, outcome) VALUES (i, d, c, a, 1, 1) ON CONFLICT DO NOTHING;
    IF NOT FOUND THEN
        RETURN stored(i, d, c, a, 1::smallint);
    END IF;
    IF d < c THEN
        UPDATE accounts SET debits = debits + a WHERE id = d;
        GET DIAGNOSTICS one = ROW_COUNT;
        UPDATE accounts SET credits = credits + a WHERE id = c;
    ELSE
        UPDATE accounts SET credits = credits + a WHERE id = c;
        GET DIAGNOSTICS one = ROW_COUNT;
        UPDATE accounts SET debits = debits + a WHERE id = d;
    END IF;
    GET DIAGNOSTICS other = ROW_COUNT;
    IF one + other = 2 THEN
        RETURN 1;
    END IF;
    UPDATE accounts SET debits = debits - a WHERE id = d;
    UPDATE accounts SET credits = credits - a WHERE id = c;
    UPDATE transfers SET outcome = 20 WHERE id = i;
    RETURN 20;
END $$;

-- Lock the accounts in id order and return whether all exist. Rows are locked one at a time, because a single statement
-- would be re-evaluated for each row that another transaction changed concurrently.
CREATE FUNCTION locked(wanted uuid[]) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    ids uuid[] := ARRAY(SELECT DISTINCT id FROM unnest(wanted) AS id ORDER BY id);
    known integer;
BEGIN
    PERFORM FROM unnest(ids) AS account, LATERAL (SELECT FROM accounts WHERE id = account FOR NO KEY UPDATE) AS one;
    GET DIAGNOSTICS known = ROW_COUNT;
    RETURN known = cardinality(ids);
END $$;

-- Whole batches: k is 1 to post, 2 to reserve.
CREATE FUNCTION post_batch(ids uuid[], debits_of uuid[], credits_of uuid[], amounts bigint[], k smallint)
RETURNS smallint[] LANGUAGE plpgsql
SET plan_cache_mode = force_custom_plan SET enable_seqscan = off AS $$
DECLARE
    all_known boolean;
    made integer;
BEGIN
    all_known := locked(debits_of || credits_of);
    WITH made_now AS (
        INSERT INTO transfers (id, debit, credit, amount, kind, outcome)
        SELECT i, d, c, a, k, CASE WHEN known THEN 1 ELSE 20 END
        FROM (
            SELECT i, d, c, a, all_known
                OR EXISTS (SELECT FROM accounts WHERE id = d) AND EXISTS (SELECT FROM accounts WHERE id = c) AS known
            FROM unnest(ids, debits_of, credits_of, amounts) AS asked (i, d, c, a)
        ) AS checked
        ON CONFLICT DO NOTHING
        RETURNING debit, credit, amount, outcome
    ), changed AS (
        UPDATE accounts SET
            debits = debits + CASE k WHEN 1 THEN debited ELSE 0 END,
            credits = credits + CASE k WHEN 1 THEN credited ELSE 0 END,
            debits_reserved = debits_reserved + CASE k WHEN 2 THEN debited ELSE 0 END,
            credits_reserved = credits_reserved + CASE k WHEN 2 THEN credited ELSE 0 END
        FROM (
            SELECT account, sum(debited)::bigint AS debited, sum(credited)::bigint AS credited
            FROM made_now, LATERAL (VALUES (debit, amount, 0), (credit, 0, amount)) AS one (account, debited, credited)
            WHERE outcome = 1
            GROUP BY account
        ) AS sums
        WHERE id = account
    )
    SELECT count(*) INTO made FROM made_now WHERE outcome = 1;
    IF made = cardinality(ids) THEN
        RETURN array_fill(1::smallint, ARRAY[made]);
    END IF;
    RETURN (
        SELECT array_agg(stored(i, d, c, a, k) ORDER BY place)
        FROM unnest(ids, debits_of, credits_of, amounts) WITH ORDINALITY AS asked (i, d, c, a, place)
    );
END $$;

CREATE FUNCTION commit_batch(ids uuid[], reservations uuid[]) RETURNS smallint[] LANGUAGE plpgsql
SET plan_cache_mode = force_custom_plan SET enable_nestloop = off AS $$
DECLARE
    made integer;
BEGIN
    PERFORM locked(array_agg(debit) || array_agg(credit)) FROM transfers WHERE id = ANY (reservations);
    WITH ended AS (
        UPDATE transfers SET has_ended = true
        WHERE id = ANY (reservations) AND kind = 2 AND outcome = 1 AND NOT has_ended
        RETURNING id, debit, credit, amount
    ), made_now AS (
        INSERT INTO transfers (id, debit, credit, amount, kind, outcome, followed)
        SELECT i, debit, credit, amount, 3, 1, reservation
        FROM ended JOIN unnest(ids, reservations) AS asked (i, reservation) ON reservation = id
        RETURNING debit, credit, amount
    ), changed AS (
        UPDATE accounts SET
            debits = debits + debited, credits = credits + credited,
            debits_reserved = debits_reserved - debited, credits_reserved = credits_reserved - credited
        FROM (
            SELECT account, sum(debited)::bigint AS debited, sum(credited)::bigint AS credited
            FROM made_now, LATERAL (VALUES (debit, amount, 0), (credit, 0, amount)) AS one (account, debited, credited)
            GROUP BY account
        ) AS sums
        WHERE id = account
    )
    SELECT count(*) INTO made FROM made_now;
    IF made = cardinality(ids) THEN
        RETURN array_fill(1::smallint, ARRAY[made]);
    END IF;
    RETURN (
        SELECT array_agg(
            CASE WHEN id IS NULL THEN 20 WHEN followed = reservation THEN 1 ELSE 10 END::smallint ORDER BY place
        )
        FROM unnest(ids, reservations) WITH ORDINALITY AS asked (i, reservation, place)
        LEFT JOIN transfers ON id = i
    );
END $$;
