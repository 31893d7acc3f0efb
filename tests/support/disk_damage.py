"""Damages the files of a running node."""

from pathlib import Path

BATCH = 1000
MARKED = (0xFEED_0000_BEEF).to_bytes(16, "big")
BATCHES = 10


def flip(path: Path) -> None:
    """Change one byte where a transfer with the marked reference stands."""
    at = path.read_bytes().index(MARKED)
    with path.open("r+b") as file:
        file.seek(at)
        file.write(bytes([MARKED[0] ^ 1]))
