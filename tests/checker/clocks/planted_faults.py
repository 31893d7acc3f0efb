"""Ways to break the time that the groups share, each of which seeds alone must find."""

from collections.abc import Mapping
from typing import Final

from engine.service.clocks.shared_time import SharedTime

_SHARED_TIME: Final = "engine.service.clocks.shared_time.SharedTime"


def _follow_wall_clock(shared: SharedTime, wall_ns: int, *_: object) -> None:
    if abs(wall_ns - shared.build_reading(0).plan.read(shared._steady_ns())[0]) > 10**7:
        shared.set_time(wall_ns)


PLANTED_FAULTS: Final[Mapping[str, Mapping[str, object]]] = {
    "groups-keep-their-own-time": {"engine.service.clock_exchange.ClockExchange.connect": lambda *_: None},
    "wall-clock-steps-come-without-notice": {f"{_SHARED_TIME}.steer": _follow_wall_clock},
}
"""The replacements that revert each fix, by the dotted name of their target."""
APART_FAULTS: Final[Mapping[str, Mapping[str, object]]] = {
    "participant-keeps-an-early-deadline": {
        "engine.service.cross_group.recovery.deadlines.DeadlineSuspender.record_open": lambda *_: None
    },
}
"""The same for the faults that only the `apart-` modes find."""
