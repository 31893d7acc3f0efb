"""Creates, migrates and validates the relay's tables in PostgreSQL."""

from typing import Any, Final

import psycopg
from psycopg import sql

from apps.relay.rows import LIMIT_COLUMNS
from apps.relay.runner import SinkUnavailable
from postingengine import AMOUNT_ALL
from postingengine.common.account_settings import CONTROLS

_MOVEMENTS_VIEW_SQL: Final = """
    SELECT entries.account, coalesce(nullif(own.name, ''), own.description) AS name,
        (entries.effective_at AT TIME ZONE 'UTC')::date AS day,
        CASE side WHEN 'CREDIT' THEN entries.amount ELSE -entries.amount END * unit AS amount,
        running_balance * unit AS balance, ledgers.code AS ledger, transfers.kind,
        transfers.reference_text AS reference, transfers.description,
        counter_account, coalesce(nullif(other.name, ''), other.description) AS counter_name,
        transfer_id, number, entries."timestamp"{more}
    FROM entries
        JOIN accounts AS own ON own.id = entries.account
        LEFT JOIN accounts AS other ON other.id = counter_account
        JOIN ledgers ON ledgers.ledger = own.ledger
        JOIN transfers ON transfers.id = transfer_id AND transfers."timestamp" = entries."timestamp"
            AND entries.account IN (debit_account, credit_account),
        LATERAL (SELECT ('1e-' || scale)::numeric AS unit) AS units
"""
_BUSINESS_DAY_COLUMN_SQL: Final = """,
    (SELECT day FROM closed_days WHERE until_ns >= timestamp_ns ORDER BY until_ns LIMIT 1) AS business_day
"""
MIGRATIONS: Final = (
    """
    CREATE TABLE relay (
        version integer NOT NULL,
        cursor text,
        updated_at timestamptz NOT NULL DEFAULT now()
    );
    INSERT INTO relay (version) VALUES (0);
    COMMENT ON TABLE relay IS 'how far posting-engine relay is: written with the rows, never by hand';

    CREATE TABLE ledgers (ledger bigint PRIMARY KEY, code text NOT NULL, scale integer NOT NULL);
    COMMENT ON COLUMN ledgers.scale IS 'decimal places: amounts everywhere are whole minor units';

    CREATE TABLE accounts (
        id uuid PRIMARY KEY,
        ledger bigint NOT NULL,
        code integer NOT NULL,
        flags text[] NOT NULL,
        overdraft_limit numeric NOT NULL,
        reference uuid,
        version bigint NOT NULL,
        created_at timestamptz,
        debits_posted numeric NOT NULL,
        credits_posted numeric NOT NULL,
        debits_reserved numeric NOT NULL,
        credits_reserved numeric NOT NULL,
        balance numeric NOT NULL GENERATED ALWAYS AS (credits_posted - debits_posted) STORED,
        entries bigint NOT NULL
    ) WITH (fillfactor = 70);
    COMMENT ON COLUMN accounts.created_at IS 'null while the group of the account is behind that of its first transfer';
    COMMENT ON COLUMN accounts.entries IS 'how many there are of it';

    CREATE TABLE transfers (
        id uuid PRIMARY KEY,
        kind text NOT NULL,
        debit_account uuid NOT NULL,
        credit_account uuid NOT NULL,
        amount numeric NOT NULL,
        requested numeric NOT NULL,
        ledger bigint NOT NULL,
        code integer NOT NULL,
        flags text[] NOT NULL,
        reference uuid,
        followed uuid,
        "timestamp" timestamptz NOT NULL,
        effective_at timestamptz NOT NULL,
        timeout_s bigint NOT NULL,
        asked_by text NOT NULL,
        leg integer NOT NULL,
        "group" integer NOT NULL,
        "position" bigint NOT NULL,
        remaining numeric,
        expired_at timestamptz
    );
    COMMENT ON COLUMN transfers.amount IS 'what moved, or was held or given back';
    COMMENT ON COLUMN transfers.remaining IS 'of a RESERVE: what it still holds';

    CREATE TABLE entries (
        account uuid NOT NULL,
        number bigint NOT NULL,
        transfer_id uuid NOT NULL,
        side text NOT NULL,
        amount numeric NOT NULL,
        running_balance numeric NOT NULL,
        counter_account uuid NOT NULL,
        "timestamp" timestamptz NOT NULL,
        effective_at timestamptz NOT NULL,
        PRIMARY KEY (account, number)
    );
    COMMENT ON COLUMN entries.number IS 'of the account, from 1, without gaps';
    """,
    """
    ALTER TABLE transfers RENAME "group" TO group_number; -- a word of SQL's own, which wanted quotes everywhere
    """,
    """
    ALTER TABLE transfers ADD reference_text text, ADD description text;
    ALTER TABLE accounts ADD reference_text text, ADD description text;
    COMMENT ON COLUMN transfers.reference_text IS 'where the reference is a text: that, for which reference stands';
    COMMENT ON COLUMN accounts.reference_text IS 'as in transfers';
    """,
    f"""
    ALTER TABLE transfers ALTER requested DROP NOT NULL;
    UPDATE transfers SET requested = NULL WHERE requested = {AMOUNT_ALL};
    COMMENT ON COLUMN transfers.requested IS 'null where all that was left was asked for';
    COMMENT ON COLUMN transfers.amount IS 'what moved, or was held; 0 of a RELEASE, which frees all that is left';
    """,
    """
    UPDATE transfers AS freed SET amount = held.amount - coalesce(taken.amount, 0)
    FROM transfers AS held LEFT JOIN (
        SELECT followed AS id, sum(amount) AS amount FROM transfers WHERE kind = 'COMMIT' GROUP BY followed
    ) AS taken ON taken.id = held.id
    WHERE freed.kind = 'RELEASE' AND held.id = freed.followed;
    COMMENT ON COLUMN transfers.amount IS 'what moved, or was held or given back';
    """,
    """
    ALTER TABLE entries ADD IF NOT EXISTS timestamp_ns bigint;
    COMMENT ON COLUMN entries.timestamp_ns IS 'timestamp in nanoseconds, by which an account''s entries are in order';
    ALTER TABLE accounts ADD IF NOT EXISTS last_entry_ns bigint NOT NULL DEFAULT 0;
    COMMENT ON COLUMN accounts.last_entry_ns IS 'timestamp_ns of its last entry';
    CREATE TABLE IF NOT EXISTS late_entries (account uuid PRIMARY KEY, since_ns bigint NOT NULL);
    COMMENT ON TABLE late_entries IS 'accounts whose entries since then are yet to be put in order';
    ALTER TABLE relay ADD IF NOT EXISTS untimed_until text;
    UPDATE relay SET untimed_until = cursor;
    COMMENT ON COLUMN relay.untimed_until IS 'entries up to there lack timestamp_ns, until the relay has asked for it';
    """,
    """
    DO $$ BEGIN
        ALTER TABLE transfers DROP CONSTRAINT IF EXISTS transfers_pkey, ADD PRIMARY KEY (id, group_number);
    EXCEPTION WHEN dependent_objects_still_exist THEN NULL; -- a table of somebody's refers to it
    END $$;
    COMMENT ON COLUMN transfers.id IS 'once, but where callers gave two payments of two groups one id';
    """,
    """
    CREATE INDEX IF NOT EXISTS transfers_reference ON transfers (reference) WHERE reference IS NOT NULL;
    CREATE INDEX IF NOT EXISTS transfers_followed ON transfers (followed) WHERE followed IS NOT NULL;
    CREATE INDEX IF NOT EXISTS accounts_reference ON accounts (reference) WHERE reference IS NOT NULL;
    CREATE INDEX IF NOT EXISTS transfers_timestamp ON transfers USING brin ("timestamp");
    CREATE INDEX IF NOT EXISTS entries_timestamp ON entries USING brin ("timestamp");
    """,
    """
    CREATE TABLE IF NOT EXISTS refusals (
        outcome text NOT NULL,
        id uuid NOT NULL,
        kind text NOT NULL,
        debit_account uuid NOT NULL,
        credit_account uuid NOT NULL,
        requested numeric,
        ledger bigint NOT NULL,
        code integer NOT NULL,
        flags text[] NOT NULL,
        reference uuid,
        followed uuid,
        "timestamp" timestamptz NOT NULL,
        effective_at timestamptz NOT NULL,
        timeout_s bigint NOT NULL,
        asked_by text NOT NULL,
        leg integer NOT NULL,
        group_number integer NOT NULL,
        "position" bigint NOT NULL,
        reference_text text,
        description text,
        PRIMARY KEY (group_number, "position")
    );
    COMMENT ON TABLE refusals IS 'transfers that took no effect, since the relay has --refusals';
    CREATE INDEX IF NOT EXISTS refusals_debit_account ON refusals (debit_account);
    CREATE INDEX IF NOT EXISTS refusals_timestamp ON refusals USING brin ("timestamp");
    """,
    """
    ALTER TABLE accounts ADD IF NOT EXISTS name text;
    COMMENT ON COLUMN accounts.name IS 'empty if it has none; null until the relay has asked for it';
    CREATE INDEX IF NOT EXISTS accounts_unnamed ON accounts (id) WHERE name IS NULL;
    CREATE INDEX IF NOT EXISTS accounts_name ON accounts (name text_pattern_ops) WHERE name <> '';
    """,
    f"""
    CREATE INDEX IF NOT EXISTS transfers_debit_account ON transfers (debit_account);
    CREATE INDEX IF NOT EXISTS transfers_credit_account ON transfers (credit_account);
    CREATE INDEX IF NOT EXISTS transfers_reference_text ON transfers (reference_text) WHERE reference_text IS NOT NULL;
    CREATE INDEX IF NOT EXISTS transfers_open ON transfers ("timestamp") WHERE remaining > 0;
    CREATE INDEX IF NOT EXISTS entries_transfer_id ON entries (transfer_id);

    DO $$ BEGIN -- a view of somebody's keeps its name
        IF to_regclass('balances') IS NULL THEN
            CREATE VIEW balances AS
            SELECT accounts.id AS account, coalesce(nullif(accounts.name, ''), accounts.description) AS name,
                ledgers.code AS ledger,
                balance * unit AS balance, (credits_reserved - debits_reserved) * unit AS reserved,
                accounts.code, flags, accounts.reference_text AS reference
            FROM accounts JOIN ledgers USING (ledger), LATERAL (SELECT ('1e-' || scale)::numeric AS unit) AS units;
            COMMENT ON VIEW balances IS 'accounts in whole units; reserved: held to come in, less held to go out';
        END IF;
        IF to_regclass('movements') IS NULL THEN
            CREATE VIEW movements AS {_MOVEMENTS_VIEW_SQL.format(more="")};
            COMMENT ON VIEW movements IS 'entries in whole units, what goes out below zero; day: the business day';
        END IF;
    END $$;
    """,
    f"""
    CREATE TABLE IF NOT EXISTS closed_days (day date PRIMARY KEY, until_ns bigint NOT NULL UNIQUE);
    COMMENT ON TABLE closed_days IS 'business days, each with its last nanosecond of booking';
    DO $$ BEGIN
        IF obj_description(to_regclass('movements'), 'pg_class') LIKE 'entries in whole units, %' THEN
            CREATE OR REPLACE VIEW movements AS {_MOVEMENTS_VIEW_SQL.format(more=_BUSINESS_DAY_COLUMN_SQL)};
            COMMENT ON VIEW movements IS 'entries in whole units, what goes out below zero';
            COMMENT ON COLUMN movements.day IS 'the date of effective_at, UTC';
            COMMENT ON COLUMN movements.business_day IS 'whose report has it; null until that day is closed';
        END IF;
    EXCEPTION WHEN invalid_table_definition THEN NULL; -- somebody gave it other columns
    END $$;
    """,
    """
    ALTER TABLE accounts
        ADD IF NOT EXISTS debit_payment_max numeric, ADD IF NOT EXISTS credit_payment_max numeric,
        ADD IF NOT EXISTS debit_day_max numeric, ADD IF NOT EXISTS credit_day_max numeric,
        ADD IF NOT EXISTS debit_month_max numeric, ADD IF NOT EXISTS credit_month_max numeric;
    COMMENT ON COLUMN accounts.debit_payment_max IS 'limits over time: null for none; they are asked for with name';
    UPDATE accounts SET name = NULL WHERE name IS NOT NULL; -- accounts that were carried before may have some
    """,
    """
    ALTER TABLE transfers ADD IF NOT EXISTS metadata jsonb;
    ALTER TABLE refusals ADD IF NOT EXISTS metadata jsonb;
    ALTER TABLE accounts ADD IF NOT EXISTS metadata jsonb;
    COMMENT ON COLUMN transfers.metadata IS 'the caller''s own pairs of strings, or null; search them with @>';
    COMMENT ON COLUMN accounts.metadata IS 'the current pairs, as in transfers';
    CREATE INDEX IF NOT EXISTS transfers_metadata ON transfers USING gin (metadata jsonb_path_ops)
        WHERE metadata IS NOT NULL;
    CREATE INDEX IF NOT EXISTS accounts_metadata ON accounts USING gin (metadata jsonb_path_ops)
        WHERE metadata IS NOT NULL;
    """,
    """
    ALTER TABLE accounts
        ADD IF NOT EXISTS debit_block text, ADD IF NOT EXISTS credit_block text, ADD IF NOT EXISTS balance_max numeric;
    COMMENT ON COLUMN accounts.debit_block IS 'the reason why debits are blocked, or null if they are not';
    COMMENT ON COLUMN accounts.credit_block IS 'the reason why credits are blocked, or null if they are not';
    COMMENT ON COLUMN accounts.balance_max IS 'the maximum balance including incoming reservations, or null for none';
    """,
    """
    ALTER TABLE transfers ADD IF NOT EXISTS event_id text;
    ALTER TABLE refusals ADD IF NOT EXISTS event_id text;
    COMMENT ON COLUMN transfers.event_id IS 'never repeats, even after a restore; null in rows of earlier releases';
    COMMENT ON COLUMN refusals.event_id IS 'as in transfers';
    """,
    """
    ALTER TABLE accounts ADD IF NOT EXISTS owner text;
    COMMENT ON COLUMN accounts.owner IS 'the permanent owner, or null for none; it is looked up together with name';
    CREATE INDEX IF NOT EXISTS accounts_owner ON accounts (owner) WHERE owner IS NOT NULL;
    UPDATE accounts SET name = NULL WHERE name IS NOT NULL; -- accounts that were mirrored before may have an owner
    """,
    """
    ALTER TABLE relay ADD IF NOT EXISTS binding text NOT NULL DEFAULT '';
    COMMENT ON COLUMN relay.binding IS 'a digest of the owners and the filter that the cursor belongs to';
    """,
    """
    WITH conditions AS (
        DELETE FROM transfers WHERE flags @> '{BALANCING_DEBIT,KEEP_REST}' RETURNING id
    ), removed AS (
        DELETE FROM entries WHERE amount = 0 AND transfer_id IN (SELECT id FROM conditions) RETURNING account
    )
    UPDATE accounts SET entries = removed_count - entries - 1 -- a negative count marks the account
    FROM (SELECT account, count(*) AS removed_count FROM removed GROUP BY account) AS counts WHERE id = account;
    UPDATE entries SET number = -ranked.number FROM ( -- two entries must never share a number, even during the update
        SELECT account, number AS was, row_number() OVER (PARTITION BY account ORDER BY number) AS number
        FROM entries WHERE account IN (SELECT id FROM accounts WHERE accounts.entries < 0)
    ) AS ranked WHERE entries.account = ranked.account AND entries.number = was AND ranked.number <> was;
    UPDATE entries SET number = -number
    WHERE number < 0 AND account IN (SELECT id FROM accounts WHERE accounts.entries < 0);
    UPDATE accounts SET entries = -entries - 1 WHERE entries < 0;
    DELETE FROM refusals WHERE flags @> '{BALANCING_DEBIT,KEEP_REST}';
    """,
    """
    ALTER TABLE transfers ADD IF NOT EXISTS request_id uuid, ADD IF NOT EXISTS payment_id uuid;
    ALTER TABLE refusals ADD IF NOT EXISTS request_id uuid, ADD IF NOT EXISTS payment_id uuid;
    COMMENT ON COLUMN transfers.request_id IS 'the payment, commit or refund of this leg; null in earlier releases';
    COMMENT ON COLUMN transfers.payment_id IS 'the payment that this leg belongs to or changes, like request_id';
    CREATE INDEX IF NOT EXISTS transfers_payment_id ON transfers (payment_id) WHERE payment_id IS NOT NULL;
    """,
)
"""The schema migrations: item N upgrades version N to N + 1. Never change an existing migration; append a new one."""

