"""A fast fake of one group's replicated log, in which replicas share one committed sequence.

It provides only the guarantees of `engine.replication.interface`. Replicas lead, lose leadership, lag and restart. A
record is durable after it is committed, which takes a quorum and some time. If a leader crashes or is partitioned, its
successor keeps a random prefix of its proposals, possibly empty. A partitioned leader believes for a while that it
still leads.
"""

import asyncio
import random
from collections.abc import Callable, Sequence
from typing import NamedTuple

from engine.replication.interface import (
    ApplyRecord,
    LoggedRecord,
    LogStatus,
    NotProposed,
    ProposalCallback,
    ReplicaHealth,
    ReplicaStatus,
    Role,
)
from engine.upgrade_gate.levels import FORMAT_LEVEL
from tests.simulation.groups.process import CURRENT, Process

COMMIT_S_MAX = 0.004
DELIVER_S_MAX = 0.004
ELECTION_S = (0.05, 0.4)
BELIEF_S_MAX = 0.8
"""The longest time for which a partitioned leader believes that it still leads."""
IN_FLIGHT_MAX = 64
AGAIN_MAX = 5
"""The maximum number of already applied records that a restart redelivers, as the interface allows."""


class Waiting(NamedTuple):
    """A leader's uncommitted proposal, or a read barrier if `record` is None."""

    record: bytes | None
    proposed: ProposalCallback


class SharedLog:
    """The committed records and the leadership state that a group's replicas share."""

    def __init__(self, members: Sequence[str], loop: asyncio.AbstractEventLoop, rng: random.Random) -> None:
        """Create an empty log with no running replica."""
        self.members, self.loop, self.rng = tuple(members), loop, rng
        self.committed: list[tuple[int, bytes]] = []
        """The committed (term, record) pairs, starting at log index 1."""
        self.term = 0
        self.leader: ReplicaLog | None = None
        self.up: dict[str, ReplicaLog] = {}
        self.cut: set[str] = set()
        """The replicas that are partitioned from the others."""
        self.format_level = FORMAT_LEVEL
        """The format level that the replicas report to each other. A lower level simulates an unfinished upgrade."""
        self.commit_s_max = COMMIT_S_MAX
        self._electing = False

    @property
    def last_index(self) -> int:
        return len(self.committed)

    def has_quorum(self) -> bool:
        """Return whether at least half of the replicas are connected, as if one more replica were always up."""
        return len([name for name in self.up if name not in self.cut]) * 2 >= len(self.members)

    def join(self, log: ReplicaLog) -> None:
        """Register a replica that has started."""
        self.up[log.name] = log
        self.elect_soon()

    def leave(self, log: ReplicaLog) -> None:
        """Remove a replica that has stopped, and elect a successor if it was the leader."""
        if self.up.get(log.name) is log:
            del self.up[log.name]
        if self.leader is log:
            self._succeed(log)

    def isolate(self, name: str) -> None:
        """Partition a replica. If it leads, it learns only after a delay that it was deposed."""
        self.cut.add(name)
        log = self.up.get(name)
        if log is not None and self.leader is log:
            self._succeed(log)
            self.loop.call_later(self.rng.uniform(0.0, BELIEF_S_MAX), log.step_down)

    def heal(self) -> None:
        """Remove all partitions, and resume elections and record delivery."""
        self.cut.clear()
        self.elect_soon()
        for log in self.up.values():
            log.deliver_soon()

    def hand_over(self, log: ReplicaLog) -> None:
        """Make the leader step down, if another replica is up."""
        if self.leader is log and len(self.up) > 1:
            self._succeed(log)
            log.step_down()

    def elect_soon(self) -> None:
        """Schedule an election if there is a quorum but no leader."""
        if self.leader is None and not self._electing and self.has_quorum():
            self._electing = True
            self.loop.call_later(self.rng.uniform(*ELECTION_S), self._elect)

    def _succeed(self, former: ReplicaLog) -> None:
        """Depose the leader, commit a random prefix of its proposals, and schedule an election."""
        self.leader = None
        kept = self.rng.randint(0, len(former.waiting)) if self.rng.random() < 0.5 else 0
        self.committed += [(former.term, one.record) for one in list(former.waiting)[:kept] if one.record is not None]
        self.elect_soon()

    def _elect(self) -> None:
        self._electing = False
        able = [log for name, log in self.up.items() if name not in self.cut]
        if self.leader is None and self.has_quorum() and able:
            self.term += 1
            self.leader = self.rng.choice(able)
            self.leader.lead(self.term)


