"""The table that gives a row its next stage after an event. `router.posting.pipeline` runs the stages.

A row without an event passes the stages in order, and ends with an outcome or a fault. Any stage or carrier that cannot
finish a row reports an event (`Posting.report`), and never chooses the next stage itself.
"""

from collections.abc import Mapping
from enum import Enum, IntEnum, auto
from typing import Final


class RowState(IntEnum):
    """The position of a row in the pipeline. A row in one of the first two states is in flight or has ended."""

    FIRM = 0
    """A group may accept or refuse the row."""
    TENTATIVE = 1
    """A group may accept the row, but must not refuse it, because an earlier row of the batch may fund it."""
    UNROUTED = 2
    """The row waits for its groups."""
    STALE = 3
    """The row waits for a newer placement, or for a newer map of split accounts."""
    UNCLAIMED = 4
    """The row waits for the claim of its id in that id's home group."""
    DEFERRED = 5
    """The row waits for the outcomes of earlier rows of its batch."""


class Event(Enum):
    """The reason why a row has no outcome yet."""

    STALE_ROUTE = auto()
    """A group has rejected the route of the row, or of a row that it depends on."""
    CLAIM_NEEDED = auto()
    """The row's groups cannot check its id, and no round has claimed that id."""
    ID_CONTESTED = auto()
    """This router has sent the row's id to other groups, possibly for a different transfer."""
    NOT_ACCEPTED = auto()
    """The row cannot be accepted at once, and has no stored outcome."""
    UNDECIDED = auto()
    """The row's only group has not decided it in a request that other calls share."""
    REDIRECTED = auto()
    """The row's only group has named another coordinator."""
    UNSENT = auto()
    """The row has left its round before any group received it."""
    SKIPPED = auto()
    """A run has not decided the row, which is a plain post between two groups."""
    INTERRUPTED = auto()
    """The row has left its round after some steps of its two-phase commit."""
    KEYS_REPLACED = auto()
    """The row's outcome rested on a wrong comparison of text keys (`engine.messages.opaque_keys`)."""


class Stage(Enum):
    """The next work for a row. The stages from `CHECK_IDS` on start at once, because they keep the row's route."""

    ROUTE = auto()
    REROUTE = auto()
    """Fetch the newest placement, and then route the row."""
    CLAIM = auto()
    ORDER = auto()
    CHECK_IDS = auto()
    """Query the other groups of the row's id, and then refuse or carry the row."""
    POST_ALONE = auto()
    """Send the row in a request that its group may hold."""
    LOOK_UP = auto()
    """Query the row's groups for a stored outcome."""
    START_DRIVER = auto()
    RESUME_DRIVER = auto()
    """Give a driver the responses that the row's round has received."""
    REPLAN_DRIVER = auto()
    """Look up the row's original transfer, and give a driver the plan that follows from it."""


TRANSITIONS: Final[Mapping[tuple[RowState, Event], Stage]] = {
    (RowState.FIRM, Event.STALE_ROUTE): Stage.REROUTE,
    (RowState.FIRM, Event.CLAIM_NEEDED): Stage.CLAIM,
    (RowState.FIRM, Event.ID_CONTESTED): Stage.CHECK_IDS,
    (RowState.FIRM, Event.NOT_ACCEPTED): Stage.RESUME_DRIVER,
    (RowState.FIRM, Event.UNDECIDED): Stage.POST_ALONE,
    (RowState.FIRM, Event.REDIRECTED): Stage.REPLAN_DRIVER,
    (RowState.FIRM, Event.UNSENT): Stage.START_DRIVER,
    (RowState.FIRM, Event.SKIPPED): Stage.LOOK_UP,
    (RowState.FIRM, Event.INTERRUPTED): Stage.RESUME_DRIVER,
    (RowState.FIRM, Event.KEYS_REPLACED): Stage.ROUTE,
    (RowState.TENTATIVE, Event.STALE_ROUTE): Stage.REROUTE,
    (RowState.TENTATIVE, Event.ID_CONTESTED): Stage.ORDER,
    (RowState.TENTATIVE, Event.NOT_ACCEPTED): Stage.ORDER,
    (RowState.TENTATIVE, Event.UNDECIDED): Stage.POST_ALONE,
    (RowState.TENTATIVE, Event.REDIRECTED): Stage.ORDER,
    (RowState.TENTATIVE, Event.UNSENT): Stage.START_DRIVER,
    (RowState.TENTATIVE, Event.SKIPPED): Stage.LOOK_UP,
    (RowState.TENTATIVE, Event.INTERRUPTED): Stage.RESUME_DRIVER,
    (RowState.STALE, Event.CLAIM_NEEDED): Stage.CLAIM,
    (RowState.DEFERRED, Event.STALE_ROUTE): Stage.REROUTE,
}

WAITING_STATES: Final[Mapping[Stage, RowState]] = {
    Stage.ROUTE: RowState.UNROUTED,
    Stage.REROUTE: RowState.STALE,
    Stage.CLAIM: RowState.UNCLAIMED,
    Stage.ORDER: RowState.DEFERRED,
}
"""The state in which a row waits for each earlier stage. That stage takes its rows together, to keep their order."""