LEDGER_COLUMNS: Final = {"ledger": "bigint", "code": "text", "scale": "integer"}
ACCOUNT_COLUMNS: Final = {
    "id": "uuid",
    "ledger": "bigint",
    "code": "integer",
    "flags": "text[]",
    "overdraft_limit": "numeric",
    "reference": "uuid",
    "version": "bigint",
    "created_at": "timestamptz",
    "debits_posted": "numeric",
    "credits_posted": "numeric",
    "debits_reserved": "numeric",
    "credits_reserved": "numeric",
    "entries": "bigint",
    "reference_text": "text",
    "description": "text",
    "last_entry_ns": "bigint",
    "metadata": "jsonb",
    **{setting.name: "numeric" if setting.is_amount else "text" for setting in CONTROLS},
}
LOOKED_UP_COLUMNS: Final = {"name": "text", **dict.fromkeys(LIMIT_COLUMNS, "numeric"), "owner": "text"}
"""Columns of `accounts` that the relay looks up in the engine after an account is created or updated."""
TRANSFER_COLUMN_TYPES: Final = {
    "id": "uuid",
    "kind": "text",
    "debit_account": "uuid",
    "credit_account": "uuid",
    "amount": "numeric",
    "requested": "numeric",
    "ledger": "bigint",
    "code": "integer",
    "flags": "text[]",
    "reference": "uuid",
    "followed": "uuid",
    "timestamp": "timestamptz",
    "effective_at": "timestamptz",
    "timeout_s": "bigint",
    "asked_by": "text",
    "leg": "integer",
    "group_number": "integer",
    "position": "bigint",
    "reference_text": "text",
    "description": "text",
    "metadata": "jsonb",
    "event_id": "text",
    "request_id": "uuid",
    "payment_id": "uuid",
    "remaining": "numeric",
}
REFUSAL_COLUMN_TYPES: Final = {
    "outcome": "text",
    **{name: kind for name, kind in TRANSFER_COLUMN_TYPES.items() if name not in ("amount", "remaining")},
}
ENTRY_COLUMNS: Final = {
    "account": "uuid",
    "number": "bigint",
    "transfer_id": "uuid",
    "side": "text",
    "amount": "numeric",
    "running_balance": "numeric",
    "counter_account": "uuid",
    "timestamp": "timestamptz",
    "effective_at": "timestamptz",
    "timestamp_ns": "bigint",
}
COLUMNS_BY_TABLE: Final = {
    "relay": {
        "version": "integer",
        "cursor": "text",
        "updated_at": "timestamptz",
        "untimed_until": "text",
        "binding": "text",
    },
    "ledgers": LEDGER_COLUMNS,
    "accounts": ACCOUNT_COLUMNS | LOOKED_UP_COLUMNS,
    "transfers": {**TRANSFER_COLUMN_TYPES, "expired_at": "timestamptz"},
    "entries": ENTRY_COLUMNS,
    "refusals": REFUSAL_COLUMN_TYPES,
    "closed_days": {"day": "date", "until_ns": "bigint"},
    "late_entries": {"account": "uuid", "since_ns": "bigint"},
}
"""The columns that the relay writes, with their types, by table. The relay ignores columns that users add."""


