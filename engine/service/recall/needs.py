"""Finds the split accounts that waiting requests draw on, and estimates how much money their bucket needs.

The estimate only saves rounds. The kernel decides every request, and a round gathers everything if the estimate was
too low.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.accounts.controls import BLOCK_BITS, BLOCK_SHIFT, LIFT_SHIFT
from engine.core.accounts.velocity_limits import SETS_CONTROLS_BIT
from engine.core.bounds import RECALL_ACCOUNTS_MAX
from engine.core.code_sets import is_one_of
from engine.core.cross_group.plan import chain_starts
from engine.core.formats.records import (
    AMOUNT,
    CREDIT,
    DEBIT,
    EFFECTIVE_AT,
    FLAGS_WORD,
    LAST_WORD,
    LEDGER,
    LEDGER_WORD,
    OVERDRAFT,
    AccountFlag,
    Flag,
    Kind,
    Words,
    extract_flags,
    extract_kinds,
    find_adjustments,
)
from engine.core.formats.words import SHIFT_32, Mask
from engine.core.kernel.accounts import BUCKET, CREDIT_LIMITED, DEBIT_LIMITED, FROZEN, PAUSED
from engine.core.kernel.controls import BUCKET_BLOCK_SHIFT, BUCKET_BLOCKS
from engine.core.ledger_state import LedgerState
from engine.core.scheme_options import UP_TO_AVAILABLE, mask_forced_commits

_BALANCING_FLAGS: Final = np.array([Flag.BALANCING_DEBIT, Flag.BALANCING_CREDIT], np.uint64)
_REMAINDER_FLAG: Final = np.uint64(128)
_LIMIT_FLAGS: Final = np.array([DEBIT_LIMITED, CREDIT_LIMITED], np.uint64)
_ALL_64_BITS: Final = np.uint64((1 << 64) - 1)
_NO_AMOUNTS: Final = np.empty(0, np.float64)


class Need(NamedTuple):
    """The requirements of waiting requests on one split account. Amounts are approximate, in minor units."""

    amounts: npt.NDArray[np.float64] = _NO_AMOUNTS
    """The fixed amounts that the requests spend on the side with a limit."""
    balancing_amount: float = 0.0
    """The most that balancing transfers take from that side."""
    has_unknown_amount: bool = False
    """Whether a request spends an amount that only the kernel knows, such as a full reversal or an adjustment."""
    needs_all_groups: bool = False
    """Whether money alone is not enough, for example because a request closes the account."""
    closed_version: int = 0
    """The version of the account that a closing expects, or 0 if no request closes the account."""
    is_paused: bool = False
    """Whether a transfer waits for the local bucket to be resumed."""
    has_update: bool = False
    """Whether a request closes the account or changes its overdraft."""

    def estimate(self, local_amount: int, total_amount: int, *, takes_all: bool) -> int:
        """Return how much the local bucket should have, given what it and all buckets together can spend.

        Requests for more than the account has count as 0. If `takes_all` is set, balancing transfers always count.
        """
        amount = float(self.amounts[self.amounts <= float(total_amount)].sum())
        if takes_all or self.balancing_amount <= total_amount:
            amount += self.balancing_amount
        return max(0, min(total_amount, max(int(amount), local_amount + 1 if self.has_unknown_amount else 0)))

    def is_covered_by(self, total_amount: int) -> bool:
        """Return whether some buckets that can spend `total_amount` are enough for all of the requests."""
        is_simple = not self.needs_all_groups and not self.has_unknown_amount
        return is_simple and float(self.amounts.sum()) + self.balancing_amount <= total_amount


Needs = Mapping[bytes, Need]
"""The needs of some requests, by account id."""


def combine_needs(needs_of_calls: Iterable[Needs]) -> Needs:
    """Add up the needs of several calls."""
    needs_by_account = dict[bytes, list[Need]]()
    for needs in needs_of_calls:
        for account, need in needs.items():
            needs_by_account.setdefault(account, []).append(need)
    return {
        account: Need(
            np.concatenate([need.amounts for need in parts]),
            sum(need.balancing_amount for need in parts),
            any(need.has_unknown_amount for need in parts),
            any(need.needs_all_groups for need in parts),
            max(need.closed_version for need in parts),
            has_update=any(need.has_update for need in parts),
        )
        for account, parts in needs_by_account.items()
    }


class BucketUse:
    """Describes how some transfers or account updates use this group's buckets.

    Each mask has shape (n, 2), with one column for each row's debit field and one for its credit field.
    """

    def __init__(self, ledger_state: LedgerState, rows: Words, is_local: Mask | None = None) -> None:
        """Classify `rows`, shape (n, 16). `is_local` selects the sides that run in this group, which default to all.

        Any thread may do this, because a bucket's limit flags never change, and the kernel checks the others again.
        """
        self._rows, self._ids = rows, rows[:, DEBIT : CREDIT + 2].reshape(-1, 2, 2)
        account_rows = ledger_state.locate_accounts(self._ids.reshape(-1, 2)).reshape(-1, 2)
        accounts = ledger_state.tables.accounts
        account_flags = np.where(account_rows >= 0, accounts[account_rows, FLAGS_WORD], np.uint64(0))
        kinds, flags = extract_kinds(rows[:, LAST_WORD])[:, None], extract_flags(rows[:, LAST_WORD])[:, None]
        is_bucket = account_flags & BUCKET != 0
        self.is_remote_limited: Mask = np.zeros_like(is_bucket)
        """The sides that another group runs, on a limited account of which this group has a bucket too."""
        if is_local is not None:
            self.is_remote_limited = is_bucket & ~is_local & (account_flags & (DEBIT_LIMITED | CREDIT_LIMITED) != 0)
            is_bucket &= is_local
        self.is_bucket: Mask = is_bucket
        is_limited = account_flags & np.where(kinds == Kind.REVERSE, _LIMIT_FLAGS[::-1], _LIMIT_FLAGS) != 0
        needs_funds = is_one_of(kinds, (Kind.POST, Kind.RESERVE, Kind.REVERSE, Kind.ADJUST))
        draws_on_limit = is_bucket & is_limited & (needs_funds | mask_forced_commits(rows)[:, None])
        self.is_forced: Mask = draws_on_limit & (flags & np.uint64(Flag.FORCE) != 0)
        self.is_balancing: Mask = is_bucket & (kinds <= Kind.REVERSE) & (flags & _BALANCING_FLAGS != 0)
        """The sides that may take less than the stated amount, because they are balancing or pay a remainder."""
        yields_to_limits = np.where(kinds == Kind.REVERSE, np.uint64(UP_TO_AVAILABLE), _REMAINDER_FLAG)
        self.is_balancing |= draws_on_limit & ~self.is_forced & (flags & yields_to_limits != 0)
        self.is_spending: Mask = draws_on_limit & (~self.is_forced | self.is_balancing)
        """The sides that a balance limit can refuse or cap."""
        is_update = is_bucket & (kinds == Kind.UPDATE_ACCOUNT) & np.array([True, False])
        overdrafts = accounts[account_rows[:, 0], OVERDRAFT : OVERDRAFT + 2]
        self._changes_overdraft = is_update & (overdrafts != rows[:, AMOUNT : AMOUNT + 2]).any(axis=1, keepdims=True)
        self._closes = is_update & (flags & np.uint64(AccountFlag.CLOSED) != 0)
        self._expected_versions = rows[:, LEDGER] >> SHIFT_32
        is_current = (self._expected_versions >= accounts[account_rows[:, 0], LEDGER_WORD] >> SHIFT_32)[:, None]
        is_toggled = (flags & np.uint64(AccountFlag.FROZEN) != 0) != (account_flags & FROZEN != 0)
        blocks, controls = (account_flags & BUCKET_BLOCKS) >> BUCKET_BLOCK_SHIFT, rows[:, EFFECTIVE_AT, None]
        changed_blocks = (controls >> BLOCK_SHIFT & ~blocks | controls >> LIFT_SHIFT & blocks) & sum(BLOCK_BITS)
        is_toggled |= (controls >= SETS_CONTROLS_BIT) & (changed_blocks != 0)
        self.toggles_freeze: Mask = is_update & is_current & is_toggled & ~self._closes
        """The updates that freeze, unfreeze, block or unblock a split account without closing it."""
        self._is_paused = is_bucket & (account_flags & PAUSED != 0)

    @property
    def needs_mark_rules(self) -> Mask:
        """The sides that a bucket could validate wrongly under the rules before log format version 12."""
        needs_mark_rules: Mask = self.is_balancing | self._closes | self._changes_overdraft
        return needs_mark_rules

    def list_accounts(self, mask: Mask) -> list[bytes]:
        """Return the distinct account ids of the sides that `mask` selects."""
        return [account.tobytes() for account in np.unique(self._ids[mask], axis=0)] if mask.any() else []

    def select(self, accounts: Iterable[bytes]) -> Mask:
        """Return a mask of the sides that name one of these accounts."""
        if not (wanted_ids := b"".join(accounts)):
            return np.zeros_like(self.is_bucket)
        return np.isin(np.ascontiguousarray(self._ids).view("V16")[:, :, 0], np.frombuffer(wanted_ids, "V16"))

    def count_rows_for_recall(self) -> int:
        """Return how many of the first rows have marks that fit one log record. The first chain always counts."""
        _, first_uses = np.unique(self._ids[self.is_bucket].view("V16"), return_index=True)
        if len(first_uses) <= RECALL_ACCOUNTS_MAX:
            return len(self._rows)
        first_excess_row = np.nonzero(self.is_bucket)[0][np.sort(first_uses)[RECALL_ACCOUNTS_MAX]]
        chain_ends = np.append(chain_starts(self._rows)[1:], len(self._rows))
        return int(chain_ends[chain_ends <= first_excess_row].max(initial=chain_ends[0]))

    def list_needs(self) -> Needs:
        """Return the needs of the rows for all accounts that they draw on, because a chain needs them all at once."""
        # Move legs change what a chain needs here, even if the bucket's own legs are all forced.
        pays_moves = (self.is_spending | self.is_forced) & (self._rows[:, DEBIT] == _ALL_64_BITS).any()
        is_drawn = self.is_spending | pays_moves | self.needs_mark_rules | self._is_paused
        low, high = self._rows[:, AMOUNT], self._rows[:, AMOUNT + 1]
        amounts, is_all = low + high * 2.0**64, (low & high == _ALL_64_BITS)[:, None] & ~self.is_balancing
        is_all |= find_adjustments(self._rows)[:, None]  # Only the kernel knows the increase.
        is_fixed, is_balancing = self.is_spending & ~self.is_balancing & ~is_all, self.is_spending & self.is_balancing
        is_unknown = self.is_spending & is_all | self._changes_overdraft | pays_moves
        needs_all_groups = self._closes | self.is_balancing & ~self.is_spending
        needs = {}
        for account, rows, columns in self._group_by_account(is_drawn):
            closed_versions = self._expected_versions[rows[self._closes[rows, columns]]]
            needs[account] = Need(
                amounts[rows[is_fixed[rows, columns]]],
                float(amounts[rows[is_balancing[rows, columns]]].sum()),
                bool(is_unknown[rows, columns].any()),
                bool(needs_all_groups[rows, columns].any()),
                int(closed_versions[0]) if len(closed_versions) else 0,
                bool(self._is_paused[rows, columns].any()),
                bool(len(closed_versions) or self._changes_overdraft[rows, columns].any()),
            )
        return needs

    def _group_by_account(self, mask: Mask) -> Iterator[tuple[bytes, npt.NDArray[np.intp], npt.NDArray[np.intp]]]:
        """Yield each account of the sides that `mask` selects, with the ascending rows and the columns of its sides."""
        (rows, columns), ids = np.nonzero(mask), self._ids[mask].view("V16")[:, 0]
        order = np.argsort(ids, kind="stable")
        accounts, starts = np.unique(ids[order], return_index=True)
        for account, sides in zip(accounts.tolist(), np.split(order, starts)[1:], strict=True):
            yield account, rows[sides], columns[sides]
