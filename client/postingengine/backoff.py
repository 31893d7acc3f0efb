"""The exponential backoff of the Python client, and of the commands and applications that use the client."""

from dataclasses import dataclass
from typing import Final

_DOUBLINGS_MAX: Final = 64
"""Keeps the power of two finite after any number of failures."""


@dataclass(slots=True)
class Backoff:
    """A pause that starts at `first_s` and doubles after each failure, up to `pause_s_max`. The caller adds jitter."""

    first_s: float
    pause_s_max: float
    failures: int = 0
    """The consecutive failures so far."""

    def next_pause_s(self) -> float:
        """Count a failure, and return the seconds to wait before the next attempt."""
        doublings, self.failures = min(self.failures, _DOUBLINGS_MAX), self.failures + 1
        return min(self.first_s * 2.0**doublings, self.pause_s_max)

    def reset(self) -> None:
        """Start again with `first_s`, because an attempt has succeeded."""
        self.failures = 0
