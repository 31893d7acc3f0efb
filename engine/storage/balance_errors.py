"""Keeps the record of a replica's balance errors (invariant I1) in its data folder, until an operator deletes it.

The replica repairs its accounts by itself. The record still needs an operator, because the cause may be faulty memory,
and because a payment may have been decided on the wrong balance.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from engine.exit_codes import BalancesDamaged, EngineStopped, ExitCode
from engine.storage.files import write_durably

LOG: Final = logging.getLogger(__name__)

BALANCE_ERRORS_FILE: Final = "balance-errors.txt"
"""The file has one line per error, oldest first."""
ERRORS_MAX: Final = 3
"""The number of recorded errors at which a replica stays down, because its rebuilds evidently do not help."""


def read_balance_errors(folder: Path) -> list[str]:
    """Return the recorded errors of a data folder, oldest first. Raises `OSError` if the file cannot be read."""
    try:
        return (folder / BALANCE_ERRORS_FILE).read_text(errors="replace").splitlines()
    except FileNotFoundError:
        return []


def record_balance_error(folder: Path, error: BalancesDamaged) -> int:
    """Record an error durably, and return the number of recorded errors. A failure is only logged, and returns 0."""
    try:
        lines = [*read_balance_errors(folder), f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}: {error.problem}"][-ERRORS_MAX:]
        write_durably(folder / BALANCE_ERRORS_FILE, "".join(f"{line}\n" for line in lines).encode())
    except (OSError, EngineStopped) as write_error:
        LOG.warning("the balance error could not be recorded in %s, so no alert reports it: %s", folder, write_error)
        return 0
    return len(lines)


@contextmanager
def record_balance_errors(folder: Path) -> Iterator[None]:
    """Record a `BalancesDamaged` that ends a running replica. If it keeps recurring, raise DATA_DAMAGED instead."""
    try:
        yield
    except BalancesDamaged as error:
        if record_balance_error(folder, error) < ERRORS_MAX:
            raise
        raise EngineStopped(
            ExitCode.DATA_DAMAGED,
            f"this replica's accounts have gone out of balance {ERRORS_MAX} times ({error.problem}): test this "
            f"machine's memory, report the error with {folder / BALANCE_ERRORS_FILE}, and then delete that file and "
            "start the replica",
        ) from error
