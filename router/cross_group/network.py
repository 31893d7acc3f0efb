"""How a batch reaches the groups, and what a router knows while it does: under one placement."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.plan import sides_of
from engine.core.placement import slots_of
from engine.core.records import Words
from engine.core.settings import FIRST_HASH
from engine.rpc.faults import CallFailed, Fault
from engine.rpc.steps import SentAs
from router.cross_group.classify import internal_alone
from router.cross_group.general_driver import SenderOf
from router.split.funds import Funds
from router.split.map import SplitMap
from router.split.required_amount import Rests, Source

# What is sent once callers have been told: COMMITs, HOLDs, RELEASEs. Bounded; what does not fit is the recovery
# workers'.

ROWS_MAX: Final = 1 << 16
"""Transfers whose last steps are on their way behind their callers' answers."""
BACKGROUND_S_MAX: Final = 5.0
"""How long they are tried: then a recovery worker has taken over."""

TOGETHER_S: Final = 0.05
"""Last steps of small batches go at multiples of this, so that those of many callers share requests and log records:
sent at once, they would meet the first steps of what the same callers post next, and make them wait."""
SOON_S: Final = 0.01
"""As above, where something may follow soon: a hold can be committed only once all of its groups have it."""
LARGE_ROWS: Final = 256
"""A batch of so many is not kept waiting."""

logger = logging.getLogger(__name__)

Finish = Callable[[float], Awaitable[None]]
"""Sends what is left, by a deadline on the loop's clock; may raise `CallFailed`."""


class BackgroundCommits:
    """The last steps of chains whose callers have their answers."""

    def __init__(self) -> None:
        """Nothing runs yet; needs no event loop."""
        self.rows = 0
        """Transfers that are on their way."""
        self.left_to_couriers = 0
        """Transfers that did not fit, or could not be sent in time."""
        self._running: set[asyncio.Task[None]] = set()

    def send(self, rows: int, finish: Finish, together_s: float = SOON_S) -> None:
        """Finish chains of so many transfers; returns at once. Few of them go at a multiple of `together_s`."""
        if not rows:
            return
        if self.rows + rows > ROWS_MAX:
            self.left_to_couriers += rows
            return
        self.rows += rows
        task = asyncio.create_task(self._finish(rows, finish, together_s))
        self._running.add(task)
        task.add_done_callback(self._running.discard)

    async def drain(self) -> None:
        """Wait for everything that is on its way."""
        while self._running:
            await asyncio.wait(self._running)

    async def sent(self, deadline_s: float) -> None:
        """Wait for what is on its way now, by a deadline on the loop's clock: under load there is always more."""
        if running := set(self._running):
            await asyncio.wait(running, timeout=max(0.0, deadline_s - asyncio.get_running_loop().time()))

    async def _finish(self, rows: int, finish: Finish, together_s: float) -> None:
        loop = asyncio.get_running_loop()
        try:
            if rows < LARGE_ROWS:
                await asyncio.sleep(together_s - loop.time() % together_s)
            await finish(loop.time() + BACKGROUND_S_MAX)
        except CallFailed as failed:
            self.left_to_couriers += rows
            logger.info("%d transfers are left to recovery workers: %s", rows, failed)
        finally:
            self.rows -= rows


class LocalAnswers(NamedTuple):
    """What a group answered to rows that lie in it whole."""

    results: npt.NDArray[np.void]
    """Shape (n,), dtype `RESULT`."""
    faults: list[Fault]
    """Each with its item, a row number among those sent."""
    log_index: int
    follows_lost: bool = False
    """An earlier attempt was not answered, and may still arrive."""


PostLocal = Callable[[int, Words, float, int], Awaitable[LocalAnswers]]
"""Posts rows, shape (n, 16), that lie in one group whole: (group, rows, deadline, the newest epoch of the map of split
accounts that placed some of them, else 0). Raises `CallFailed`."""
ReadRests = Callable[[int, Sequence[Source], float], Awaitable[Rests]]
"""Asks a group what is left of reservations, of what can be reversed, and of accounts: (group, sources, deadline).
Linearizable; what the group does not know is left out. Raises `CallFailed`."""
MakeBuckets = Callable[[int, Sequence[bytes], float], Awaitable[None]]
"""Gives a group its buckets of these accounts: (group, accounts, deadline). Raises `CallFailed`."""


class Splits(NamedTuple):
    """What a router knows of split accounts, and what it does for them."""

    map: SplitMap
    funds: Funds
    complete: MakeBuckets
    """Those that the group lacks."""
    find: Callable[[Sequence[bytes], float], Awaitable[SplitMap]]
    """Returns a map that has each of these accounts that is split by now, `map` itself where nothing was split since:
    (accounts, deadline). Raises `CallFailed`."""
    read_rests: ReadRests


class Network(NamedTuple):
    """How the groups are reached, under one placement."""

    sender_of: SenderOf
    post_local: PostLocal
    group_of_slot: npt.NDArray[np.uint16]
    """Shape (4096,)."""
    hash_seed: int
    background: BackgroundCommits
    splits: Splits
    placement_hash: int = FIRST_HASH

    def homes_of(self, words: Words) -> npt.NDArray[np.uint16]:
        """Return the groups of each row's debit and credit account by their ids, shape (n, 2)."""
        if len(words) == 1 and words.flags.writeable:  # a third of the time
            slots = (slots_of(words, word, self.hash_seed, self.placement_hash).item() for word in (2, 4))
            return np.array([[self.group_of_slot[slot] for slot in slots]], np.uint16)
        return sides_of(words, self.group_of_slot, self.hash_seed, self.placement_hash)


class Errand(NamedTuple):
    """One batch and where it goes: what those who post its parts share."""

    words: Words
    """Shape (n, 16): valid rows, in which no chain is cut."""
    sides: npt.NDArray[np.uint16]
    """Shape (n, 2): the groups of each row's debit and credit side."""
    by_map: npt.NDArray[np.bool_] | None
    """Shape (n,): rows placed by the map of split accounts; None: none was."""
    network: Network
    sent_as: SentAs
    deadline_s: float
    """On the loop's clock."""
    deadline_ns: int
    """UTC, from when on recovery workers of three groups or more may abort."""


def errand(words: Words, network: Network, sent_as: SentAs, deadline_s: float, deadline_ns: int) -> Errand:
    """Place rows by today's placement and map."""
    homes = network.homes_of(words)
    sides, by_map = network.splits.map.routed(words, internal_alone(words, homes))
    return Errand(words, sides, by_map, network, sent_as, deadline_s, deadline_ns)
