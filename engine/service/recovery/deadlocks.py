"""Finds cross-group transactions that wait for each other's money, and chooses the one to end.

A group makes a step wait if its result depends on open transactions, so several transactions can wait in a cycle. No
group sees the whole cycle. The recovery workers find it by passing along the greatest *key*, which is a transaction's
digest with a `VictimRank` in place of the first byte.

1. A group that cannot validate a worker's step returns the greatest key among the blocking transactions and the
   transactions that they wait for, as far as its own worker knows.
2. A transaction that gets back its own key is waiting for itself, and has the greatest key in the cycle.
3. If that lasts for `DEADLOCK_CONFIRMATION_NS`, its worker ends it. It is refused if a group has proven a refusal
   (`engine.service.recovery.refusal_proofs`). Otherwise a chain is withdrawn and runs again later
   (`engine.core.cross_group.withdrawal`), and a single transfer gets CHAIN_ABORTED.

Each group builds the keys of the transactions that it has prepared, and its own worker recognizes them. A group of an
earlier release uses plain digests as keys, so a cycle through both kinds of group still has one greatest key.

Waiting for an unavailable group is not a deadlock, so such a transaction keeps waiting. The same holds for a
transaction that waits on one of its accounts, because the money that it releases may be enough. Reports are only in
memory, and the next leader collects them again after a crash.

For example, group A cannot decide x because y has reserved the money, and group B cannot decide y because x has. The
key of y is greater. A's worker drives y and receives x from B. B's worker drives x and receives y from A. A's worker
drives y again and receives y from B, because x waits for y. So y is ended and x proceeds.
"""

from collections.abc import Callable, Iterable
from enum import IntEnum
from typing import Final, NamedTuple

import numpy as np

from engine.core.cross_group.driver import AbortReason
from engine.core.cross_group.step_replies import StepReply

BLOCKER_REPORTS_MAX: Final = 4096
"""Maximum number of waiting transactions for which the deadlock detector remembers the blocking transaction."""
REPORT_TTL_NS_MIN: Final = 2_000_000_000
"""Minimum time for which the deadlock detector remembers that one transaction blocks another.

The recovery worker retries several times within this period.
"""
REPORT_TTL_LATENCY_MULTIPLIER: Final = 3
"""How long the deadlock detector remembers a blocking transaction that a slow group reported, as a multiple of that
group's response time.
"""
DEADLOCK_CONFIRMATION_NS: Final = 1_000_000_000
"""How long a transaction must be seen in a cycle of waiting transactions before it is aborted, because a single report
may be outdated.
"""
HOPS_MAX: Final = 16
"""Maximum number of times that deadlock detection passes on a report of a blocking transaction.

After more hops, that transaction may have finished long ago.
"""
_REFUSAL_IS_PROVEN: Final = 1
"""The value in the `position` field of an in-doubt response whose `reason` and `leg` are a proven refusal."""


class VictimRank(IntEnum):
    """Orders the transactions of a cycle by how little harm it does to end them. The highest rank is ended."""

    NOT_BLOCKED = 0
    SINGLE_TRANSFER = 1
    CHAIN = 2
    """A chain ranks above a single transfer, because only a chain can be withdrawn."""
    REFUSED = 3
    """The transaction has a proven refusal, so ending it gives an outcome that one group could have given."""


class BlockerReport(NamedTuple):
    """A group's explanation of why a recovery worker's step must wait."""

    key: bytes
    """The greatest key among the blocking transactions."""
    hops: int
    """How often the key has been forwarded."""
    refusal: AbortReason | None = None
    """The refusal that the waiting transaction would get if it were ordered before the blocking transactions."""


def write_blocker_report(response: np.void, report: BlockerReport) -> None:
    """Write a report into the fields that an in-doubt `STEP_RESPONSE` does not otherwise use."""
    response["digest"], response["timestamp"] = np.void(report.key), report.hops
    if report.refusal is not None:
        response["position"] = _REFUSAL_IS_PROVEN


def read_blocker_report(reply: StepReply) -> BlockerReport | None:
    """Return the report in an in-doubt response, or None if the response has none."""
    refusal = AbortReason(reply.reason, reply.leg) if reply.position == _REFUSAL_IS_PROVEN else None
    return BlockerReport(reply.digest, reply.timestamp_ns, refusal) if any(reply.digest) else None


