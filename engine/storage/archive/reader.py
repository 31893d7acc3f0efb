"""Reading an archive: each block checked against the one before it, and the last one against the manifest."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.bounds import GROUPS_MAX
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import StepRecord
from engine.core.log_record import RecordKind, kind_of
from engine.core.records import LAST, Kind, Words, kinds_of
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.formatting import time_text
from engine.storage.archive.manifest import ArchivedGroup, Manifest, Part, folder_of
from engine.storage.archive.tail import Logged, Tails, cut_by, read_tail, record_of
from engine.storage.journal.block import (
    HEADER_BYTES,
    BlockDamaged,
    BlockHeader,
    check_block,
    decode_block,
    peek_header,
    peek_length,
)
from engine.storage.journal.journal import Head
from engine.storage.journal.step_rows import brings_time, steps_of_block, times_brought

Blocks: TypeAlias = Iterator[tuple[BlockHeader, bytes]]
_USE_ANOTHER: Final = "use another copy of the archive"


def read_blocks(archive: Path, group: ArchivedGroup, until_ns: int | None = None) -> Blocks:
    """Yield the blocks of a group up to a moment, or all; raises `EngineStopped(DATA_DAMAGED)`, naming the place."""
    before, before_ns = Head(), 0
    for part in group.parts:
        path = folder_of(archive, group.group) / part.name
        try:
            for data in _pieces(path, part, before):
                header = follows(data, before, path)
                if until_ns is not None and header.timestamp_ns > until_ns:
                    return
                before = head_behind(header)
                before_ns = header.timestamp_ns
                yield header, data
        except EngineStopped as damaged:
            raise with_moment(damaged, before_ns) from damaged
    ends_at = Head(group.log_index, group.term, group.position, bytes.fromhex(group.hash))
    require(
        before == ends_at,
        ExitCode.DATA_DAMAGED,
        f"the archived journal of group {group.group} ends at log index {before.log_index}, the manifest says "
        f"{ends_at.log_index}: {_USE_ANOTHER}",
    )


def follows(data: bytes | memoryview, before: Head, place: object) -> BlockHeader:
    """Check that a block is whole, and the next one behind `before`; raises `EngineStopped(DATA_DAMAGED)`."""
    try:
        header = check_block(data, before.hash)
        if header.first_position != before.next_position or header.log_index <= before.log_index:
            raise BlockDamaged("its position or its log index does not follow the one before")
    except BlockDamaged as error:
        raise _damaged(place, before, str(error)) from error
    return header


def head_behind(header: BlockHeader) -> Head:
    """Return where a journal stands that ends with this block."""
    return Head(header.log_index, header.term, header.end_position, header.hash)


def _pieces(path: Path, part: Part, before: Head) -> Iterator[bytes]:
    """Yield the bytes of one block after the other."""
    left = part.bytes
    try:
        with path.open("rb") as file:
            while left:
                data = _next_block(file, left)
                left -= len(data)
                yield data
    except OSError as error:
        raise _damaged(path, before, f"it cannot be read: {error.strerror or error}") from error
    except BlockDamaged as error:
        raise _damaged(path, before, f"{part.bytes - left} bytes are sound, and then {error}") from error


def _next_block(file: IO[bytes], left: int) -> bytes:
    head = file.read(HEADER_BYTES)
    size = peek_header(head).block_bytes
    if size > left:
        raise BlockDamaged(f"a block of {size} bytes where {left} are left")
    data = head + file.read(size - HEADER_BYTES)
    if len(data) < size:
        raise BlockDamaged("the file ends within a block")
    return data


def with_moment(damaged: EngineStopped, before_ns: int) -> EngineStopped:
    """Say which moment can still be restored, for which the damaged block need not be read: that before the last sound
    one."""
    if not before_ns:
        return damaged
    return EngineStopped(damaged.code, f"{damaged}, or `restore --at {time_text(before_ns - 1)}` or earlier")


def _damaged(place: object, before: Head, why: str) -> EngineStopped:
    words = f"{place} is damaged behind log index {before.log_index} ({why})"
    return EngineStopped(ExitCode.DATA_DAMAGED, f"{words}: {_USE_ANOTHER}")


# Reading the archived journal of a group on from where somebody has it, as the archive grows.

PORTION_BYTES: Final = 4 << 20


class ArchivedJournal:
    """One group's. Remembers its place; what it gives is not checked: whoever takes it does."""

    def __init__(self, archive: Path, group: int, log_index: int) -> None:
        """Go on behind the block of a log index."""
        self._folder, self._log_index = folder_of(archive, group), log_index
        self._part = self._offset = 0

    def next_blocks(self, archived: ArchivedGroup, until_ns: int) -> list[bytes]:
        """Return the next blocks up to a moment, some megabytes of them; none behind the last one. Raises
        `EngineStopped`."""
        found: list[bytes] = []
        size = 0
        while size < PORTION_BYTES and self._part < len(archived.parts):
            part = archived.parts[self._part]
            if self._offset >= part.bytes:
                if self._part + 1 == len(archived.parts):
                    break
                self._part, self._offset = self._part + 1, 0
                continue
            if not self._offset and self._has_all_of(archived, self._part):
                self._part += 1
                continue
            data = self._block(part, until_ns)
            if data is None:
                break
            if data:
                found.append(data)
                size += len(data)
        return found

    def _has_all_of(self, archived: ArchivedGroup, number: int) -> bool:
        """Whether all blocks of a file are known, as the next one begins with a known one: there may be many."""
        if number + 1 == len(archived.parts) or not archived.parts[number + 1].bytes:
            return False
        with self._reading(archived.parts[number + 1]) as file:
            return peek_header(file.read(HEADER_BYTES)).log_index <= self._log_index

    def _block(self, part: Part, until_ns: int) -> bytes | None:
        """Return the next block, empty if all that is left of the file is known already; None if it is of a later
        moment."""
        with self._reading(part) as file:
            while self._offset < part.bytes:
                file.seek(self._offset)
                header = peek_header(head := file.read(HEADER_BYTES))
                if header.timestamp_ns > until_ns:
                    return None
                length = peek_length(head)
                self._offset += length
                if header.log_index > self._log_index:
                    self._log_index = header.log_index
                    return head + file.read(length - HEADER_BYTES)
        return b""

    @contextmanager
    def _reading(self, part: Part) -> Iterator[IO[bytes]]:
        path = self._folder / part.name
        try:
            with path.open("rb", buffering=0) as file:
                yield file
        except (OSError, BlockDamaged) as error:
            words = f"{path} cannot be read on behind log index {self._log_index} ({error})"
            raise EngineStopped(ExitCode.DATA_DAMAGED, f"{words}: use another copy of the archive") from error


