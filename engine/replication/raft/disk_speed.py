"""Estimates the speed of this replica's disk, in a way that a shortage of CPU cannot imitate.

Timing each sync would include the waits for a processor and for the interpreter lock. Instead, each Raft tick samples
whether a sync is running, and the sampled time is divided by the number of syncs. Only punctual ticks count, because
they show that the process could have run if the sync had finished.
"""

from typing import Final

from engine.replication.raft.settings import TICK_S
from engine.replication.wal.segmented_log import SegmentedLog

PUNCTUAL_TICK_S_MAX: Final = 1.5 * TICK_S
"""A tick is punctual if it follows the previous tick within this time."""
WINDOW_S: Final = 1.0
SLOW_SYNC_S_MIN: Final = 0.05
"""A disk counts as slow if its average sync takes this long, and as lagging if it ends this long after the quorum's."""
FASTER_DISK_RATIO_MIN: Final = 2
"""One disk counts as faster than another only by this ratio, so that leadership never rotates among equal disks."""


class DiskSampler:
    """Samples how long the log's syncs take, and how long committed records wait for them."""

    def __init__(self, log: SegmentedLog) -> None:
        self._log = log
        self.sync_s = 0.0
        """The average duration of a sync in the last window that had syncs."""
        self.lagging_s = 0.0
        """The total length of the consecutive windows with writes in which the disk lagged behind the quorum."""
        self.stuck_s = 0.0
        """The time for which committed records have been waiting for the current sync."""
        self._sampled_serial = log.durable_serial
        self._begin_window()

    @property
    def is_stalled(self) -> bool:
        """Whether the log's watchdog reports an overdue sync."""
        return self._log.stall_s > 0

    def sample(self, elapsed_s: float, commit_index: int) -> None:
        """Take a sample on a tick that came `elapsed_s` after the previous tick."""
        log, counted_s = self._log, elapsed_s if elapsed_s <= PUNCTUAL_TICK_S_MAX else 0.0
        is_awaited = log.durable_index < commit_index
        is_stuck = is_awaited and log.durable_serial == self._sampled_serial
        # Late ticks count here, so that a busy leader also leaves a hung disk. Each of them gave the sync time to end.
        self.stuck_s = self.stuck_s + min(elapsed_s, TICK_S) if is_stuck else 0.0
        self._sampled_serial = log.durable_serial
        self._window_s += elapsed_s
        self._syncing_s += counted_s if log.is_syncing else 0.0
        self._awaited_s += counted_s if is_awaited else 0.0
        if self._window_s >= WINDOW_S:
            self._end_window()
            self._begin_window()

    def reset_lag(self) -> None:
        """Forget the lag so far, because this replica was just elected."""
        self.lagging_s = self.stuck_s = self._awaited_s = 0.0

    def _begin_window(self) -> None:
        self._window_s = self._syncing_s = self._awaited_s = 0.0
        self._first_serial, self._first_index = self._log.durable_serial, self._log.durable_index

    def _end_window(self) -> None:
        sync_count = self._log.durable_serial - self._first_serial
        if sync_count or self._syncing_s:
            self.sync_s = self._syncing_s / max(sync_count, 1)
        if self._awaited_s >= SLOW_SYNC_S_MIN * max(sync_count, 1):
            self.lagging_s += WINDOW_S
        elif self._log.durable_index != self._first_index:
            self.lagging_s = 0.0
