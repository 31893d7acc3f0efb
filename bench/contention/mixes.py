"""Generates the packed batches of each traffic mix before timing starts. The same seed gives the same batches.

Every mix can set its share of cross-group transfers, as far as account placement allows. A share of the local transfers
can be reservations, each a RESERVE row followed by its COMMIT row.
"""

import itertools
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from bench.accounts import LEDGER
from bench.contention.accounts import FEES, PAYER, WorkloadAccounts
from bench.harness.balances import IntArray
from bench.harness.batches import AMOUNT_MAX, build_commits, build_reserves, time_ordered_ids
from engine.core.formats import records
from engine.core.formats.records import AMOUNT, CREDIT, DEBIT, ID, LAST_WORD, RECORD_WORDS, Kind, Words

NO_PARTNER: Final = (
    "accounts are so few that one has nobody to pay in the groups that the shares ask for: choose more --accounts"
)
_ANY: Final = -1
"""Marks a transfer that may be either local or cross-group."""


class MixShares(NamedTuple):
    """Tunable proportions of a traffic mix."""

    crossing: float
    """Fraction of the transfers between ordinary accounts whose two accounts are in different groups.

    A negative value leaves it to chance. It has no effect with a single group.
    """
    hot_crossing: float
    """Share of hot-account transfers that cross groups.

    A negative value leaves it to chance, as for a real fee account.
    """
    holds: float
    """Share of local transfers that are reserved first and then committed."""
    zipf_exponent: float


