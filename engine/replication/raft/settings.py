"""The timeouts and size limits of Raft replication."""

from typing import Final, NamedTuple

from engine.replication.transport.frames import SNAPSHOT_PIECE_BYTES

TICK_S: Final = 0.04
"""Interval at which Raft's timers are checked. Messages, proposals and election timeouts do not wait for a tick."""
QUIET_TICK_S: Final = 0.06
"""The interval of ticks in a quiet log. Two heartbeats still fit into the shortest election timeout."""
QUIET_AFTER_TICKS: Final = 25
"""A log is *quiet* after this many ticks without a record, a read, a leadership transfer or a health problem."""
TIMER_RESOLUTION_S: Final = 0.001
"""The event loop rounds the delay of a timer to a multiple of this time."""


class RaftSettings(NamedTuple):
    """Raft timeouts and limits.

    cluster.yml sets the election timeout, the leader priority and the retained bytes. Only tests override the others.
    """

    election_s_min: float = 0.15
    election_s_max: float = 0.3
    """Upper bound of the random election timeout, after which a follower without a leader starts a pre-vote."""
    heartbeat_s: float = 0.03
    """Shortest time between heartbeats. It is below `TICK_S`, so that a leader sends them on every tick."""
    leader_fallback_s: float = 0.6
    """A leader steps down if no quorum has responded for this long."""
    transfer_s_max: float = 0.6
    """Longest time for which a leadership transfer may pause proposals."""
    own_disk_lag_s_max: float = 0.4
    """A leader transfers leadership if a single sync of its own lags behind the quorum's for this many seconds.

    The leader cannot apply a record until that record is on its own disk.
    """
    window_bytes_max: int = 8 << 20
    """Maximum bytes sent to one follower and not yet acknowledged."""
    proposals_max: int = 8192
    """Maximum number of proposed log records that are not yet committed. A waiting read barrier counts as one."""
    proposal_bytes_max: int = 64 << 20
    cached_bytes_max: int = 16 << 20
    """Bytes of durable records cached in memory, so that slightly lagging followers are served without disk reads."""
    retained_bytes_min: int = 64 << 20
    """Minimum bytes of log kept for followers that reconnect, even after the ledger store has synced those records."""
    retained_bytes_max: int = 1 << 30
    """No records are retained for a follower that is missing more bytes than this. It then needs a snapshot."""
    snapshot_piece_bytes: int = SNAPSHOT_PIECE_BYTES
    """Bytes of a snapshot sent in one message."""
    snapshot_window_bytes: int = 2 << 20
    """Maximum unacknowledged snapshot bytes per follower."""
    snapshot_retry_s: float = 0.5
    """A snapshot piece is resent if the transfer makes no progress for this long."""
    hashes_max: int = 4096
    """Number of (log index, state hash) pairs kept for comparison with the leader's."""
    leader_priority: int = 0
    """This replica's priority. A leader transfers leadership to a healthy voter with a higher priority."""

    def with_election_timeout(self, timeout_s: float) -> RaftSettings:
        """Return these settings with a new shortest election timeout, and the dependent timeouts scaled with it."""
        scale = timeout_s / self.election_s_min
        return self._replace(
            election_s_min=timeout_s,
            election_s_max=scale * self.election_s_max,
            leader_fallback_s=scale * self.leader_fallback_s,
            transfer_s_max=scale * self.transfer_s_max,
        )
