"""The workloads of the comparison benchmark: batch size, concurrency and account distribution."""

from collections.abc import Iterator
from typing import Final, NamedTuple

import numpy as np

from bench.accounts import LEDGER
from bench.harness.balances import Ids
from bench.harness.batches import batch_between, build_commits, build_reserves
from engine.core.formats.records import Words

HOT_ACCOUNT: Final = 0
"""Index of the account that receives every transfer in the `hot` mix."""
_TOP_BIT: Final = np.uint64(1 << 63)


class PeerWorkload(NamedTuple):
    """One workload of the comparison benchmark."""

    title: str
    rows: int
    """Transfers per call."""
    callers: int
    """Number of concurrent callers, each with one call in flight."""
    warm_up_steps: int
    """Number of steps in the warm-up run, whose speed is used to estimate how many the timed run needs.

    A step is one call, or a reserve call and its commit call.
    """
    blocking: bool = False
    """Whether each caller is a separate process with a blocking client. Otherwise all share one event loop."""
    is_hot: bool = False
    has_random_ids: bool = False
    holds: bool = False
    """Whether each transfer is reserved and then committed in a second call. Both count as transfers."""
    warm_up_posts: int = 20
    """Untimed posts per blocking caller, enough for the engine's client to settle on its fastest transport."""
    index_parity: int | None = None
    """If set, the distance between the indexes of a transfer's accounts is even (0) or odd (1).

    The number of accounts must then be even, and at least 4.
    """

    @property
    def rows_per_step(self) -> int:
        """Number of transfers that a caller sends in one step, which is one call, or a reserve call and its commit
        call.
        """
        return self.rows * (2 if self.holds else 1)

    def transfers(self, accounts: Ids, steps: int, first: int, rng: np.random.Generator) -> Words:
        """Build the packed POST transfers for `steps` batches of this workload, with ids counting from `first`.

        Shape (steps * rows, 16).
        """
        count = steps * self.rows
        debit = rng.integers(1 if self.is_hot else 0, len(accounts), count)
        credit = (debit + 1 + rng.integers(0, len(accounts) - 1, count)) % len(accounts)
        if self.index_parity is not None:
            credit = (debit + 2 * rng.integers(1, len(accounts) // 2, count) - self.index_parity) % len(accounts)
        if self.is_hot:
            credit[:] = HOT_ACCOUNT
        records = batch_between(accounts, np.stack((debit, credit), axis=1), first, ledger=LEDGER, rng=rng)
        if self.has_random_ids:
            records[:, 0:2] = rng.integers(1, 1 << 63, (count, 2), dtype=np.uint64)
        return records

    def steps(self, words: Words) -> Iterator[tuple[Words, ...]]:
        """Divide packed transfers into steps, which are the calls that one caller sends in order: one batch, or a batch
        of reservations and then their commits.
        """
        for start in range(0, len(words), self.rows):
            batch = words[start : start + self.rows]
            yield (build_reserves(batch), build_commits(batch, batch[:, 0:2] | _TOP_BIT)) if self.holds else (batch,)


BULK_ROWS: Final = 8189
"""Number of transfers in a bulk batch. This is the largest batch that all compared ledger systems accept."""
MIXES: Final = {
    "bulk": PeerWorkload("8189 a call, 4 in flight", BULK_ROWS, 4, 20),
    "hot": PeerWorkload("the same, all to one account", BULK_ROWS, 4, 20, is_hot=True),
    "random-ids": PeerWorkload("the same, ids at random", BULK_ROWS, 4, 20, has_random_ids=True),
    "holds": PeerWorkload(
        "the same, reserved, then committed, which counts as two transfers", BULK_ROWS, 4, 10, holds=True
    ),
    "small": PeerWorkload("100 a call, 8 in flight", 100, 8, 400),
    "in-flight": PeerWorkload("single posts, 256 in flight, one event loop", 1, 256, 5000),
    "callers": PeerWorkload("single posts, 32 processes that block", 1, 32, 1600, blocking=True),
    "alone": PeerWorkload("one post at a time", 1, 1, 300, blocking=True),
}
