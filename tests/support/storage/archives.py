"""Builds backup archives from in-process stores, without running a cluster."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from engine.storage.apply.state_machine import StateMachine
from engine.storage.archive.manifest import ArchivedGroup, ArchiveManifest
from engine.storage.archive.paths import ArchivePath
from engine.storage.archive.reader import read_spans
from engine.storage.archive.writer import ArchiveWriter, open_archive
from engine.storage.journal.block import BlockHeader
from engine.storage.journal.pages import JournalCopyCursor, open_page

CLUSTER: Final = "0" * 32
PAGE_BYTES: Final = 3000
"""Journal page size, small enough that pages end in the middle of a block."""
PART_BYTES: Final = 20_000


def page_of(machine: StateMachine, place: JournalCopyCursor, bytes_max: int) -> bytes:
    """Return the journal page that a replica would send for this cursor."""
    with open_page(machine.store.journal, place, bytes_max) as page:
        return b"".join(page.blocks)


def add_all(archive: ArchiveWriter, machines: Mapping[int, StateMachine]) -> ArchiveManifest:
    """Copy the new part of each group's journal into the archive, and commit the archive."""
    for group, machine in machines.items():
        machine.save()
        writer = archive.group_writer(group)
        while data := page_of(machine, writer.cursor, PAGE_BYTES):
            writer.add(data)
        archive.add_keys(machine.store.keys.ring)
    return archive.commit()


def back_up(folder: Path, machines: Mapping[int, StateMachine]) -> ArchiveManifest:
    """Back up the groups' journals to the archive in `folder`, creating the archive if necessary."""
    with open_archive(folder, CLUSTER, PART_BYTES) as archive:
        return add_all(archive, machines)


def read_blocks(
    archive: ArchivePath, group: ArchivedGroup, until_ns: int | None = None
) -> Iterator[tuple[BlockHeader, bytes]]:
    """Yield the blocks of `read_spans` one by one."""
    spans = read_spans(archive, group, until_ns)
    return ((span.header(index), bytes(span.encoded(index))) for span in spans for index in range(len(span)))
