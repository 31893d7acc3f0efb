"""Splits the entries of a view run into the slices that cold storage holds.

A *slice* has the entries, sums and times of consecutive accounts, in the same arrays as a whole run. A query of one
account therefore fetches one slice per run. The run's lists of accounts stay on the replica, so a run in which the
account has no entry costs no fetch. The search index stays too, because a search by reference looks into every run.
"""

from collections.abc import Iterator
from typing import Final

import msgspec
import numpy as np
import zstandard
from blake3 import blake3

from engine.storage.cold.chunks import format_name_suffix
from engine.storage.cold.records import Boundary, Chunk
from engine.storage.views.index.run import BOOKED_ORDER, JOURNAL_ORDER, VALUE_ORDER, RunSection, RunSections

SLICE_ENTRIES: Final = 1 << 15
"""Approximate number of entries in a slice. An account's entries are never divided."""
COMPRESSION_LEVEL: Final = 1
LOCAL_SECTIONS: Final = frozenset(
    section
    for section in RunSection
    if section.name.startswith(("ACCOUNTS", "VALUE_ACCOUNTS", "BOOKED_RANGE", "MENTION"))
)
"""The arrays of a run that stay on the replica."""
SECTION_DTYPES: Final = {
    section: np.uint64 if section.name.endswith(("SUMS", "TIMES", "MENTIONS")) else np.uint32 for section in RunSection
}
EMPTY_SLICE: Final[RunSections] = {
    section: np.empty(0, dtype) for section, dtype in SECTION_DTYPES.items() if section not in LOCAL_SECTIONS
} | dict.fromkeys((RunSection.ACCOUNTS, RunSection.VALUE_ACCOUNTS), np.empty(0, np.uint32))
_SUM_WORDS: Final = 4
_LISTS: Final = [
    (RunSection(accounts + order), RunSection(accounts + order + 1), widths)
    for order, times in (
        (JOURNAL_ORDER, {}),
        (VALUE_ORDER, {RunSection.VALUE_TIMES: 1}),
        (BOOKED_ORDER, {RunSection.BOOKED_TIMES: 1}),
    )
    for accounts, widths in (
        (RunSection.ACCOUNTS, {RunSection(RunSection.ENTRIES + order): 1} | times),
        (RunSection.SUM_ACCOUNTS, {RunSection(RunSection.SUMS + order): _SUM_WORDS}),
    )
]
"""Each array of accounts, the array of their first items, and the arrays of those items with their words per item."""


class ColdRun(msgspec.Struct, frozen=True, array_like=True):
    """Locates the slices of one run. A replica stores it in place of the arrays that have moved."""

    first_accounts: tuple[int, ...]
    """The ascending row in the account table of each slice's first account."""
    chunks: tuple[Chunk, ...]
    """The slices, which form one object. Their boundaries are those of the run."""


def pack_run(sections: RunSections, first_position: int, end_position: int, folder: str) -> tuple[ColdRun, bytes]:
    """Return the description and the bytes of a run's object, whose name starts with `folder`."""
    slice_numbers = sections[RunSection.STARTS][:-1] // SLICE_ENTRIES
    first_accounts = tuple(sections[RunSection.ACCOUNTS][np.unique(slice_numbers, return_index=True)[1]].tolist())
    frames = [zstandard.compress(content, COMPRESSION_LEVEL) for content in encode_slices(sections, first_accounts)]
    data, chunks, offset = b"".join(frames), list[Chunk](), 0
    name = f"{folder}/{first_position:016d}{format_name_suffix(data)}"
    for frame in frames:
        digest = blake3(frame).digest()
        chunks.append(Chunk(name, offset, len(frame), digest, Boundary(first_position), Boundary(end_position), 0))
        offset += len(frame)
    return ColdRun(first_accounts, tuple(chunks)), data


def encode_slices(sections: RunSections, first_accounts: tuple[int, ...]) -> Iterator[bytes]:
    """Yield the uncompressed slices that begin at `first_accounts`, each as a msgpack map of its nonempty arrays."""
    for bounds in zip(first_accounts, (*first_accounts[1:], 1 << 32), strict=False):
        arrays: dict[int, bytes] = {}
        for accounts_section, starts_section, widths in _LISTS:
            first, end = sections[accounts_section].searchsorted(bounds).tolist()
            if first < end:
                starts = sections[starts_section][first : end + 1]
                arrays[accounts_section] = sections[accounts_section][first:end].tobytes()
                arrays[starts_section] = (starts - starts[0]).tobytes()
                for section, width in widths.items():
                    arrays[section] = sections[section][width * int(starts[0]) : width * int(starts[-1])].tobytes()
        yield msgspec.msgpack.encode(arrays)


def unpack_slice(frame: bytes) -> RunSections:
    """Return the read-only arrays of a compressed slice whose digest the caller has verified."""
    arrays = msgspec.msgpack.decode(zstandard.decompress(frame), type=dict[RunSection, bytes])
    return EMPTY_SLICE | {section: np.frombuffer(data, SECTION_DTYPES[section]) for section, data in arrays.items()}
