"""Stops a long-running command cleanly after a signal."""

import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from time import monotonic
from typing import Final

from engine.exit_codes import ExitCode

SIGNAL_DEBOUNCE_S: Final = 2.0
"""Signals that arrive within this interval count as one request to stop."""


@contextmanager
def _handle_signals(numbers: Iterable[int], handler: Callable[..., object]) -> Iterator[None]:
    """Install a handler during the block. Outside the main thread, which alone receives signals, do nothing."""
    is_main_thread = threading.current_thread() is threading.main_thread()
    with ExitStack() as stack:
        for number in numbers if is_main_thread else ():
            stack.callback(signal.signal, number, signal.signal(number, handler))
        yield


def interrupt_on_signals(numbers: Iterable[int]) -> AbstractContextManager[None]:
    """Treat these signals like Ctrl-C. A signal that the process ignores, as under `nohup`, stays ignored."""
    heeded_numbers = [number for number in numbers if signal.getsignal(number) is not signal.SIG_IGN]
    return _handle_signals(heeded_numbers, signal.default_int_handler)


def stop_on_sigterm() -> AbstractContextManager[None]:
    """Make SIGTERM stop a command cleanly, like Ctrl-C. Work in progress is rolled back and redelivered later.

    A signal that is repeated immediately, as `timeout` does, is ignored because it would interrupt the cleanup.
    """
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
    return _handle_signals((signal.SIGTERM, signal.SIGINT) if has_default_sigint else (signal.SIGTERM,), stop)
