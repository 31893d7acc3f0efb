"""Refuses the calls that an overloaded server could not finish before their deadlines.

A refusal is cheap, and tells its caller that nothing was logged. A timeout wastes the call's work, and leaves its
outcome unknown. Under overload, a call's duration grows in proportion to the number of running calls. The server learns
that proportion from its faster calls, so calls that wait for an unresponsive group cause no refusal of the others.
"""

from typing import Final

from engine.rpc.faults import CallFailed, overloaded

SAMPLED_CALLS_MIN: Final = 128
"""With fewer running calls, a duration says little about the load."""
REFUSING_CALLS_MIN: Final = 2 * SAMPLED_CALLS_MIN
"""Calls are always admitted below this number, so that the estimate keeps getting samples."""
REMAINING_SHARE_MAX: Final = 0.4
"""The share of a call's remaining time that its predicted duration may take."""
_RISE: Final = 1.02
_FALL: Final = 0.94
"""With these steps, the estimate settles where a quarter of the samples are below it."""


class DurationEstimate:
    """Predicts the duration of one method's calls from the number of running calls."""

    def __init__(self) -> None:
        self._s_per_running_call = 0.0

    def record(self, running_count: int, duration_s: float) -> None:
        """Learn from a successful call that started while `running_count` calls were running."""
        sample_s, estimate_s = duration_s / running_count, self._s_per_running_call
        self._s_per_running_call = estimate_s * (_RISE if sample_s > estimate_s else _FALL) or sample_s

    def fits(self, running_count: int, remaining_s: float | None) -> bool:
        """Return whether a call that starts now would finish well before its deadline, if it has one."""
        if running_count < REFUSING_CALLS_MIN or remaining_s is None:
            return True
        return running_count * self._s_per_running_call <= REMAINING_SHARE_MAX * remaining_s


def build_overload_error(running_count: int) -> CallFailed:
    """Return the error of a call that does not fit."""
    problem = f"the server has {running_count} calls in progress, and could not finish this one before its deadline"
    return CallFailed(overloaded(f"{problem}: send fewer concurrent calls, or add a router"))
