"""Lets certificates and tokens expire when a test says so, instead of after a real wait."""

import time

import pytest

from engine.access import callers


class ExpiryClock:
    """Replaces the clock by which servers in this process decide that a caller's credentials have expired."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._offset_s = 0.0
        monkeypatch.setattr(callers, "time", self)

    def time(self) -> float:
        """Return the time in seconds since the epoch, as `time.time` does."""
        return time.time() + self._offset_s

    def advance(self, seconds: float) -> None:
        self._offset_s += seconds
