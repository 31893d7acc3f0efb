"""The ledger guarantees ("promises") that a chaos run checks, and the violations found in the run's recorded
history.
"""

from collections import Counter
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, NamedTuple

SAMPLES_MAX: Final = 5
"""Maximum number of example violations kept per ledger guarantee. Further violations are only counted."""


class Promise(StrEnum):
    """A guarantee that the checker verifies, most serious first.

    The JSON report uses the member's name, and the text report uses its value.
    """

    KEPT = "acknowledged transfers are never lost"
    ONCE = "nothing is posted twice"
    OUTCOME = "each id has one permanent outcome"
    REJECTED = "an id that every attempt reported as not logged is never stored"
    WHOLE = "transfers and chains are atomic"
    MONEY = "money is neither created nor lost"
    SUMS = "the amounts of an account or reservation add up"
    LIMIT = "no account exceeds its limits"
    REFUSAL = "every refusal has a valid reason"
    HOLD = "a reservation lasts until it is committed, released or expired"
    READ = "a read includes every write that its consistency level requires"
    SERIAL = "payments and reads have one serial order that respects real time"
    PAST = "historical balances never change"
    TIME = "a transfer has one timestamp"
    ORDER = "a transfer sent after another was acknowledged is booked after it"
    TOLD = "subscribers receive every event, once and in order"
    PLACE = "each event has a unique, permanent journal position"
    MARK = "retries are flagged as replayed, and new transfers are not"


class Violation(NamedTuple):
    """One violation of a ledger guarantee."""

    promise: Promise
    description: str
    at_ns: int
    """When the offending response arrived, in nanoseconds since the start of the run."""


class SerialCoverage(NamedTuple):
    """How many of a history's payments and linearizable reads the search for a serial order has covered."""

    operations: int = 0
    ordered: int = 0
    """The operations that one order explains."""
    unexplained: int = 0
    """The operations that do not fit that order, because of a violation or because the search reached its limit."""
    skipped: int = 0
    """The operations that depend on an unknown outcome, or on clocks that disagree."""


@dataclass
class CheckFindings:
    """The violations and unverifiable conditions collected while checking one history."""

    broken: Counter[Promise] = field(default_factory=Counter)
    samples: list[Violation] = field(default_factory=list)
    unverified: list[str] = field(default_factory=list)
    """One sentence for each condition that could not be verified."""
    serial_coverage: SerialCoverage = field(default_factory=SerialCoverage)

    def add(self, promise: Promise, sentence: str, at_ns: int) -> None:
        """Record a violation of a ledger guarantee."""
        self.broken[promise] += 1
        if self.broken[promise] <= SAMPLES_MAX:
            self.samples.append(Violation(promise, sentence, at_ns))
