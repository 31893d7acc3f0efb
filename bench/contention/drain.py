"""The drain workload: many concurrent callers spend one funded account down to exactly zero.

Every transfer is for one minor unit and nothing is paid in, so the balance only falls. A refusal is therefore false if
a transfer that was sent after that refusal gets posted. This check needs no knowledge of how the engine stores the
account.
"""

import asyncio
import time
from typing import Final, NamedTuple

import numpy as np

from bench.contention.accounts import BANK, DRAINED_ACCOUNT, WorkloadAccounts
from bench.contention.checks import ExpectedBalances
from bench.contention.mixes import MixGenerator
from bench.contention.sending import RetryingSender
from engine.core.outcomes import Outcome

CALLERS: Final = 64
REFUSALS_PER_CALLER: Final = 3
"""Number of refusals after which a caller stops."""


class DrainResult(NamedTuple):
    """Transfer counts and duration of one drain workload, in which many callers spend one account down to zero."""

    posted: int
    refused: int
    false_refusals: int
    overdrafts: int
    """Minor units spent beyond the funded amount."""
    left: int
    """Minor units that were never spent."""
    seconds: float


async def drain(
    sender: RetryingSender, cast: WorkloadAccounts, mix: MixGenerator, moved: ExpectedBalances, *, money: int
) -> DrainResult:
    """Fund one account with `money` minor units, and let many concurrent callers spend it down to zero.

    Raise RuntimeError on any outcome but POSTED or INSUFFICIENT_FUNDS.
    """
    funding_row = mix.build_posts(np.array([[BANK, DRAINED_ACCOUNT]]), np.array([money]))
    moved.add([funding_row], [await sender.post(funding_row.tobytes())])
    refused_s: list[float] = []
    posted_s: list[float] = []
    shops = np.resize(np.array(cast.ordinary), CALLERS)

    async def caller(shop: int) -> None:
        refusals = 0
        while refusals < REFUSALS_PER_CALLER:
            row = mix.build_posts(np.array([[DRAINED_ACCOUNT, shop]]), np.array([1]))
            sent_s = time.perf_counter()
            outcomes = await sender.post(row.tobytes())
            moved.add([row], [outcomes])
            if outcomes[0] == Outcome.POSTED:
                posted_s.append(sent_s)
            elif outcomes[0] == Outcome.INSUFFICIENT_FUNDS:
                refusals += 1
                refused_s.append(time.perf_counter())
            else:
                raise RuntimeError(f"a transfer of the drain ended as outcome {outcomes[0]}")

    started_s = time.perf_counter()
    await asyncio.gather(*(caller(int(shop)) for shop in shops))
    last_sent_s = max(posted_s, default=0.0)
    false_refusals = sum(answered_s < last_sent_s for answered_s in refused_s)
    posted_count = len(posted_s)
    seconds = time.perf_counter() - started_s
    return DrainResult(
        posted_count,
        len(refused_s),
        false_refusals,
        max(0, posted_count - money),
        max(0, money - posted_count),
        seconds,
    )
