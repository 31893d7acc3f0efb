"""How a transfer ended, by what groups have on record of it: the only place that works that out.

Only the coordinator group says how a transfer or a reservation ended. Another one knows what it has done itself: if it
moved money, the transfer took effect; if it has refused, none of it ever will, though the reason may be another one.
"""

from collections.abc import Collection, Sequence
from enum import Enum
from typing import Final, NamedTuple

from engine.core.cross_group.states import State
from engine.core.outcomes import Outcome, is_conflict, took_effect

UNDECIDED: Final = frozenset({Outcome.UNSPECIFIED, Outcome.SECURED})


class Word(NamedTuple):
    """What one group has on record under an id."""

    group: int
    decider: int | None
    """The coordinator group; None if a group of an engine before version 1 does not name it."""
    outcome: int
    hold: State | None = None
    """How far a reservation is there: HELD, or how it ended; NONE if it never took effect; None for other transfers."""
    timestamp: int = 0
    body: bytes = b""
    """The transfer as it was asked for: an id may have two."""
    homes: tuple[int, ...] = ()
    """The groups of its accounts; needed of what has expired."""

    @property
    def is_posted(self) -> bool:
        """Whether the group says that it took effect: what is only secured has not."""
        return took_effect(self.outcome) and self.outcome != Outcome.SECURED

    @property
    def is_refusal(self) -> bool:
        """Whether the group says that it has not, and never will."""
        return not self.is_posted and self.outcome not in UNDECIDED

    @property
    def is_final(self) -> bool:
        """Whether the group that says so decides."""
        return self.outcome != Outcome.SECURED if self.decider is None else self.group == self.decider


class Ending(Enum):
    """What is known of a transfer's end."""

    AS_SAID = "its outcome"
    REFUSED = "that it was refused, not why"
    OPEN = "nothing yet"


class Told(NamedTuple):
    """What is told of a transfer. Words are named by their numbers."""

    best: int
    """Whose word tells all the rest."""
    ending: Ending
    holder: int | None
    """Who says how much of a reservation still holds money though its time is over; `best`: what it had given back."""
    others: tuple[int, ...]
    """What else took effect under the same id."""
    waits_for: int | None
    """The silent group without which that is not certain."""


def told(words: Sequence[Word], silent: Collection[int] = ()) -> Told:
    """Join the words, at least one, of all groups that have the id on record.

    silent: the groups that may have it on record, too.
    """
    best = min(range(len(words)), key=lambda at: _order(words[at]))
    word = words[best]
    has_expired, ending = word.hold is State.EXPIRED, Ending.AS_SAID
    if not word.is_posted and (word.outcome == Outcome.SECURED or not word.is_final):
        ending = Ending.OPEN if word.outcome in UNDECIDED else Ending.REFUSED
    is_second = is_conflict(word.outcome) and bool(silent)  # another group has the first one, which may be posted
    if is_second:
        ending = Ending.OPEN
    holder = None
    if has_expired:  # a group that has not heard of it still holds the money, and a silent one may
        holder = None if set(word.homes).isdisjoint(silent) else best
        of_it = (at for at, one in enumerate(words) if one.body == word.body and one.group in word.homes)
        holder = next((at for at in of_it if words[at].hold is State.HELD), holder)
    needed = set(word.homes) if has_expired else set(silent if is_second else ())
    if word.decider is not None and (word.hold is not None or not word.is_posted):
        needed.add(word.decider)
    others = (at for at, one in enumerate(words) if one.is_final and one.is_posted and one.body != word.body)
    return Told(best, ending, holder, tuple(others), min(needed.intersection(silent), default=None))


def _order(word: Word) -> tuple[bool, bool, bool, int, int, int]:
    """Order words, the best first: what took effect, what is final, a leg's own reason; last what came too late for
    its id."""
    vague = 2 if is_conflict(word.outcome) else word.outcome == Outcome.CHAIN_FAILED
    return not word.is_posted, not word.is_final, word.outcome in UNDECIDED, vague, word.timestamp, word.group
