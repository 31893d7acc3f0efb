"""Monitors that warn if a replica's clock is wrong or its group has no leader."""

import logging
from collections.abc import Callable, Mapping
from datetime import timedelta
from enum import Enum
from typing import Final

from engine.formatting import NS_PER_S
from engine.pacing.backoff import Backoff
from engine.replication.interface import ReplicatedLog
from engine.replication.transport.transport import PeerAddress
from engine.service.clocks.clock import GroupClock
from engine.service.clocks.shared_time import (
    CATCH_UP_RATE,
    CLOCK_SKEW_NS_MAX,
    NORMAL_RATE,
    SLOW_DOWN_RATE,
)

LOG: Final = logging.getLogger(__name__)

CLOCK_PROBLEM_CONFIRMATION_S: Final = 3.0
"""How long a clock problem must persist before it is reported, because peer readings may predate a jump of all
clocks.
"""
TRANSFER_BACKOFF_S: Final = 10.0
"""Initial delay between attempts to transfer leadership away from a wrong clock.

The delay doubles after each attempt.
"""
TRANSFER_BACKOFF_S_MAX: Final = 600.0
"""Longest delay between leadership transfer attempts. Attempts must be rare because each one pauses posting."""
LAST_CONTACT_S_MAX: Final = 1.0
"""Longest time since the last contact at which a follower still counts as responsive."""
_ACCEPT_ADVICE: Final = "; if the clocks are right, `posting-engine accept-time` closes the gap at once"


class ClockProblem(Enum):
    """A kind of clock problem."""

    CLOCK = "the clock of this replica"
    TIME = "the time of the group's records, by clocks that agree"
    GROUPS = "the clock of another group"
    APART = "the time of another group's records"


class ClockMonitor:
    """Warns of clock problems, and transfers leadership away from a replica with a wrong clock.

    Use it only on the event loop.
    """

    def __init__(
        self,
        clock: GroupClock,
        log: ReplicatedLog,
        *,
        replica: str,
        group: int,
        last_record_ns: Callable[[], int],
        now: Callable[[], float],
    ) -> None:
        """Set up the monitor.

        `last_record_ns` returns the last applied record's timestamp, and `now` is a monotonic clock.
        """
        self._clock, self._log, self._last_record_ns, self._now = clock, log, last_record_ns, now
        self._replica, self._group = replica, group
        self._observed_problem: ClockProblem | None = None
        self._reported_problem: ClockProblem | None = None
        self._since_s = now()
        self._hand_over_at_s, self._backoff = 0.0, Backoff(TRANSFER_BACKOFF_S, TRANSFER_BACKOFF_S_MAX)
        self.warning = ""
        """A sentence describing the problem with this replica's clock or its group's time. Empty if there is none."""

    def on_elected(self, *, has_accounts: bool = True) -> None:
        """Initialize the clock that timestamps the group's records after an election.

        Call this before the new leader proposes any record.
        """
        self._clock.start_leading(self._last_record_ns(), has_accounts=has_accounts)
        self._hand_over_at_s, self._backoff = 0.0, Backoff(TRANSFER_BACKOFF_S, TRANSFER_BACKOFF_S_MAX)

    def check(self, *, leads: bool) -> None:
        """Compare the clocks, update the warning and transfer leadership if needed. Call this once per tick."""
        self._clock.synchronize(self._last_record_ns(), leads=leads)
        now_s, problem = self._now(), self._find_problem(leads=leads)
        if problem is not self._observed_problem:
            self._observed_problem, self._since_s = problem, now_s
        if problem is not None and now_s - self._since_s < CLOCK_PROBLEM_CONFIRMATION_S:
            return
        self.warning = self._format_warning(problem)
        if problem is not self._reported_problem:
            self._reported_problem = problem
            LOG.log(logging.WARNING if problem else logging.INFO, "%s", self.warning or "clocks and time agree again")
        if problem is ClockProblem.CLOCK and leads and now_s >= self._hand_over_at_s:
            self._transfer_leadership(now_s)

    def _find_problem(self, *, leads: bool) -> ClockProblem | None:
        if self._clock.is_skewed:
            return ClockProblem.CLOCK
        if self._clock.apart_groups:
            return ClockProblem.APART
        if self._clock.shared is not None and self._clock.shared.find_clock_ahead():
            return ClockProblem.GROUPS
        return ClockProblem.TIME if leads and abs(self._clock.time_ahead_ns) > CLOCK_SKEW_NS_MAX else None

    def _format_warning(self, problem: ClockProblem | None) -> str:
        clock, group = self._clock, self._group
        is_behind = clock.time_ahead_ns < -CLOCK_SKEW_NS_MAX
        if problem is None:
            return ""
        if problem is ClockProblem.CLOCK:
            return (
                f"the clock of replica {self._replica} is {_format_offset(clock.clock_ahead_ns)} the others of group "
                f"{group}: correct the clock; until then it is not used for timestamps, and another replica leads if "
                "possible"
            )
        if problem is ClockProblem.APART and clock.shared:
            other_group = min(clock.apart_groups)
            offset = _format_offset(-clock.shared.estimate_lead(other_group))
            return (
                f"the time of group {group} is {offset} the time of group {other_group}: payments work, but reads of "
                "several groups are unordered until the times meet"
                + (_ACCEPT_ADVICE if is_behind else "; a group that is ahead of its clocks runs at half speed")
            )
        if problem is ClockProblem.GROUPS and clock.shared and (lead := clock.shared.find_clock_ahead()):
            return (
                f"the clock of group {lead[0]}'s leader is {lead[1] / NS_PER_S:,.1f} s ahead of the clock of group "
                f"{group}'s leader: correct the wrong clock; until then, booking times and timeouts may follow either"
            )
        pace = (CATCH_UP_RATE if is_behind else SLOW_DOWN_RATE) / NORMAL_RATE
        return (
            f"the time of group {group}'s records is {_format_offset(clock.time_ahead_ns)} its clocks: correct the "
            "clocks if they are wrong; otherwise the gap closes automatically, because timestamps and timeouts advance "
            f"at {pace:g} times their normal speed{_ACCEPT_ADVICE if is_behind else ''}"
        )

    def _transfer_leadership(self, now_s: float) -> None:
        """Try to transfer leadership to a responsive follower whose clock is correct."""
        in_sync = self._clock.peers_in_sync()
        followers = [
            peer
            for peer in self._log.status().peers
            if peer.replica in in_sync and peer.since_contact_s <= LAST_CONTACT_S_MAX
        ]
        # the transfer has started, so posts are paused
        if followers and not self._log.transfer_leadership(*(peer.replica for peer in followers)):
            self._hand_over_at_s = now_s + self._backoff.take_s()


