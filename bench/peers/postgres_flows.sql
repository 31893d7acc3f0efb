-- The PostgreSQL wallet that `--flows` compares with. Each request is one statement and one round trip.
-- An overdraft violates a constraint, which rolls the request back. Unlike the engine, the wallet stores no refusals,
-- no hashes and no events. Every function locks accounts in ascending order of id, so no deadlock can occur.
CREATE SCHEMA wallet;

CREATE TABLE account (
    id uuid PRIMARY KEY,
    may_overdraw boolean NOT NULL,
    posted bigint NOT NULL,
    reserved bigint NOT NULL DEFAULT 0,
    CONSTRAINT funded CHECK (may_overdraw OR reserved <= posted)
) WITH (fillfactor = 50); -- Free space lets an update stay in its page and skip the index.

-- postgres_flows.py adds the indexes after it has loaded the history.
CREATE TABLE transfer (
    id uuid NOT NULL,
    debit uuid NOT NULL,
    credit uuid NOT NULL,
    amount bigint NOT NULL,
    booked_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    refunded bigint NOT NULL DEFAULT 0 CHECK (refunded <= amount),
    is_open boolean, -- NULL unless the transfer is a reservation.
    reference text,
    description text,
    metadata jsonb
);

-- Returns the new balances of the payer and the payee. Both are NULL for a retry.
CREATE FUNCTION pay(
    _id uuid, _debit uuid, _credit uuid, _amount bigint,
    _reference text DEFAULT NULL, _description text DEFAULT NULL, _metadata jsonb DEFAULT NULL
) RETURNS bigint[] LANGUAGE plpgsql AS $$
DECLARE
    debit_balance bigint;
    credit_balance bigint;
BEGIN
    INSERT INTO transfer (id, debit, credit, amount, reference, description, metadata)
        VALUES (_id, _debit, _credit, _amount, _reference, _description, _metadata) ON CONFLICT (id) DO NOTHING;
    IF NOT FOUND THEN
        IF (SELECT (debit, credit, amount) <> (_debit, _credit, _amount) FROM transfer WHERE id = _id) THEN
            RAISE check_violation USING MESSAGE = 'the id belongs to a transfer with other fields';
        END IF;
    ELSIF _debit < _credit THEN
        UPDATE account SET posted = posted - _amount WHERE id = _debit RETURNING posted INTO STRICT debit_balance;
        UPDATE account SET posted = posted + _amount WHERE id = _credit RETURNING posted INTO STRICT credit_balance;
    ELSE
        UPDATE account SET posted = posted + _amount WHERE id = _credit RETURNING posted INTO STRICT credit_balance;
        UPDATE account SET posted = posted - _amount WHERE id = _debit RETURNING posted INTO STRICT debit_balance;
    END IF;
    RETURN ARRAY[debit_balance, credit_balance];
END $$;

-- A leg with an original moves the money back, from its credit account to its debit account.
CREATE FUNCTION pay_chain(_ids uuid[], _debits uuid[], _credits uuid[], _amounts bigint[], _originals uuid[])
RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    balances bigint[];
BEGIN
    PERFORM id FROM account WHERE id = ANY (_debits || _credits) ORDER BY id FOR NO KEY UPDATE;
    FOR i IN 1..array_length(_ids, 1) LOOP
        IF _originals[i] IS NULL THEN
            balances := pay(_ids[i], _debits[i], _credits[i], _amounts[i]);
        ELSIF (pay(_ids[i], _credits[i], _debits[i], _amounts[i]))[1] IS NOT NULL THEN
            UPDATE transfer SET refunded = refunded + _amounts[i] WHERE id = _originals[i];
        END IF;
    END LOOP;
    RETURN true;
END $$;

CREATE FUNCTION reserve(_id uuid, _debit uuid, _credit uuid, _amount bigint) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    WITH added AS (
        INSERT INTO transfer (id, debit, credit, amount, is_open) VALUES (_id, _debit, _credit, _amount, true)
            ON CONFLICT (id) DO NOTHING RETURNING amount
    )
    UPDATE account SET reserved = reserved + added.amount FROM added WHERE id = _debit;
    RETURN true;
END $$;

CREATE FUNCTION commit_reservation(_id uuid, _debit uuid, _credit uuid, _amount bigint, _reservation uuid)
RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    released bigint;
BEGIN
    UPDATE transfer SET is_open = false WHERE id = _reservation AND is_open AND _amount <= amount
        RETURNING amount INTO released;
    IF FOUND THEN
        IF _credit < _debit THEN
            PERFORM id FROM account WHERE id = _credit FOR NO KEY UPDATE;
        END IF;
        UPDATE account SET reserved = reserved - released WHERE id = _debit;
    ELSIF NOT EXISTS (SELECT id FROM transfer WHERE id = _id) THEN
        RETURN false;
    END IF;
    RETURN pay(_id, _debit, _credit, _amount) IS NOT NULL;
END $$;

-- Pays or reserves from two sources, and returns the part of _first_source. The second leg's id is a hash of _id.
CREATE FUNCTION pay_from(_id uuid, _debit uuid, _credit uuid, _amount bigint, _first_source uuid, _reserves boolean)
RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    second_id uuid := md5(uuid_send(_id));
    first_part bigint;
    balances bigint[];
BEGIN
    PERFORM id FROM account WHERE id IN (_first_source, _debit, _credit) ORDER BY id FOR NO KEY UPDATE;
    SELECT amount INTO first_part FROM transfer WHERE id = _id;
    IF NOT FOUND THEN
        SELECT least(posted - reserved, _amount) INTO first_part FROM account WHERE id = _first_source;
    END IF;
    IF _reserves THEN
        PERFORM reserve(_id, _first_source, _credit, first_part), reserve(second_id, _debit, _credit, _amount - first_part);
    ELSE
        balances := pay(_id, _first_source, _credit, first_part);
        balances := pay(second_id, _debit, _credit, _amount - first_part);
    END IF;
    RETURN first_part;
END $$;

CREATE FUNCTION commit_from(_id uuid, _debit uuid, _credit uuid, _amount bigint, _reservation uuid, _first_source uuid)
RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    first_part bigint;
BEGIN
    PERFORM id FROM account WHERE id IN (_first_source, _debit, _credit) ORDER BY id FOR NO KEY UPDATE;
    SELECT least(amount, _amount) INTO first_part FROM transfer WHERE id = _reservation;
    IF NOT (
        commit_reservation(_id, _first_source, _credit, first_part, _reservation) AND commit_reservation(
            md5(uuid_send(_id))::uuid, _debit, _credit, _amount - first_part, md5(uuid_send(_reservation))::uuid
        )
    ) THEN
        RAISE check_violation USING MESSAGE = 'the reservation is not open, or is too small';
    END IF;
    RETURN true;
END $$;
