"""Counts the table rows that a request can add, and finds the transfers that must not overtake a refused transfer.

A request consists of *items*, which are admitted or refused whole: chains, account commands, steps, or the transfers
of runs. Buckets and transit accounts need no room, because other limits bound their number and payments depend on them.
"""

from itertools import pairwise
from typing import Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.runs.request import RunRequest
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import StepRecord
from engine.core.formats.records import CREDIT, DEBIT, FOLLOWED, ID, LAST_WORD, LINKED_BIT, Kind, Words, extract_kinds
from engine.core.reshard_history import INTERNAL_ID_PREFIX

Mask: TypeAlias = npt.NDArray[np.bool_]
Counts: TypeAlias = npt.NDArray[np.int64]

ACCOUNTS, RESERVATIONS, TRANSACTIONS = range(3)
"""The columns of `TableNeeds`, in the order of `TableRows`."""
CONTINUATION_FACTOR: Final = 2
"""Steps that finish earlier work may fill a table to this multiple of its limit.

They cannot be exempt, because the reservations of many groups could then fill the memory of one coordinator.
"""
_NO_ID: Final = bytes(16)


class TableNeeds(NamedTuple):
    """The most rows that each of a request's `m` items can add to each table."""

    rows: Words
    """The request's `n` transfers or account commands, shape (n, 16)."""
    starts: Counts
    """The index of each item's first row, shape (m,)."""
    counts: Counts
    """Shape (m, 3)."""
    factors: Counts
    """The multiple of each limit up to which an item is admitted, shape (m, 3)."""

    def omit_known(self, is_known: Mask) -> "TableNeeds":
        """Return the needs without the items that have a stored id, because those are retries or conflicts."""
        return self._replace(counts=self.counts * ~np.logical_or.reduceat(is_known, self.starts)[:, None])


def count_transfer_needs(rows: Words) -> TableNeeds:
    """Return the needs of local transfers or account commands, shape (n, 16)."""
    kinds = extract_kinds(rows[:, LAST_WORD])
    is_linked = (rows[:, LAST_WORD] & LINKED_BIT != 0) & (kinds < Kind.CREATE_ACCOUNT)
    needs = _allocate_needs(rows, np.flatnonzero(np.concatenate(([True], ~is_linked[:-1]))))
    needs.counts[:, ACCOUNTS] = kinds[needs.starts] == Kind.CREATE_ACCOUNT
    needs.counts[:, RESERVATIONS] = np.add.reduceat(kinds == Kind.RESERVE, needs.starts)
    return needs


def count_step_needs(record: StepRecord, group: int, *, is_begun: bool) -> TableNeeds:
    """Return the needs of steps in `group`. `is_begun` means that another group may have prepared their transactions.

    A prepare counts the reservations that its HOLD step will open, because a HOLD cannot be refused.
    """
    needs = _allocate_needs(record.rows, record.steps["first_row"].astype(np.int64))
    kinds, starts = extract_kinds(record.rows[:, LAST_WORD]), needs.starts
    is_prepare, is_decision = record.steps["step"] == Step.RESERVE, record.steps["step"] == Step.DECIDE
    is_reservation = kinds == Kind.RESERVE
    own_counts = np.add.reduceat(is_reservation & (record.sides == group).any(axis=1), starts)
    needs.counts[:, RESERVATIONS] = is_prepare * own_counts + is_decision * np.add.reduceat(is_reservation, starts)
    needs.factors[is_decision & is_begun, RESERVATIONS] = CONTINUATION_FACTOR
    # A leader bounds its own moves between buckets, and open transactions may be waiting for them.
    is_move = record.rows[:, DEBIT] == INTERNAL_ID_PREFIX
    needs.counts[:, TRANSACTIONS] = is_prepare & ~np.logical_and.reduceat(is_move, starts)
    is_ending = np.logical_and.reduceat(_mask_endings(record.rows) | is_move, starts)
    needs.factors[is_ending, TRANSACTIONS] = CONTINUATION_FACTOR
    return needs


def count_run_needs(request: RunRequest, group: int) -> TableNeeds:
    """Return the needs of runs in `group`, which prepares the transfers that debit its accounts."""
    needs = _allocate_needs(request.rows, np.arange(len(request.rows)))
    needs.counts[:, TRANSACTIONS] = request.sides[:, 0] == group
    return needs


def mask_held_rows(needs: TableNeeds, is_refused: Mask, is_known: Mask, *, is_shared: bool) -> Mask:
    """Return the rows of the refused items of a local call, and of the later items that may depend on them.

    `is_refused` has an entry per item, and `is_known` per row. A later item would otherwise get a permanent outcome
    that the order of its call rules out. For example, the commit of a refused reservation would find no original.

    An item depends on a held item if they name the same transfer or account. Accounts do not count between independent
    callers (`is_shared`), or for commits and releases, which only free what they have reserved.
    """
    rows, starts = needs.rows, needs.starts
    is_held, is_retry = is_refused.copy(), np.logical_and.reduceat(is_known, starts)
    edges, first = [*starts.tolist(), len(rows)], int(is_refused.argmax())
    if not (is_refused | is_retry)[first:].all():
        ignores_accounts = np.logical_and.reduceat(_mask_endings(rows), starts) | is_shared
        held_transfers, held_accounts = set[bytes](), set[bytes]()
        for item, (start, end) in enumerate(pairwise(edges[first:]), first):
            transfers, accounts = _list_named_ids(rows[start:end])
            is_dependent = transfers & held_transfers or (not ignores_accounts[item] and accounts & held_accounts)
            if is_refused[item] or (is_dependent and not is_retry[item]):
                is_held[item] = True
                held_transfers |= transfers
                held_accounts |= accounts
    return is_held.repeat(np.diff(edges))


def _list_named_ids(rows: Words) -> tuple[set[bytes], set[bytes]]:
    """Return the ids of the transfers, and of the accounts, that one item names."""
    kind = extract_kinds(rows[:1, LAST_WORD])[0]
    transfer_words, account_words = [ID, FOLLOWED], [DEBIT, CREDIT]
    if kind >= Kind.CREATE_ACCOUNT:
        transfer_words, account_words = [ID], [ID if kind == Kind.CREATE_ACCOUNT else DEBIT]
    transfers, accounts = (
        {row[word : word + 2].tobytes() for row in rows for word in words} - {_NO_ID}
        for words in (transfer_words, account_words)
    )
    return transfers, accounts


def _mask_endings(rows: Words) -> Mask:
    kinds = extract_kinds(rows[:, LAST_WORD])
    is_ending: Mask = (kinds == Kind.COMMIT) | (kinds == Kind.RELEASE)
    return is_ending


def _allocate_needs(rows: Words, starts: Counts) -> TableNeeds:
    return TableNeeds(rows, starts, np.zeros((len(starts), 3), np.int64), np.ones((len(starts), 3), np.int64))
