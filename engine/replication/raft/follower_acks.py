"""The follower's side of replication: an ack says what is durable here, never more (flaw 5), and in which term (4)."""

from collections import OrderedDict
from collections.abc import Callable
from math import inf
from typing import NamedTuple

from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.transport.messages import Ack


class Matched(NamedTuple):
    """Up to `log_index` this log equals that of `leader` in `term`."""

    leader: str
    term: int
    log_index: int


class Acks:
    """At most one ack a turn: acks are cumulative."""

    def __init__(self, learner: Callable[[], bool]) -> None:
        """`learner()`: whether this replica's acks count towards no quorum."""
        self._learner = learner
        self._matched = Matched("", 0, 0)
        self._told_index = 0
        self._answer_due = False

    def matched(self, leader: str, term: int, log_index: int) -> None:
        """An append of the leader was taken, or known already, up to `log_index`.

        What is new here is acknowledged once it is durable, and only then: an ack before that says nothing, and costs
        the leader a turn. A leader's heartbeat is answered at once, whatever the disk does.
        """
        if (leader, term) != self._matched[:2]:
            self._matched, self._told_index, self._answer_due = Matched(leader, term, log_index), 0, True
        elif log_index > self._matched.log_index:
            self._matched = Matched(leader, term, log_index)
        else:
            self._answer_due = True

    def due(self, term: int, durable_index: int) -> tuple[str, Ack] | None:
        """The ack to send now: an answer is owed, or more of what matched became durable since the last one."""
        matched = self._matched
        log_index = min(matched.log_index, durable_index)
        if matched.term != term or not (self._answer_due or log_index > self._told_index):
            return None
        self._answer_due, self._told_index = False, log_index
        return matched.leader, Ack(term, log_index + 1, reset=False, success=True, learner=self._learner())


# How old a replica's state is at most: what a stale read says about itself.


class Freshness:
    """Seconds since this replica had applied all that a leader had then committed."""

    def __init__(self, now: Callable[[], float]) -> None:
        """Nothing is known yet."""
        self._now = now
        self._fresh_at_s = -inf
        self._target: tuple[int, float] | None = None

    def is_news(self, at_s: float) -> bool:
        """Whether it would count to hear of that time. One target at a time."""
        return self._target is None and at_s > self._fresh_at_s

    def heard(self, commit_index: int, at_s: float) -> None:
        """At that time nothing behind `commit_index` was committed."""
        if self.is_news(at_s):
            self._target = commit_index, at_s

    def applied(self, log_index: int) -> None:
        """All up to `log_index` was handed over."""
        if self._target is not None and log_index >= self._target[0]:
            self._fresh_at_s, self._target = self._target[1], None

    def age_s(self) -> float | None:
        """None before there was a leader."""
        return None if self._fresh_at_s == -inf else self._now() - self._fresh_at_s


# Compares this replica's running state hash with its leader's at the same log index (invariant I12).


class StateHashes:
    """The newest pairs of this replica, and the leader's that wait until this replica is as far. Both bounded."""

    def __init__(self, pairs_max: int) -> None:
        """Keep at most `pairs_max` pairs of either side; the oldest go first."""
        self._pairs_max = pairs_max
        self._own: OrderedDict[int, bytes] = OrderedDict()
        self._leaders: OrderedDict[int, bytes] = OrderedDict()

    def newest(self) -> tuple[int, bytes]:
        """What a leader attaches to its heartbeats; (0, b"") before there is any."""
        return next(reversed(self._own.items())) if self._own else (0, b"")

    def note(self, log_index: int, state_hash: bytes) -> None:
        """The store is at `log_index` with this hash. Raises `EngineStopped(HASH_DIVERGED)`."""
        self._keep(self._own, log_index, state_hash)
        expected = self._leaders.pop(log_index, None)
        if expected is not None:
            _compare(log_index, state_hash, expected)

    def expect(self, log_index: int, state_hash: bytes) -> None:
        """The leader has this hash at `log_index`. Raises `EngineStopped(HASH_DIVERGED)`."""
        own = self._own.get(log_index)
        if own is not None:
            _compare(log_index, own, state_hash)
        elif log_index > self.newest()[0]:
            self._keep(self._leaders, log_index, state_hash)

    def forget(self) -> None:
        """A snapshot replaced the store."""
        self._own.clear()
        self._leaders.clear()

    def _keep(self, pairs: OrderedDict[int, bytes], log_index: int, state_hash: bytes) -> None:
        pairs[log_index] = state_hash
        if len(pairs) > self._pairs_max:
            pairs.popitem(last=False)


def _compare(log_index: int, own: bytes, leaders: bytes) -> None:
    if own != leaders:
        raise EngineStopped(
            ExitCode.HASH_DIVERGED,
            f"this replica's state differs from its leader's at log index {log_index} ({own.hex()[:16]} here, "
            f"{leaders.hex()[:16]} there): stop the leader too, run `verify` on both folders, and replace "
            "the replica whose folder fails",
        )
