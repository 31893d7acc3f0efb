"""Stops a long-running command cleanly after a signal."""

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic
from typing import Final

from engine.exit_codes import ExitCode

SIGNAL_DEBOUNCE_S: Final = 2.0
"""Signals that arrive within this interval count as one request to stop."""


@contextmanager
def stop_on_sigterm() -> Iterator[None]:
    """Make SIGTERM stop a command cleanly, like Ctrl-C. Work in progress is rolled back and redelivered later.

    A signal that is repeated immediately, as `timeout` does, is ignored because it would interrupt the cleanup. Outside
    the main thread, which alone receives signals, this function has no effect.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    first_signal_s: float | None = None

    def stop(number: int, _frame: object) -> None:
        nonlocal first_signal_s
        if first_signal_s is not None and monotonic() - first_signal_s < SIGNAL_DEBOUNCE_S:
            return
        first_signal_s = monotonic()
        raise (
            KeyboardInterrupt if number == signal.SIGINT else SystemExit(ExitCode.OK)
        )  # Error handlers catch neither exception.

    # A custom SIGINT handler is left in place.
    has_default_sigint = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    signals = (signal.SIGTERM, signal.SIGINT) if has_default_sigint else (signal.SIGTERM,)
    previous_handlers = [(signal_number, signal.signal(signal_number, stop)) for signal_number in signals]
    try:
        yield
    finally:
        for signal_number, handler in previous_handlers:
            signal.signal(signal_number, handler)
