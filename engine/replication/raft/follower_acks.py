"""The follower's side of replication: acknowledgements, staleness tracking and state hash comparison.

An acknowledgement covers only durable records and carries its Raft term. PySyncObj's own acknowledgements do neither
(flaws 5 and 4 in `engine.replication.raft`).
"""

from collections import OrderedDict
from collections.abc import Callable
from math import inf

from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.transport.messages import Ack


class AckTracker:
    """Decides when a follower acknowledges log records to the leader.

    Acknowledgements are cumulative, so at most one is sent per pass of the Raft event loop.
    """

    def __init__(self, learner: Callable[[], bool]) -> None:
        """Start with nothing acknowledged. `learner()` returns whether this replica is a non-voting learner.

        A learner's acknowledgements count towards no quorum.
        """
        self._learner = learner
        self._leader, self._term, self._matched_index = "", 0, 0
        """This log is identical, up to the matched index, to the log of that leader in that term."""
        self._acknowledged_index = 0
        self.is_response_due = False

    def record_match(self, leader: str, term: int, log_index: int) -> None:
        """Record that this log matches the leader's up to `log_index`.

        New records are acknowledged only after they are durable. An earlier response would report no progress and cost
        the leader a pass of its Raft event loop. A heartbeat gets an immediate response, even if the disk is slow.
        """
        if leader != self._leader or term != self._term:
            self._leader, self._term, self._matched_index = leader, term, log_index
            self._acknowledged_index, self.is_response_due = 0, True
        elif log_index > self._matched_index:
            self._matched_index = log_index
        else:
            self.is_response_due = True

    def has_acknowledged(self, leader: str, term: int, log_index: int) -> bool:
        """Return whether the records up to `log_index` were acknowledged to `leader` in `term`."""
        return log_index == self._acknowledged_index and term == self._term and leader == self._leader

    def repeat_ack(self, leader: str, term: int) -> bool:
        """Make a response due, and return True, if this log has accepted an append from `leader` in `term`."""
        is_followed = leader == self._leader and term == self._term
        self.is_response_due |= is_followed
        return is_followed

    def take_due_ack(self, term: int, durable_index: int) -> tuple[str, Ack] | None:
        """Return the leader's id and the acknowledgement to send to it, or None if none is due.

        An acknowledgement is due if a response is owed, or if more of the leader's records have become durable here.
        """
        log_index = min(self._matched_index, durable_index)
        if self._term != term or not (self.is_response_due or log_index > self._acknowledged_index):
            return None
        self.is_response_due, self._acknowledged_index = False, log_index
        return self._leader, Ack(term, log_index + 1, reset=False, success=True, learner=self._learner())


# Staleness, which a stale read reports to its caller.


class StalenessTracker:
    """Tracks how many seconds ago this replica was last up to date with the leader's committed records."""

    def __init__(self, now: Callable[[], float]) -> None:
        """Start with unknown staleness. `now` returns monotonic time in seconds."""
        self._now = now
        self._fresh_at_s = -inf
        self._target: tuple[int, float] | None = None

    def would_record(self, at_s: float) -> bool:
        """Return whether `record_commit` would keep a leader's commit index that was observed at time `at_s`.

        Only one commit index is tracked at a time, until this replica has applied it.
        """
        return self._target is None and at_s > self._fresh_at_s

    def record_commit(self, commit_index: int, at_s: float) -> None:
        """Note that the group's commit index was at most `commit_index` at time `at_s`.

        After this replica has applied that index, its staleness is measured from `at_s`.
        """
        if self.would_record(at_s):
            self._target = commit_index, at_s

    def record_applied(self, log_index: int) -> None:
        """Record that all records up to `log_index` have been delivered to the service."""
        if self._target is not None and log_index >= self._target[0]:
            self._fresh_at_s, self._target = self._target[1], None

    def age_s(self) -> float | None:
        """Return the seconds since this replica was last up to date, or None if it has never caught up with a
        leader.
        """
        return None if self._fresh_at_s == -inf else self._now() - self._fresh_at_s


# Compares this replica's running state hash with the leader's hash at the same log index (invariant I12).


class StateHashes:
    """Detects divergence by comparing this replica's recent state hashes with the leader's.

    A hash from the leader is kept until this replica has applied the same log index.
    """

    def __init__(self, pairs_max: int) -> None:
        """Keep at most `pairs_max` local and `pairs_max` leader (log index, state hash) pairs, dropping the oldest."""
        self._pairs_max = pairs_max
        self._local_hashes: OrderedDict[int, bytes] = OrderedDict()
        self._leader_hashes: OrderedDict[int, bytes] = OrderedDict()

    def newest(self) -> tuple[int, bytes]:
        """Return this replica's newest (log index, state hash), or (0, b"") if there is none.

        A leader sends this pair in its heartbeats.
        """
        return next(reversed(self._local_hashes.items())) if self._local_hashes else (0, b"")

    def record_local(self, log_index: int, state_hash: bytes) -> None:
        """Record this replica's state hash at `log_index`.

        Raises `EngineStopped(HASH_DIVERGED)` if the leader's hash at that index differs.
        """
        self._keep(self._local_hashes, log_index, state_hash)
        leader_hash = self._leader_hashes.pop(log_index, None)
        if leader_hash is not None:
            _require_equal_hashes(log_index, state_hash, leader_hash)

    def record_from_leader(self, log_index: int, state_hash: bytes) -> None:
        """Record the leader's state hash at `log_index`.

        Raises `EngineStopped(HASH_DIVERGED)` if this replica's hash at that index differs.
        """
        local_hash = self._local_hashes.get(log_index)
        if local_hash is not None:
            _require_equal_hashes(log_index, local_hash, state_hash)
        elif log_index > self.newest()[0]:
            self._keep(self._leader_hashes, log_index, state_hash)

    def forget(self) -> None:
        """Discard all recorded state hashes, because a snapshot has replaced the ledger store."""
        self._local_hashes.clear()
        self._leader_hashes.clear()

    def _keep(self, pairs: OrderedDict[int, bytes], log_index: int, state_hash: bytes) -> None:
        pairs[log_index] = state_hash
        if len(pairs) > self._pairs_max:
            pairs.popitem(last=False)


def _require_equal_hashes(log_index: int, local_hash: bytes, leader_hash: bytes) -> None:
    if local_hash != leader_hash:
        raise EngineStopped(
            ExitCode.HASH_DIVERGED,
            f"this replica's state differs from its leader's at log index {log_index} ({local_hash.hex()[:16]} here, "
            f"{leader_hash.hex()[:16]} there): stop the leader too, run `verify` on both folders, and replace "
            "the replica whose folder fails",
        )
