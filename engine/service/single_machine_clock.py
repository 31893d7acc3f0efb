"""The group clock of a test cluster, whose time a test can advance (`engine.host.clock_offset`)."""

import time

from engine.service.writing.clock import REMOTE_TIME_AHEAD_NS_MAX, GroupClock, since_boot_ns


class SingleMachineClock(GroupClock):
    """A group clock that follows every jump of the wall clock, which all replicas on one machine share."""

    def __init__(self) -> None:
        super().__init__(time.time_ns, steady_ns=since_boot_ns)

    def stamp_ns(self, remote_ns: int = 0, /) -> int:
        """Return the later of the wall clock and `remote_ns`, unless `remote_ns` is too far ahead."""
        now_ns = time.time_ns()
        return remote_ns if now_ns < remote_ns <= now_ns + REMOTE_TIME_AHEAD_NS_MAX else now_ns

    def synchronize(self, last_record_ns: int, *, leads: bool) -> None:
        """Compare no clocks, because peer readings from before a jump would make this clock look wrong."""