class ReplicaLog:
    """One process's view of the shared log. It implements `engine.replication.interface.ReplicatedLog`."""

    def __init__(self, shared: SharedLog, name: str) -> None:
        """Attach a replica of the current simulated process to the shared log."""
        self.shared, self.name, self.loop, self.rng = shared, name, shared.loop, shared.rng
        process = CURRENT.get()
        if process is None:
            raise RuntimeError("a log belongs to a process")
        self.process: Process = process
        self.role, self.term = Role.FOLLOWER, 0
        self.waiting: list[Waiting] = []
        self.slow_s = DELIVER_S_MAX
        self._handed = self._proposed_index = 0
        self._apply: ApplyRecord = lambda log_index, term, record: None
        self._changed: list[Callable[[Role, int], None]] = []
        self._delivering = self._committing = False
        self._paused = False

    # -- the interface

    async def start(self, apply: ApplyRecord, applied_index: int) -> None:
        """Start delivering unapplied records, sometimes repeating a few that were already applied."""
        again = self.rng.randint(0, min(AGAIN_MAX, applied_index)) if self.rng.random() < 0.5 else 0
        self._apply, self._handed = apply, applied_index - again
        self.shared.join(self)
        self.deliver_soon()

    async def stop(self) -> None:
        self.shared.leave(self)

    def propose(self, record: bytes, proposed: ProposalCallback, *, at_once: bool = False) -> tuple[int, int]:
        self._require_leading()
        self.waiting.append(Waiting(bytes(record), proposed))
        self._commit_soon()
        self._proposed_index += 1
        return self._proposed_index, self.term

    def barrier(self, done: ProposalCallback) -> None:
        self._require_leading()
        self.waiting.append(Waiting(None, done))
        self._commit_soon()

    def records_after(self, log_index: int, bytes_max: int) -> list[LoggedRecord]:
        """Return the committed records after `log_index`, followed by this replica's pending proposals."""
        committed = enumerate(self.shared.committed[log_index:], log_index + 1)
        found = [LoggedRecord(at, term, record) for at, (term, record) in committed]
        waiting = [one.record for one in self.waiting if one.record is not None]
        return found + [LoggedRecord(self.shared.last_index + at, 0, one) for at, one in enumerate(waiting, 1)]

    def truncate_below(self, log_index: int) -> None:
        """Do nothing, because the whole log is retained."""

    def transfer_leadership(self, *among: str) -> str:
        self.shared.hand_over(self)
        return ""

    def read_peer_levels(self) -> dict[str, int]:
        return self.status().peer_levels

    def status(self) -> LogStatus:
        leader = self.shared.leader
        named = self.name if self.role is Role.LEADER else leader.name if leader is not None else None
        last = self.shared.last_index
        level = self.shared.format_level
        peers = tuple(ReplicaStatus(name, Role.FOLLOWER, last, 0.0, format_level=level) for name in self.shared.members)
        return LogStatus(self.name, self.role, named, self.term, 1, last, last, last, last, 0, peers)

    def on_role_change(self, changed: Callable[[Role, int], None]) -> None:
        self._changed.append(changed)

    def pause_applying(self) -> None:
        self._paused = True

    def resume_applying(self) -> None:
        self._paused = False
        self.deliver_soon()

    def note_state_hash(self, log_index: int, state_hash: bytes) -> None:
        """Ignore the state hash, because the simulation's own checker compares the replicas."""

    def report_health(self, trouble: ReplicaHealth) -> None:
        """Ignore the health problem, because the simulation chooses the leader."""

    def staleness_s(self) -> float | None:
        return 0.0

    # -- calls from the shared log

    def lead(self, term: int) -> None:
        """Become the leader, after delivering all committed records."""
        if self.role is Role.LEADER:  # This replica has not yet learned that it was deposed.
            self._step_down()
        self._hand_over()
        self.role, self.term, self._proposed_index = Role.LEADER, term, self.shared.last_index
        self._tell_role()

    def step_down(self) -> None:
        """Step down if this replica still believes that it leads but has been deposed."""
        if self.role is Role.LEADER and self.shared.leader is not self and self.process.alive:
            self._step_down()

    def _step_down(self) -> None:
        self.role, self.term = Role.FOLLOWER, self.shared.term
        waiting, self.waiting = self.waiting, []
        for one in waiting:
            self._in_process(one.proposed, None)
        self._tell_role()
        self.deliver_soon()

    def deliver_soon(self) -> None:
        """Schedule the delivery of committed records after a random delay."""
        if not self._delivering and self.process.alive:
            self._delivering = True
            self.loop.call_later(self.rng.uniform(0.0, self.slow_s), self._deliver)

    # -- internals

    def _require_leading(self) -> None:
        leader = self.shared.leader
        if not self.process.alive or self.role is not Role.LEADER:
            raise NotProposed("this replica does not lead", leader=leader.name if leader is not None else None)
        if len(self.waiting) >= IN_FLIGHT_MAX:
            raise NotProposed("too many records are in flight", full=True)

    def _commit_soon(self) -> None:
        if not self._committing:
            self._committing = True
            self.loop.call_later(self.rng.uniform(0.0002, self.shared.commit_s_max), self._commit)

    def _commit(self) -> None:
        """Commit a random prefix of the pending proposals, if there is a quorum."""
        self._committing = False
        if self.shared.leader is not self or not self.process.alive or not self.waiting:
            return
        if self.shared.has_quorum():
            count = self.rng.randint(1, len(self.waiting))
            done, self.waiting = self.waiting[:count], self.waiting[count:]
            for one in done:
                if one.record is not None:
                    self.shared.committed.append((self.term, one.record))
                self._hand_over()
                self._in_process(one.proposed, self.shared.last_index)
            for log in self.shared.up.values():
                log.deliver_soon()
        if self.waiting:
            self._commit_soon()

    def _deliver(self) -> None:
        self._delivering = False
        behind = self.shared.last_index - self._handed
        if not self.process.alive or self._paused or self.name in self.shared.cut or not behind:
            return
        self._hand_over(self.rng.randint(1, behind))
        self.deliver_soon()

    def _hand_over(self, count: int | None = None) -> None:
        until = self.shared.last_index if count is None else self._handed + count
        while self._handed < until:
            term, record = self.shared.committed[self._handed]
            self._handed += 1
            self._in_process(self._apply, self._handed, term, record)

    def _tell_role(self) -> None:
        for changed in self._changed:
            self._in_process(changed, self.role, self.term)

    def _in_process(self, callback: Callable[..., None], *arguments: object) -> None:
        """Run a callback in the context of this replica's process, unless the process has died."""
        if self.process.alive:
            self.process.context.copy().run(callback, *arguments)
