"""Generates the packed batches of each traffic mix before timing starts. The same seed gives the same batches.

Every mix can set its share of cross-group transfers, as far as account placement allows. A share of the local transfers
can be reservations, each a RESERVE row followed by its COMMIT row.
"""

import itertools
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from bench.batches import AMOUNT_MAX, committing, reserving, time_ordered_ids
from bench.contention.accounts import FEES, LEDGER, PAYER, Cast
from engine.core.records import RECORD_WORDS, Kind, Words

Numbers = npt.NDArray[np.int64]
ZIPF_RANK_MIN: Final = 1
NO_PARTNER: Final = (
    "accounts are so few that one has nobody to pay in the groups that the shares ask for: "
    "choose more --accounts, or more --employees"
)
_ANY: Final = -1
"""Marks a transfer that may be either local or cross-group."""


class Shares(NamedTuple):
    """Tunable proportions of a traffic mix."""

    crossing: float
    """Share of transfers between ordinary accounts that cross groups.

    A negative value leaves it to chance. It has no effect with a single group.
    """
    hot_crossing: float
    """Share of hot-account transfers that cross groups.

    A negative value leaves it to chance, as for a real fee account.
    """
    holds: float
    """Share of local transfers that are reserved first and then committed."""
    zipf_exponent: float


class Mix:
    """Generates batches for the traffic mixes, taking all randomness from `rng`."""

    def __init__(self, cast: Cast, shares: Shares, rng: np.random.Generator) -> None:
        self._cast, self._shares, self._rng = cast, shares, rng
        self._groups = cast.groups[cast.ordinary.start : cast.ordinary.stop]
        self._made = 0
        self._of_rank = rng.permutation(len(cast.ordinary))

    def batch(self, name: str, count: int) -> Words:
        """Build the next batch of the named mix, with at most `count` rows, shape (n, 16)."""
        transfers = int(count / (1 + self._shares.holds))
        pairs = PAIRS[name](self, transfers)
        rows = self.between(pairs, self._rng.integers(1, AMOUNT_MAX + 1, transfers))
        local = self._cast.groups[pairs[:, 0]] == self._cast.groups[pairs[:, 1]]
        reserved = local & (self._rng.random(transfers) < self._shares.holds)
        return self._with_holds(rows, reserved & (np.cumsum(reserved) <= count - transfers))

    def between(self, pairs: Numbers, amounts: Numbers) -> Words:
        """Build a POST for each (debit, credit) pair of account indexes. `pairs` has shape (n, 2)."""
        count = len(pairs)
        rows = np.zeros((count, RECORD_WORDS), np.uint64)
        rows[:, 0:2] = time_ordered_ids(count, 1 + 2 * self._made, self._rng)
        self._made += count
        rows[:, 2:4] = self._cast.ids[pairs[:, 0]]
        rows[:, 4:6] = self._cast.ids[pairs[:, 1]]
        rows[:, 6] = amounts
        rows[:, 14] = LEDGER
        rows[:, 15] = np.uint64(1 | Kind.POST << 16)
        return rows

    def _with_holds(self, words: Words, held: npt.NDArray[np.bool_]) -> Words:
        """Replace each selected transfer with a RESERVE row followed by its COMMIT row."""
        if not held.any():
            return words
        commits = self.committing(words[held])
        words[held] = reserving(words[held])
        return np.insert(words, np.flatnonzero(held) + 1, commits, axis=0)

    def committing(self, words: Words) -> Words:
        """Build the COMMIT row for each reservation, shape (n, 16)."""
        ids = time_ordered_ids(len(words), 1 + 2 * self._made, self._rng)
        self._made += len(words)
        return committing(words, ids)

    # -- pairs of accounts

    def uniform(self, count: int) -> Numbers:
        """Draw account pairs with equal probability for every account."""
        return self._partnered(self._rng.integers(0, len(self._groups), count))

    def zipf(self, count: int) -> Numbers:
        """Draw account pairs whose payers follow a Zipf distribution."""
        ranks = np.arange(ZIPF_RANK_MIN, len(self._groups) + ZIPF_RANK_MIN) ** -self._shares.zipf_exponent
        drawn = np.searchsorted(np.cumsum(ranks / ranks.sum()), self._rng.random(count))
        return self._partnered(self._of_rank[drawn.clip(0, len(self._groups) - 1)])

    def hot_credit(self, count: int) -> Numbers:
        """Draw account pairs that all credit the fee account."""
        return np.stack((self._partners_of(FEES, count), np.full(count, FEES)), axis=1)

    def hot_debit(self, count: int) -> Numbers:
        """Draw account pairs that all debit the payer account."""
        return np.stack((np.full(count, PAYER), self._partners_of(PAYER, count)), axis=1)

    def _partnered(self, debit: Numbers) -> Numbers:
        """Choose a payee for each payer, in the same or another group according to the configured share."""
        crossing = self._crosses(len(debit), self._shares.crossing)
        credit = (debit + 1 + self._rng.integers(0, len(self._groups) - 1, len(debit))) % len(self._groups)
        for _ in self._tries():
            if not (wrong := self._is_wrong(debit, credit, crossing)).any():
                break
            credit[wrong] = (credit[wrong] + 1) % len(self._groups)
        return np.stack((debit, credit), axis=1) + self._cast.ordinary.start

    def _is_wrong(self, debit: Numbers, credit: Numbers, crossing: Numbers) -> npt.NDArray[np.bool_]:
        crosses = self._groups[debit] != self._groups[credit]
        wrong: npt.NDArray[np.bool_] = (debit == credit) | ((crossing != _ANY) & (crosses != crossing))
        return wrong

    def _partners_of(self, hot: int, count: int) -> Numbers:
        """Draw `count` ordinary accounts as counterparties of the hot account."""
        drawn = self._rng.integers(0, len(self._groups), count)
        crossing = self._crosses(count, self._shares.hot_crossing)
        home = self._cast.groups[hot]
        for _ in self._tries():
            if not (wrong := (crossing != _ANY) & ((self._groups[drawn] != home) != crossing)).any():
                break
            drawn[wrong] = (drawn[wrong] + 1) % len(self._groups)
        return drawn + self._cast.ordinary.start

    def _tries(self) -> Iterator[None]:
        """Yield once per candidate account, and then raise RuntimeError because no candidate was suitable."""
        yield from itertools.repeat(None, len(self._groups) + 1)
        raise RuntimeError(NO_PARTNER)

    def _crosses(self, count: int, share: float) -> Numbers:
        """Draw whether each transfer crosses groups: 1, 0 or `_ANY`."""
        if share < 0:
            return np.full(count, _ANY)
        possible = len(set(self._cast.groups.tolist())) > 1
        return ((self._rng.random(count) < share) & possible).astype(np.int64)


PAIRS: Final[dict[str, Callable[[Mix, int], Numbers]]] = {
    "uniform": Mix.uniform,
    "zipf": Mix.zipf,
    "hot-credit": Mix.hot_credit,
    "hot-debit-limited": Mix.hot_debit,
}