def migrate_schema(connection: psycopg.Connection[Any], schema: str) -> None:
    """Create the tables or migrate them to the current version, then validate their columns.

    Call this inside a transaction that has the schema first in its search path. Raises `SinkUnavailable`.
    """
    if connection.execute("SELECT to_regnamespace(quote_ident(%s))", [schema]).fetchone() == (None,):
        connection.execute(sql.SQL("CREATE SCHEMA {}").format(sql.Identifier(schema)))
    version = _read_schema_version(connection, schema)
    if version > len(MIGRATIONS):
        message = f"the tables in schema {schema} have version {version}, from a newer posting-engine"
        raise SinkUnavailable(f"{message}: upgrade this relay")
    for migration in MIGRATIONS[version:]:
        connection.execute(migration)
    if version < len(MIGRATIONS):
        connection.execute("UPDATE relay SET version = %s", [len(MIGRATIONS)])
    _validate_columns(connection, schema)


def _read_schema_version(connection: psycopg.Connection[Any], schema: str) -> int:
    tables = _read_column_types(connection, schema)
    if "relay" not in tables:
        conflicts = sorted(tables.keys() & COLUMNS_BY_TABLE.keys())
        if conflicts:
            raise SinkUnavailable(
                f"schema {schema} has a table {conflicts[0]} that the relay did not create: choose another --schema"
            )
        return 0
    rows = connection.execute("SELECT version FROM relay").fetchall()
    if len(rows) != 1:
        raise SinkUnavailable(
            f"table {schema}.relay must have one row but has {len(rows)}: restore it, or drop the schema"
        )
    return int(rows[0][0])


