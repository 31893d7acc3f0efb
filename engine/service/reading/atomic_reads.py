"""Reads that see each cross-group transaction whole, or not yet: they wait for what was open when they came.

Once a caller knows that a transfer is posted, every linearizable read finds it on both sides, through any router. For
the group that commits it last reserved it before the caller was answered: so it is open there when the read comes, and
the read waits until it has ended. What begins later is not waited for. A stale read waits for nothing.

    group A decides: POSTED, and answers the caller     group B still has it reserved
    the caller reads its balance in group B             the read waits for B's commit, then shows the money
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Final, TypeVar

import numpy as np
import numpy.typing as npt

from engine.core.texts import may_have_text
from engine.rpc.texts import Worded, tell
from engine.service.replica import Replica
from engine.storage.cross_group.open_transactions import OpenAt
from postingengine.v1.types_pb2 import Consistency

T = TypeVar("T")

AS_IT_IS: Final = Consistency(at_least=Consistency.AtLeast())
"""For what is read on once a fresh read has been waited for."""
OVERDUE_S_MAX: Final = 1.0
"""See `until_expired`."""


async def read_whole(
    replica: Replica,
    consistency: Consistency,
    deadline_s: float,
    accounts: Callable[[], npt.NDArray[np.int64]],
    job: Callable[[], T],
    *,
    is_short: bool = False,
) -> T:
    """Run a job, as `Replica.read` does, once everything has ended that was under way on some
    accounts. `accounts` finds their rows in the book, negative ones being none, on the apply thread.

    Where nothing is under way it costs a look more. Raises `CallFailed`.
    """
    return await read_after(
        replica, consistency, deadline_s, lambda: under_way(replica, accounts()), job, is_short=is_short
    )


async def read_after(
    replica: Replica,
    consistency: Consistency,
    deadline_s: float,
    opened: Callable[[], OpenAt],
    job: Callable[[], T],
    *,
    is_short: bool = False,
) -> T:
    """As `read_whole`, once all has ended that `opened` finds, on the apply thread. Raises `CallFailed`."""
    if consistency.WhichOneof("level") == "stale":
        return await replica.read(consistency, deadline_s, job, is_short=is_short)

    def look() -> tuple[OpenAt, T | None]:
        found = opened()
        return found, None if len(found) else job()

    found, read = await replica.read(consistency, deadline_s, look, is_short=is_short)
    if read is not None:
        return read
    await replica.chains_ended.ended(found, deadline_s)
    return await replica.read(AS_IT_IS, deadline_s, job, is_short=is_short)


def under_way(replica: Replica, accounts: npt.NDArray[np.int64]) -> OpenAt:
    """Return what another group decides, or has let expire, on accounts. On the apply thread."""
    now_ns = max(replica.now_ns(), replica.machine.book.last_timestamp_ns)  # another group may have brought its time
    return replica.machine.under_way(accounts[accounts >= 0], now_ns)


async def until_expired(replica: Replica, overdue: OpenAt, deadline_s: float) -> None:
    """Return once holds past their time have ended here, too, or soon: a read that tells holds one by one can say that
    they are open still, and so does not fail while the group that decides is away."""
    now_s = asyncio.get_running_loop().time()
    await replica.chains_ended.until_ended(overdue, now_s + min(OVERDUE_S_MAX, (deadline_s - now_s) / 2))


# Texts in answers: looked up once the rest is there, as they never change.


async def tell_texts(replica: Replica, messages: Iterable[Worded], deadline_s: float) -> None:
    """Say in full what references in answers stand for; raises `CallFailed`."""
    worded = [one for one in messages if one.reference and may_have_text(one.reference)]
    if worded:
        names = {one.reference for one in worded}
        said = await replica.read(AS_IT_IS, deadline_s, lambda: replica.machine.store.texts.said(names))
        for one in worded:
            tell(one, said)
