"""Damages the files of a running node."""

from pathlib import Path

BATCH = 1000
MARKED = (0xFEED_0000_BEEF).to_bytes(16, "big")
BATCHES = 10


def flip(path: Path) -> None:
    """Flip one bit in the first occurrence of the marked transfer reference in a file."""
    at = path.read_bytes().index(MARKED)
    with path.open("r+b") as file:
        file.seek(at)
        file.write(bytes([MARKED[0] ^ 1]))