def _format_offset(ahead_ns: int) -> str:
    """Format a clock offset to the second, such as "0:05:00 ahead of"."""
    return f"{timedelta(seconds=round(abs(ahead_ns) / NS_PER_S))} {'ahead of' if ahead_ns > 0 else 'behind'}"


# Reporting which peers a replica is waiting for while its group has no leader.

QUORUM_CHECK_INTERVAL_S: Final = 1.0
LEADERLESS_WARNING_S: Final = 2.0
"""Time without a leader, or without contact with a peer, after which a warning is logged. An election is faster."""


class QuorumMonitor:
    """Logs which replicas are missing while the group has no leader. Use it only on the event loop."""

    def __init__(
        self, log: ReplicatedLog, group: int, addresses: Mapping[str, PeerAddress], now: Callable[[], float]
    ) -> None:
        """Set up the monitor. `addresses` maps replica ids to peer addresses, and `now` is a monotonic clock."""
        self._log, self._group, self._addresses, self._now = log, group, addresses, now
        self._leader_seen_s = self._next_check_s = now()
        self._last_warning = ""

    def check(self) -> None:
        """Check whether the group has a leader. Calls within the check interval return immediately."""
        now_s = self._now()
        if now_s < self._next_check_s:
            return
        self._next_check_s = now_s + QUORUM_CHECK_INTERVAL_S
        status = self._log.status()
        if status.leader is not None:
            self._leader_seen_s = now_s
            if self._last_warning:
                self._last_warning = ""
                LOG.info("group %d is led by replica %s", self._group, status.leader)
            return
        voters = status.voters or tuple(self._addresses)
        peers = [peer for peer in status.peers if peer.replica in voters and peer.replica != status.replica]
        unresponsive = [peer.replica for peer in peers if peer.since_contact_s > LEADERLESS_WARNING_S]
        if (
            now_s - self._leader_seen_s >= LEADERLESS_WARNING_S
            and (sentence := self._format_warning(len(voters), unresponsive)) != self._last_warning
        ):
            self._last_warning = sentence
            LOG.warning(sentence)

    def _format_warning(self, count: int, unresponsive: list[str]) -> str:
        summary = f"group {self._group} has no leader: {count // 2 + 1} of its {count} replicas must be up"
        if not unresponsive:
            return (
                f"{summary}, and enough are; a leader will be elected shortly if enough of them have their data: see "
                "`describe`"
            )
        missing_peers = " and ".join(
            f"replica {peer} at {self._addresses.get(peer, 'an address that cluster.yml lacks')}"
            for peer in unresponsive
        )
        return (
            f"{summary}, and this replica is waiting for {missing_peers}: start the replicas that are down, or "
            "correct their addresses"
        )
