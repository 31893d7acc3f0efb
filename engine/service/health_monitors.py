"""What a replica watches while it runs: its clock, and who of its group lives."""

import logging
from collections.abc import Callable, Mapping
from datetime import timedelta
from enum import Enum
from typing import Final

from engine.replication.interface import ReplicatedLog
from engine.replication.transport.transport import Address
from engine.service.writing.clock import AHEAD, BEHIND, DIFFERENCE_NS_MAX, NS_PER_S, STEADY, GroupClock

LOG: Final = logging.getLogger(__name__)

SURE_S: Final = 3.0
"""What peers answered may be older than a jump that all clocks made: so long it must last."""
HAND_OVER_EVERY_S: Final = 10.0
"""A follower that could not take over is asked again after this long, then after twice as long, and so on"""
HAND_OVER_EVERY_S_MAX: Final = 600.0
"""up to this: while it is asked, nothing is posted."""
HEARD_S_MAX: Final = 1.0
"""A follower that was silent for longer is not asked."""


class Wrong(Enum):
    """What may be wrong."""

    CLOCK = "the clock of this replica"
    TIME = "the time of the group's records, by clocks that agree"


class ClockWatch:
    """One per replica, on the event loop's thread."""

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
        """`last_record_ns` gives the time of the last record applied; `now` is monotonic."""
        self._clock, self._log, self._last_record_ns, self._now = clock, log, last_record_ns, now
        self._replica, self._group = replica, group
        self._seen: Wrong | None = None
        self._warned: Wrong | None = None
        self._since_s = now()
        self._hand_over_at_s, self._pause_s = 0.0, HAND_OVER_EVERY_S
        self.warning = ""
        """What is wrong with this replica's clock or its group's time, in one sentence; empty: nothing."""

    def lead(self) -> None:
        """This replica was just elected: before it proposes anything."""
        self._clock.lead(self._last_record_ns())
        self._hand_over_at_s, self._pause_s = 0.0, HAND_OVER_EVERY_S

    def step(self, *, leads: bool) -> None:
        """Compare the clocks, and do what follows from it. Once a tick."""
        self._clock.keep(self._last_record_ns(), leads=leads)
        now_s, wrong = self._now(), self._wrong(leads=leads)
        if wrong is not self._seen:
            self._seen, self._since_s = wrong, now_s
        if wrong is not None and now_s - self._since_s < SURE_S:
            return
        self.warning = self._sentence(wrong)
        if wrong is not self._warned:
            self._warned = wrong
            LOG.log(logging.WARNING if wrong else logging.INFO, "%s", self.warning or "clocks and time agree again")
        if wrong is Wrong.CLOCK and leads and now_s >= self._hand_over_at_s:
            self._hand_over(now_s)

    def _wrong(self, *, leads: bool) -> Wrong | None:
        if self._clock.is_off:
            return Wrong.CLOCK
        return Wrong.TIME if leads and abs(self._clock.time_ahead_ns) > DIFFERENCE_NS_MAX else None

    def _sentence(self, wrong: Wrong | None) -> str:
        clock, group = self._clock, self._group
        if wrong is None:
            return ""
        if wrong is Wrong.CLOCK:
            return (
                f"the clock of replica {self._replica} is {_apart(clock.clock_ahead_ns)} the others of group {group}: "
                "set it right; until then it stamps no records, and another replica leads where one can"
            )
        ahead, pace = clock.time_ahead_ns, (AHEAD if clock.time_ahead_ns > 0 else BEHIND) / STEADY
        at_once = "" if ahead > 0 else ", or at once if you stop all replicas of the group and start them again"
        return (
            f"the time of group {group}'s records is {_apart(ahead)} its clocks: if these are wrong, set them right; "
            f"if not, they meet by themselves, since time and timeouts run at {pace:g} times their speed{at_once}"
        )

    def _hand_over(self, now_s: float) -> None:
        """Let a follower lead whose clock is right."""
        right = self._clock.right_peers()
        followers = [one for one in self._log.status().peers if one.replica in right and one.heard_s <= HEARD_S_MAX]
        if followers and not self._log.transfer_leadership(*(one.replica for one in followers)):  # posts wait now
            self._hand_over_at_s, self._pause_s = now_s + self._pause_s, min(2 * self._pause_s, HAND_OVER_EVERY_S_MAX)


def _apart(ahead_ns: int) -> str:
    """Say how far, in words, to the second."""
    return f"{timedelta(seconds=round(abs(ahead_ns) / NS_PER_S))} {'ahead of' if ahead_ns > 0 else 'behind'}"


# Says for whom a replica waits while nobody leads its group.

LOOK_EVERY_S: Final = 1.0
LEADERLESS_S: Final = 2.0
"""An election takes less; a peer that was silent for so long is waited for."""


class QuorumWatch:
    """One per replica, on the event loop's thread."""

    def __init__(
        self, log: ReplicatedLog, group: int, addresses: Mapping[str, Address], now: Callable[[], float]
    ) -> None:
        """addresses: of the group's replicas, for each other; `now` is monotonic."""
        self._log, self._group, self._addresses, self._now = log, group, addresses, now
        self._led_s = self._look_at_s = now()
        self._warned = ""

    def step(self) -> None:
        """Look whether somebody leads; called often, looks seldom."""
        now_s = self._now()
        if now_s < self._look_at_s:
            return
        self._look_at_s = now_s + LOOK_EVERY_S
        status = self._log.status()
        if status.leader is not None:
            self._led_s = now_s
            if self._warned:
                self._warned = ""
                LOG.info("group %d is led by replica %s", self._group, status.leader)
            return
        voters = status.voters or tuple(self._addresses)
        peers = [one for one in status.peers if one.replica in voters and one.replica != status.replica]
        silent = [one.replica for one in peers if one.heard_s > LEADERLESS_S]
        if now_s - self._led_s >= LEADERLESS_S and (sentence := self._sentence(len(voters), silent)) != self._warned:
            self._warned = sentence
            LOG.warning(sentence)

    def _sentence(self, count: int, silent: list[str]) -> str:
        needed = f"group {self._group} has no leader: {count // 2 + 1} of its {count} replicas must be up"
        if not silent:
            return f"{needed}, which they are; one will be elected shortly, if so many have their data: see `describe`"
        whom = " and ".join(
            f"replica {one} at {self._addresses.get(one, 'an address that cluster.yml lacks')}" for one in silent
        )
        return f"{needed}, and this one waits for {whom}: start what is down there, or correct the address"
