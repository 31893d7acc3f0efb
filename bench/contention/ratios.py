"""Measures the rate of each traffic mix relative to the uniform mix, on one cluster in one run.

A machine's speed drifts during a benchmark. Each round therefore runs a short slice of every mix, in rotating order.
The reported value is the median over all rounds of a mix's rate divided by the uniform rate in the same round.
"""

import statistics
import sys
import time
from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np

from bench.contention.accounts import BANK, PAYER
from bench.contention.checks import ClusterAuditor, ExpectedBalances
from bench.contention.journals import JournalRowCounter, JournalRows
from bench.contention.mixes import MixGenerator
from bench.contention.sending import RetryingSender, SliceResult, post_all
from engine.core.outcomes import Outcome
from engine.core.records import Words

UNIFORM: Final = "uniform"
LIMITED_MIX: Final = "hot-debit-limited"
WARM_UPS: Final = 2
WARM_UP_BATCHES: Final = 4
SLICE_BATCHES_MIN: Final = 3
SLICE_BATCHES_MAX: Final = 64
SURPLUS_DIVISOR: Final = 2
"""The limited account gets a surplus of 1/N of its planned spending, so that it never runs out during the rounds."""
LAST_STRETCH_PART: Final = 2
"""In the final phase, the limited account has funds for about one in this many transfers."""


class RatioOptions(NamedTuple):
    """Mixes, durations and rates of the ratio measurement."""

    mixes: tuple[str, ...]
    """Mixes to measure in addition to the uniform mix."""
    rounds: int
    slice_s: float
    batch_rows: int
    in_flight: int
    rate: float
    """Target rows per second for every mix, or 0 for full speed."""


class MixRates(NamedTuple):
    """Measured rates of all mixes."""

    per_s: dict[str, list[float]]
    """For each mix, the rate in each round."""
    crossing: dict[str, float]
    """For each mix, the share of cross-group rows in the journals, including transfers between buckets."""
    last_stretch: SliceResult | None
    """The final hot-debit-limited slice, in which the account runs out of money about halfway through."""
    last_uniform: SliceResult | None
    """The uniform slice that serves as the baseline for `last_stretch`."""
    refused: int
    """Number of transfers in the final slice that were refused for insufficient funds."""
    left: int
    """Final balance of the limited account in minor units. It should be less than the largest transfer."""

    def ratio(self, mix: str) -> float:
        """Return the median over all rounds of the mix's ratio to the uniform rate."""
        return statistics.median(self.ratios_per_round(mix))

    def ratios_per_round(self, mix: str) -> list[float]:
        """Return the mix's rate divided by the uniform rate, for each round."""
        return [
            mix_rate / uniform_rate for mix_rate, uniform_rate in zip(self.per_s[mix], self.per_s[UNIFORM], strict=True)
        ]


class RatioBenchmark:
    """Runs the rounds of the ratio measurement."""

    def __init__(
        self,
        sender: RetryingSender,
        books: ClusterAuditor,
        journals: JournalRowCounter,
        mix: MixGenerator,
        moved: ExpectedBalances,
        options: RatioOptions,
    ) -> None:
        self._sender, self._books, self._journals, self._mix = sender, books, journals, mix
        self._moved, self._options = moved, options

    async def run(self) -> MixRates:
        """Warm up, measure in rounds, then exhaust the limited account."""
        names = (UNIFORM, *self._options.mixes)
        counts = {name: await self._calibrate_slice(name) for name in names}
        rows = dict.fromkeys(names, JournalRows())
        slices = {name: [self._batches(name, counts[name]) for _ in range(self._options.rounds)] for name in names}
        spent = [batch for mix_slice in slices.get(LIMITED_MIX, ()) for batch in mix_slice]
        await self._fund(spent + spent[::SURPLUS_DIVISOR])
        if LIMITED_MIX in names:
            await self._post(self._batches(LIMITED_MIX, 1))  # Moves the funds to the buckets that will spend them.
        per_s: dict[str, list[float]] = {name: [] for name in names}
        for number in range(self._options.rounds):
            for name in (*names[number % len(names) :], *names[: number % len(names)]):
                before = await self._journals.rows()
                per_s[name].append((await self._post(slices[name][number])).per_s)
                rows[name] += await self._journals.rows() - before
                print(f"round {number + 1}: {name} at {per_s[name][-1]:,.0f} transfers a second", file=sys.stderr)
        crossing = {name: mix_rows.crossing_share for name, mix_rows in rows.items()}
        if LIMITED_MIX not in names:
            return MixRates(per_s, crossing, None, None, 0, 0)
        baseline = await self._post(self._batches(UNIFORM, counts[UNIFORM]))
        last = self._batches(LIMITED_MIX, counts[LIMITED_MIX])
        await self._empty_limited_account()
        await self._fund(last[::LAST_STRETCH_PART])
        stretch = await self._post(last, may_refuse=True)
        refused = sum(int((outcomes != Outcome.POSTED).sum()) for outcomes in stretch.outcomes)
        return MixRates(per_s, crossing, stretch, baseline, refused, int(self._moved.change[PAYER]))

    async def _calibrate_slice(self, name: str) -> int:
        """Warm up, and return the number of batches of the mix that take about `slice_s`."""
        rate = self._options.rate
        for _ in range(WARM_UPS):
            batches = self._batches(name, WARM_UP_BATCHES)
            if name == LIMITED_MIX:
                await self._fund(batches)
            done = await self._post(batches)
            rate = self._options.rate or done.per_s
        batch_count = round(rate * self._options.slice_s / self._options.batch_rows)
        return min(max(batch_count, SLICE_BATCHES_MIN), SLICE_BATCHES_MAX)

    def _batches(self, name: str, count: int) -> list[Words]:
        return [self._mix.batch(name, self._options.batch_rows) for _ in range(count)]

    async def _fund(self, batches: Sequence[Words]) -> None:
        """Fund the limited account with the total amount of these batches."""
        money = sum(int(batch[:, 6].sum()) for batch in batches)
        if money:
            await self._post([self._mix.build_posts(np.array([[BANK, PAYER]]), np.array([money]))])

    async def _empty_limited_account(self) -> None:
        """Move the limited account's remaining balance back to the bank."""
        left = int(self._moved.change[PAYER])
        if left:
            await self._post([self._mix.build_posts(np.array([[PAYER, BANK]]), np.array([left]))])

    async def _post(self, batches: Sequence[Words], *, may_refuse: bool = False) -> SliceResult:
        """Post a slice and time it until all its transactions finish, so that the next mix does not bear their cost."""
        started = time.perf_counter()
        done = await post_all(self._sender, batches, in_flight=self._options.in_flight, rate=self._options.rate)
        await self._books.wait_until_settled()
        done = done._replace(seconds=time.perf_counter() - started)
        self._moved.add(batches, done.outcomes)
        outcomes = np.concatenate(done.outcomes)
        allowed = (Outcome.POSTED, Outcome.INSUFFICIENT_FUNDS) if may_refuse else (Outcome.POSTED,)
        wrong = outcomes[~np.isin(outcomes, allowed)]
        if len(wrong):
            raise RuntimeError(f"{len(wrong)} transfers had unexpected outcomes: {np.unique(wrong).tolist()}")
        return done