# Reading an archive again, so that damage is known before it is needed.


def reread(archive: Path, manifest: Manifest) -> Iterator[int]:
    """Check all that counts, block by block; yield the bytes of each. Raises `EngineStopped(DATA_DAMAGED)`."""
    for group in manifest.groups:
        for _, data in read_blocks(archive, group):
            yield len(data)
        read_tail(archive, group)


# How far each group is restored behind the last moment that all of them have, where some lost what they logged last: up
# to the first record that needs what another group has no more.
#
# Who decided a transaction needs what the others had reserved for it, and who was told needs the decision. Behind a
# record that needs what is lost nothing can stay: each judges by all before it. What others decided among themselves
# stays, however long one of them was away.

I64Array = npt.NDArray[np.int64]

NOBODY: Final = -1
"""Has what a record needs: accounts that went to a new group by it stay, as that one had none at the moment, and an
account has no bucket whose home may not know that it is split."""


class _Needs(NamedTuple):
    """What the records of one group need of others, behind the moment."""

    reach_ns: int
    """Until when the group itself is in the archive."""
    logged_ns: I64Array
    """Shape (n,): ascending."""
    sources: I64Array
    """Shape (n,): the other group, or `NOBODY`."""
    needed_ns: I64Array
    """Shape (n,): up to when that must be there."""