def _validate_columns(connection: psycopg.Connection[Any], schema: str) -> None:
    """Raise `SinkUnavailable` if a column that the relay writes is missing or has a different type."""
    tables = _read_column_types(connection, schema)
    for table, columns in COLUMNS_BY_TABLE.items():
        for column, expected_type in columns.items():
            actual_type = tables.get(table, {}).get(column)
            if actual_type != expected_type:
                problem = f"is {actual_type}" if actual_type else "is missing"
                message = f"column {column} of table {schema}.{table} {problem}, but was created as {expected_type}"
                raise SinkUnavailable(f"{message}: restore the column, or drop the schema to rebuild all tables")


def _read_column_types(connection: psycopg.Connection[Any], schema: str) -> dict[str, dict[str, str]]:
    """Return the type of each column in the schema, by table and column name."""
    rows = connection.execute(
        """
        SELECT relname, attname, format_type(atttypid, atttypmod)
        FROM pg_class JOIN pg_attribute ON attrelid = pg_class.oid
        WHERE relnamespace = to_regnamespace(quote_ident(%s)) AND relkind IN ('r', 'p') AND attnum > 0
            AND NOT attisdropped
        """,
        [schema],
    )
    tables: dict[str, dict[str, str]] = {}
    for table, column, column_type in rows:
        tables.setdefault(table, {})[column] = column_type.replace("timestamp with time zone", "timestamptz")
    return tables
