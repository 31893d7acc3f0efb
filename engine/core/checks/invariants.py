"""Checks the ledger state's invariants after each log record, at a cost that does not depend on the record's size.

A failed check stops every replica that applies the record. A check may therefore state only what the kernel guarantees
for every record that can be decoded, including forged steps and the records of earlier releases.
"""

from engine.core.kernel.arrays import (
    ACCOUNT_COUNT,
    DEADLINE_COUNT,
    FREE_RESERVATION_COUNT,
    FREE_TRANSACTION_COUNT,
    LAST_TIMESTAMP,
    NEXT_POSITION,
    REMOTE_DEADLINE_COUNT,
    RESERVATION_COUNT,
    RESERVATION_HIGH_WATER,
    TRANSACTION_COUNT,
    TRANSACTION_HIGH_WATER,
    VELOCITY_ROW_COUNT,
)
from engine.core.ledger_state import LedgerState
from engine.exit_codes import EngineStopped, ExitCode


def require_invariant(holds: bool, rule: str) -> None:
    """Raise `EngineStopped(APPLY_FAILED)` unless an invariant holds. `rule` states the invariant."""
    if not holds:
        raise build_invariant_error(rule)


def build_invariant_error(rule: str) -> EngineStopped:
    """Return the error that stops a replica which has broken the invariant that `rule` states."""
    return EngineStopped(
        ExitCode.APPLY_FAILED,
        f"this replica stopped without saving its last records, because it broke the invariant that {rule}: keep its "
        "data folder, and report this error",
    )


def require_tables_fit(ledger_state: LedgerState) -> None:
    """Check that no table has outgrown its array, because the kernel writes to the tables without checking bounds."""
    counters, tables = ledger_state.counter_words, ledger_state.tables
    require_invariant(counters[ACCOUNT_COUNT] <= len(tables.accounts), "the accounts fit their table")
    require_invariant(counters[RESERVATION_HIGH_WATER] <= len(tables.reservations), "the reservations fit their table")
    require_invariant(counters[TRANSACTION_HIGH_WATER] <= len(tables.transactions), "the transactions fit their table")
    require_invariant(counters[VELOCITY_ROW_COUNT] <= len(tables.velocity_rows), "the velocity limits fit their table")
    require_invariant(counters[DEADLINE_COUNT] <= len(tables.deadlines), "the deadlines fit their heap")
    require_invariant(
        counters[REMOTE_DEADLINE_COUNT] <= len(tables.remote_deadlines), "other groups' deadlines fit their heap"
    )


class RecordChecker:
    """Compares the ledger state after each log record with the state before it and with the record's journal rows."""

    def __init__(self, ledger_state: LedgerState) -> None:
        """Start from the current ledger state. Create a new checker after journal blocks were replayed into it."""
        counters = self._counters = ledger_state.counter_words
        self._previous = (
            counters[LAST_TIMESTAMP],
            counters[ACCOUNT_COUNT],
            counters[RESERVATION_COUNT],
            counters[TRANSACTION_COUNT],
        )

    def check(self, time_ns: int, first_position: int, row_count: int) -> None:
        """Check a record that was applied at `time_ns`, and whose rows start at `first_position` of the journal."""
        counters = self._counters
        previous_ns, previous_accounts, previous_reservations, previous_transactions = self._previous
        last_ns, accounts, reservations, transactions = self._previous = (
            counters[LAST_TIMESTAMP],
            counters[ACCOUNT_COUNT],
            counters[RESERVATION_COUNT],
            counters[TRANSACTION_COUNT],
        )
        require_invariant(counters[NEXT_POSITION] == first_position + row_count, "positions leave no gap (I14)")
        require_invariant(time_ns > previous_ns, "a record is later than all earlier rows")
        require_invariant(
            reservations + counters[FREE_RESERVATION_COUNT] == counters[RESERVATION_HIGH_WATER],
            "each used row of the reservation table is either open or free (I7)",
        )
        require_invariant(
            transactions + counters[FREE_TRANSACTION_COUNT] == counters[TRANSACTION_HIGH_WATER],
            "each used row of the transaction table is either open or free (I9)",
        )
        if not row_count:
            require_invariant(last_ns in (previous_ns, time_ns), "only a record moves the group's time")
            require_invariant(
                (accounts, reservations, transactions)
                == (previous_accounts, previous_reservations, previous_transactions),
                "a record without journal rows changes no table (I11)",
            )
            return
        require_invariant(last_ns == time_ns + row_count - 1, "the rows of a record are one nanosecond apart")
        require_invariant(accounts >= previous_accounts, "no account is removed")
        require_invariant(reservations <= previous_reservations + row_count, "each reservation has a journal row (I11)")
        require_invariant(
            -row_count <= transactions - previous_transactions <= row_count,
            "each transaction that opens or closes has a journal row (I11)",
        )