class _Wait(NamedTuple):
    """The latest report about a waiting transaction, and the conclusions from the reports before it."""

    report: BlockerReport
    rank: VictimRank
    expires_ns: int
    cycle_since_ns: int
    """The time since which the transaction has received its own key, or 0 if the latest report had another key."""


def _build_key(digest: bytes, rank: VictimRank) -> bytes:
    return bytes((rank,)) + digest[1:]


class DeadlockDetector:
    """Detects cross-group transactions that wait for each other's reserved money.

    It uses the blocking transactions that groups report to this group's recovery worker. Use it only on the event loop.
    """

    def __init__(self, clock_ns: Callable[[], int]) -> None:
        """Start with no known blocking transactions. `clock_ns` returns the group's time."""
        self._clock_ns = clock_ns
        self._waits: dict[bytes, _Wait] = {}
        self.blocking_groups: Callable[[bytes], frozenset[int]] = lambda _: frozenset()
        """Returns the unresponsive groups that a transaction is waiting for, given its id.

        The recovery worker sets this callback.
        """

    def record_blocker(self, digest: bytes, report: BlockerReport, *, is_chain: bool, latency_ns: int = 0) -> None:
        """Record a group's report about the waiting transaction with this digest.

        `latency_ns` is how long the response took. A proven refusal is kept while reports keep arriving, because a
        chain can wait in several groups, and its rank must not alternate between their responses.
        """
        now_ns, previous_wait = self._clock_ns(), self._get_fresh_wait(digest)
        if previous_wait is None and len(self._waits) >= BLOCKER_REPORTS_MAX:
            self._waits = {key: wait for key, wait in self._waits.items() if wait.expires_ns >= now_ns}
            if len(self._waits) >= BLOCKER_REPORTS_MAX:
                return
        report = report._replace(refusal=report.refusal or self.find_refusal(digest))
        rank = VictimRank.REFUSED if report.refusal else VictimRank.CHAIN if is_chain else VictimRank.SINGLE_TRANSFER
        cycle_since_ns = 0
        if report.key == _build_key(digest, rank):
            cycle_since_ns = (previous_wait.cycle_since_ns if previous_wait else 0) or now_ns
        expires_ns = now_ns + max(REPORT_TTL_NS_MIN, REPORT_TTL_LATENCY_MULTIPLIER * latency_ns)
        self._waits[digest] = _Wait(report, rank, expires_ns, cycle_since_ns)

    def find_greatest_blocker(self, digests: Iterable[bytes]) -> BlockerReport | None:
        """Return the greatest key among the transactions with these digests and the transactions that they wait for."""
        candidates = []
        for digest in digests:
            wait = self._get_fresh_wait(digest)
            candidates.append(BlockerReport(_build_key(digest, wait.rank if wait else VictimRank.NOT_BLOCKED), 0))
            if wait is not None and wait.report.hops < HOPS_MAX:
                candidates.append(BlockerReport(wait.report.key, wait.report.hops + 1))
        return max(candidates, key=lambda candidate: (candidate.key, -candidate.hops), default=None)

    def is_deadlock_victim(self, digest: bytes) -> bool:
        """Return whether a transaction is deadlocked and is the member of its cycle that must be ended."""
        wait = self._get_fresh_wait(digest)
        return wait is not None and 0 < wait.cycle_since_ns <= self._clock_ns() - DEADLOCK_CONFIRMATION_NS

    def forget(self, digest: bytes) -> None:
        """Drop the reports about a withdrawn chain, because its next attempt can have the same digest."""
        self._waits.pop(digest, None)

    def find_refusal(self, digest: bytes) -> AbortReason | None:
        """Return the refusal that a group has proven for a waiting transaction, or None."""
        wait = self._get_fresh_wait(digest)
        return wait.report.refusal if wait else None

    def _get_fresh_wait(self, digest: bytes) -> _Wait | None:
        wait = self._waits.get(digest)
        return wait if wait is not None and wait.expires_ns >= self._clock_ns() else None
