"""The state that all batches and single posts of one router share."""

import asyncio
from dataclasses import dataclass, field

from engine.core.routing.id_tables import RecentIds
from engine.rpc.cross_group.transaction import Ending, TransactionDriver
from router.cross_group.claims import IdClaimRegistry
from router.posting.array_queue import ArrayQueue
from router.posting.background_work import BackgroundWork


@dataclass(slots=True)
class PostingState:
    """A router's knowledge of its recent and running transfers. Losing it changes no stored outcome."""

    recent: RecentIds | None = None
    """Caches the groups of recent ids."""
    claims: IdClaimRegistry = field(default_factory=IdClaimRegistry)
    unfinished: BackgroundWork = field(default_factory=lambda: BackgroundWork(lambda _: False))
    arrays: ArrayQueue = field(default_factory=ArrayQueue)
    handed_over: "dict[tuple[bytes, float], tuple[TransactionDriver, asyncio.Future[Ending]]]" = field(
        default_factory=dict
    )
    """The drivers that `single_calls` has started and left to a batch, by digest and deadline."""
    clean_batches: int = 0
    """How many shared batches in a row have had no refusal or retry between groups, which a run would skip."""
