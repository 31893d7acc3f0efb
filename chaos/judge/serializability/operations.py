"""Atomic operations that add fixed amounts to counters, and whose responses set conditions on counters."""

from dataclasses import dataclass, field
from typing import NamedTuple

CounterKey = tuple[str, str]
"""An account's name or a transfer's id, and a quantity such as "debits". Every counter starts at zero."""


class Condition(NamedTuple):
    """The inclusive range in which a counter must lie just before an operation."""

    counter: CounterKey
    low: float
    high: float


@dataclass(slots=True, eq=False)
class Operation:
    """A payment or read that took effect between two times on the run's clock."""

    description: str
    sent_ns: int
    responded_ns: int
    booked_ns: int = 0
    """For a posted payment, its booking time converted to the run's clock. It serves only as a first guess."""
    changes: dict[CounterKey, int] = field(default_factory=dict)
    conditions: list[Condition] = field(default_factory=list)
    is_skipped: bool = False
    """Whether conditions were omitted, because they depend on an unknown outcome or on clocks that disagree."""