class MixGenerator:
    """Generates batches for the traffic mixes, taking all randomness from `rng`."""

    def __init__(self, cast: WorkloadAccounts, shares: MixShares, rng: np.random.Generator) -> None:
        self._cast, self._shares, self._rng = cast, shares, rng
        self._groups = cast.groups[cast.ordinary.start : cast.ordinary.stop]
        self._id_count = 0
        self._account_by_rank = rng.permutation(len(cast.ordinary))

    def batch(self, name: str, count: int) -> Words:
        """Build the next batch of the named traffic mix, with at most `count` packed transfers.

        Each of the `n` transfers is sixteen 64-bit words, so the shape is (n, 16).
        """
        transfers = int(count / (1 + self._shares.holds))
        pairs = PAIR_GENERATORS[name](self, transfers)
        rows = self.build_posts(pairs, self._rng.integers(1, AMOUNT_MAX + 1, transfers))
        is_local = self._cast.groups[pairs[:, 0]] == self._cast.groups[pairs[:, 1]]
        is_reserved = is_local & (self._rng.random(transfers) < self._shares.holds)
        return self._insert_reservations(rows, is_reserved & (np.cumsum(is_reserved) <= count - transfers))

    def build_posts(self, pairs: IntArray, amounts: IntArray) -> Words:
        """Build a POST for each (debit, credit) pair of account indexes. `pairs` has shape (n, 2)."""
        count = len(pairs)
        rows = np.zeros((count, RECORD_WORDS), np.uint64)
        rows[:, ID : ID + 2] = self._draw_ids(count)
        rows[:, DEBIT : DEBIT + 2] = self._cast.ids[pairs[:, 0]]
        rows[:, CREDIT : CREDIT + 2] = self._cast.ids[pairs[:, 1]]
        rows[:, AMOUNT] = amounts
        rows[:, records.LEDGER] = LEDGER
        rows[:, LAST_WORD] = np.uint64(1 | Kind.POST << 16)
        return rows

    def _insert_reservations(self, rows: Words, reserved: npt.NDArray[np.bool_]) -> Words:
        """Replace each transfer selected by `reserved` with a RESERVE transfer followed by its COMMIT."""
        if not reserved.any():
            return rows
        commits = build_commits(rows[reserved], self._draw_ids(int(reserved.sum())))
        rows[reserved] = build_reserves(rows[reserved])
        return np.insert(rows, np.flatnonzero(reserved) + 1, commits, axis=0)

    def _draw_ids(self, count: int) -> Words:
        """Return `count` new transfer ids, shape (count, 2)."""
        ids = time_ordered_ids(count, 1 + 2 * self._id_count, self._rng)
        self._id_count += count
        return ids

    # -- pairs of accounts

    def uniform(self, count: int) -> IntArray:
        """Draw account pairs with equal probability for every account."""
        return self._choose_payees(self._rng.integers(0, len(self._groups), count))

    def zipf(self, count: int) -> IntArray:
        """Draw account pairs whose payers follow a Zipf distribution."""
        ranks = np.arange(1, len(self._groups) + 1) ** -self._shares.zipf_exponent
        drawn_ranks = np.searchsorted(np.cumsum(ranks / ranks.sum()), self._rng.random(count))
        return self._choose_payees(self._account_by_rank[drawn_ranks.clip(0, len(self._groups) - 1)])

    def hot_credit(self, count: int) -> IntArray:
        """Draw account pairs that all credit the fee account."""
        return np.stack((self._draw_counterparties(FEES, count), np.full(count, FEES)), axis=1)

    def hot_debit(self, count: int) -> IntArray:
        """Draw (debit, credit) pairs of account indexes that all debit the same hot payer account."""
        return np.stack((np.full(count, PAYER), self._draw_counterparties(PAYER, count)), axis=1)

    def _choose_payees(self, debit: IntArray) -> IntArray:
        """Choose a payee for each payer.

        `MixShares.crossing` sets the fraction of payees that are in a different group than their payer.
        """
        crossing_modes = self._draw_crossing(len(debit), self._shares.crossing)
        credit = (debit + 1 + self._rng.integers(0, len(self._groups) - 1, len(debit))) % len(self._groups)
        for _ in self._bounded_attempts():
            if not (is_unsuitable := self._is_wrong(debit, credit, crossing_modes)).any():
                break
            credit[is_unsuitable] = (credit[is_unsuitable] + 1) % len(self._groups)
        return np.stack((debit, credit), axis=1) + self._cast.ordinary.start

    def _is_wrong(self, debit: IntArray, credit: IntArray, crossing: IntArray) -> npt.NDArray[np.bool_]:
        crosses = self._groups[debit] != self._groups[credit]
        is_wrong: npt.NDArray[np.bool_] = (debit == credit) | ((crossing != _ANY) & (crosses != crossing))
        return is_wrong

    def _draw_counterparties(self, hot: int, count: int) -> IntArray:
        """Draw `count` ordinary accounts as counterparties of the hot account."""
        counterparties = self._rng.integers(0, len(self._groups), count)
        crossing_modes = self._draw_crossing(count, self._shares.hot_crossing)
        hot_group = self._cast.groups[hot]
        for _ in self._bounded_attempts():
            if not (
                is_unsuitable := (crossing_modes != _ANY)
                & ((self._groups[counterparties] != hot_group) != crossing_modes)
            ).any():
                break
            counterparties[is_unsuitable] = (counterparties[is_unsuitable] + 1) % len(self._groups)
        return counterparties + self._cast.ordinary.start

    def _bounded_attempts(self) -> Iterator[None]:
        """Bound a search for a suitable counterparty: yield once per candidate account, and then raise RuntimeError
        because none was suitable.
        """
        yield from itertools.repeat(None, len(self._groups) + 1)
        raise RuntimeError(NO_PARTNER)

    def _draw_crossing(self, count: int, share: float) -> IntArray:
        """Randomly decide for each of `count` transfers whether it must cross groups (1), must stay within one group
        (0), or may do either (`_ANY`).
        """
        if share < 0:
            return np.full(count, _ANY)
        has_many_groups = len(set(self._cast.groups.tolist())) > 1
        return ((self._rng.random(count) < share) & has_many_groups).astype(np.int64)


PAIR_GENERATORS: Final[dict[str, Callable[[MixGenerator, int], IntArray]]] = {
    "uniform": MixGenerator.uniform,
    "zipf": MixGenerator.zipf,
    "hot-credit": MixGenerator.hot_credit,
    "hot-debit-limited": MixGenerator.hot_debit,
}
