"""Removes the secrets of a relay's address from the process list."""

import sys

from setproctitle import setproctitle

from engine.redaction import redact_address


def hide_from_process_list(address: str) -> None:
    """Redact a command-line argument in the process title, which every user of the machine can read."""
    redacted_address = redact_address(address)
    if redacted_address != address and address in sys.argv:
        setproctitle(" ".join(redacted_address if argument == address else argument for argument in sys.argv))
