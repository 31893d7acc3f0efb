"""The state that all batches and single posts of one router share."""

from dataclasses import dataclass, field

from engine.core.routing.id_tables import RecentIds
from router.cross_group.claims import IdClaimRegistry
from router.posting.background_work import BackgroundWork
from router.posting.rounds import Rounds


@dataclass(slots=True)
class PostingState:
    """A router's knowledge of its recent and running transfers. Losing it changes no stored outcome."""

    recent: RecentIds | None = None
    """Caches the groups of recent ids."""
    claims: IdClaimRegistry = field(default_factory=IdClaimRegistry)
    unfinished: BackgroundWork = field(default_factory=lambda: BackgroundWork(lambda _: False))
    rounds: Rounds = field(default_factory=Rounds)
    clean_batches: int = 0
    """How many shared batches in a row have had no refusal or retry between groups, which a run would skip."""
