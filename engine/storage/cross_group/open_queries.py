"""Answers queries about the open cross-group transactions and the overdue reservations of one group."""

from functools import reduce
from operator import or_

import numpy as np
import numpy.typing as npt

from engine.core.caller_names import find_original_caller
from engine.core.cross_group.states import State
from engine.core.formats.log_record import list_ordered_ranges
from engine.core.formats.records import Words
from engine.core.ledger_state import LedgerState
from engine.core.replanning import WITHHOLDING_FLAGS
from engine.storage.cross_group.open_transactions import (
    AccountTransactionFinder,
    OpenReferences,
    OpenTransaction,
    OpenTransactionLister,
    check_still_open,
    describe_oldest_open,
    find_overdue_on,
    list_open_transaction_ages,
    mask_reserved_accounts,
)
from engine.storage.cross_group.transaction_states import TransactionStateReader
from engine.storage.journal.journal import Journal
from engine.storage.reading.caller_lookup import read_caller_names


class OpenTransactionQueries:
    """The queries of `StateMachine.open_queries`.

    Look this object up within each job on the apply thread, because installing a snapshot replaces it.
    """

    def __init__(self, ledger_state: LedgerState, state_reader: TransactionStateReader, journal: Journal) -> None:
        self._ledger_state, self._state_reader, self._journal = ledger_state, state_reader, journal
        self._lister = OpenTransactionLister(ledger_state, state_reader)
        self._transactions_by_account = AccountTransactionFinder(ledger_state, journal)

    def list_open_transaction_ages(self) -> Words:
        """Return the journal position and prepare time of each open cross-group transaction, shape (n, 2)."""
        return list_open_transaction_ages(self._ledger_state)

    def list_open_transactions(self, after_position: int, count: int) -> list[OpenTransaction]:
        """Return up to `count` prepared transactions that await their coordinator's decision, in order of position.

        The page starts after `after_position`. Pass -1 for the first page.
        """
        return self._lister.list_prepared(after_position, count)

    def find_transactions_on(self, accounts: npt.NDArray[np.int64]) -> OpenReferences:
        """Return references to the open cross-group transactions on `accounts`, which are rows of the account table."""
        return self._transactions_by_account.find(accounts)

    def match_prepared_until(
        self, accounts: npt.NDArray[np.int64], until_ns: npt.NDArray[np.uint64]
    ) -> tuple[OpenReferences, npt.NDArray[np.bool_]]:
        """Return the open transactions that were prepared on an account by its time, and which accounts have any."""
        return self._transactions_by_account.match(accounts, until_ns)

    def check_still_open(self, references: OpenReferences) -> npt.NDArray[np.bool_]:
        """Return which of the referenced transactions and reservations are still open and must be waited for."""
        return check_still_open(self._ledger_state, references, skips_suspended=True)

    def describe_oldest_open(self, references: OpenReferences, count: int) -> list[OpenTransaction]:
        """Return the details of up to `count` referenced transactions that are still open, oldest first."""
        return self._add_callers(describe_oldest_open(self._ledger_state, self._state_reader, references, count))

    def find_overdue_on(self, accounts: npt.NDArray[np.int64], now_ns: int) -> OpenReferences:
        """Return references to the overdue reservations on `accounts` that other groups coordinate.

        `accounts` are rows of the account table.
        """
        return find_overdue_on(self._ledger_state, accounts, now_ns)

    def find_unresolved_on(self, accounts: npt.NDArray[np.int64], now_ns: int) -> OpenReferences:
        """Return references to the open transactions and overdue reservations on `accounts` that other groups must
        resolve.
        """
        return self.match_unresolved(accounts, now_ns)[0]

    def match_unresolved(
        self, accounts: npt.NDArray[np.int64], now_ns: int
    ) -> tuple[OpenReferences, npt.NDArray[np.bool_]]:
        """Return the result of `find_unresolved_on`, and a mask of the `accounts` that contribute to it."""
        references, is_matched = self._transactions_by_account.match(accounts)
        if len(overdue := self.find_overdue_on(accounts, now_ns)):
            references = np.concatenate((references, overdue))
            is_matched |= mask_reserved_accounts(self._ledger_state, accounts, overdue)
        return references, is_matched

    def find_waiting(self, moment_ns: int) -> OpenReferences:
        """Return references to the transactions prepared at or before `moment_ns` that are still open, in order of
        position.
        """
        return self._lister.find_waiting(moment_ns)

    def find_overdue(self, now_ns: int) -> OpenReferences:
        """Return references to the reservations that are past their deadline but that another group must end, in order
        of position.
        """
        return self._lister.find_overdue(now_ns)

    def describe_open(self, references: OpenReferences) -> list[OpenTransaction]:
        """Return the details of the referenced transactions that are still open, in the order given."""
        return self._add_callers(self._lister.describe(references))

    def _read_plan_flags(self, position: int) -> int:
        """Return the plan flags of all callers in a row's log record, because the row's own caller can be unknown."""
        preamble = self._state_reader.locate_row(position)[0].preamble
        return reduce(or_, (flags for *_, flags in list_ordered_ranges(preamble)), 0) & WITHHOLDING_FLAGS

    def _add_callers(self, transactions: list[OpenTransaction]) -> list[OpenTransaction]:
        """Give each prepared transaction in the list the caller of its prepare, and return the list."""
        indexes = [index for index, stored in enumerate(transactions) if stored.stored_state.state is State.RESERVED]
        if indexes:
            positions = np.array([transactions[index].position for index in indexes], np.uint64)
            for index, name in zip(indexes, read_caller_names(self._journal, positions), strict=True):
                stored = transactions[index]
                transactions[index] = stored._replace(
                    caller=find_original_caller(name), plan_flags=self._read_plan_flags(stored.position)
                )
        return transactions