def ends_beyond(archive: Path, manifest: Manifest, tails: Tails, moment_ns: int) -> dict[int, int]:
    """Return until when the records of each group are restored. Raises `EngineStopped(DATA_DAMAGED)`."""
    needs = {one.group: _needs_of(archive, one, tails.get(one.group, ()), moment_ns) for one in manifest.groups}
    ends = np.full(GROUPS_MAX + 1, moment_ns)  # also of groups that the archive lacks; the last one is nobody's
    for group, one in needs.items():
        ends[group] = one.reach_ns
    ends[NOBODY] = -1
    is_settled = False
    while not is_settled:
        is_settled = True
        for group, one in needs.items():
            lacking = np.flatnonzero((one.logged_ns <= ends[group]) & (one.needed_ns > ends[one.sources]))
            if len(lacking):
                ends[group], is_settled = one.logged_ns[lacking[0]] - 1, False
    return {group: int(ends[group]) for group in needs}


def _needs_of(archive: Path, group: ArchivedGroup, tail: Iterable[Logged], moment_ns: int) -> _Needs:
    found, reach_ns = [np.empty((0, 3), np.int64)], moment_ns
    for logged_ns, rows, needs in _records(archive, group, tail, moment_ns):
        reach_ns = logged_ns + max(0, rows - 1)  # each row is booked a nanosecond after the one before
        if len(needs):
            found.append(np.column_stack((np.full(len(needs), logged_ns), needs)))
    logged, sources, needed = np.concatenate(found).T
    return _Needs(reach_ns, logged, sources, needed)


def _records(
    archive: Path, group: ArchivedGroup, tail: Iterable[Logged], moment_ns: int
) -> Iterator[tuple[int, int, I64Array]]:
    """Yield of each record behind the moment when it was logged, how many rows it has, and what it needs."""
    for header, data in read_blocks(archive, group):
        if header.timestamp_ns > moment_ns:
            block = decode_block(data)
            steps, kind = steps_of_block(block), kind_of(block.preamble)
            yield header.timestamp_ns, header.rows, _needs(kind, block.extra, block.rows, steps, group.group)
    for logged in tail:
        record, steps = record_of(logged)
        if record.timestamp_ns > moment_ns:
            rows = record.rows
            yield record.timestamp_ns, len(rows), _needs(record.kind, record.extra, rows, steps, group.group)


def _needs(kind: RecordKind, extra: bytes, rows: Words, steps: StepRecord | None, group: int) -> I64Array:
    """Return which groups a record needs up to when, shape (n, 2)."""
    if cut_by(kind, extra) is not None or (kinds_of(rows[:, LAST]) == Kind.BUCKET).any():
        return np.array([[NOBODY, 0]])
    if steps is None:
        return np.empty((0, 2), np.int64)
    return _needs_of_steps(steps, group)


def _needs_of_steps(record: StepRecord, group: int) -> I64Array:
    """Return the latest time that the steps need of each other group."""
    steps, brought = record.steps, times_brought(record)
    if not brought.any():
        return np.empty((0, 2), np.int64)
    times = np.zeros(len(steps), np.uint64)
    times[brings_time(steps)] = brought
    needed = np.zeros(GROUPS_MAX, np.uint64)
    told = steps["step"] != Step.DECIDE
    np.maximum.at(needed, steps["decider"][told], times[told])
    decided = np.repeat(np.where(told, 0, times), steps["rows"])
    for side in record.sides.T:
        np.maximum.at(needed, side, decided)
    needed[group] = 0
    sources = np.flatnonzero(needed)
    return np.column_stack((sources, needed[sources].astype(np.int64)))
