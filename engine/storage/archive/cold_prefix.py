"""Lets an archive refer to a group's cold objects instead of holding a copy of their blocks.

The *cold prefix* is the part of a journal that was in cold storage when the archive began. The archive lists its
objects, and holds every later block itself. Cold storage need not be trusted, because the hash chain runs through the
objects and must end at the hash that the manifest records.
"""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

import msgspec
from blake3 import blake3

from engine.config import S3_SCHEME, ColdHistoryConfig, list_cold_history_problems
from engine.core.formats.log_record import read_record_kind
from engine.core.settings import Settings, SlotCutover
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.storage.archive.manifest import COLD_LOCATION_FILE, ArchivedGroup, ColdReference, group_folder
from engine.storage.archive.paths import ArchivePath, store_file
from engine.storage.archive.tail import decode_cutover
from engine.storage.cold.chunks import matches_name, unpack_object
from engine.storage.cold.cold_storage import ColdStorage, ColdStorageFailed
from engine.storage.cold.object_stores import MissingOrForbidden
from engine.storage.cold.records import Boundary
from engine.storage.journal.block_span import BlockSpan
from engine.storage.journal.journal import Journal

PREFIX_FILE: Final = "cold-objects"
PAGE_OBJECTS_MAX: Final = 128
_LOCATION_KEYS: Final = ("location", "endpoint", "region")
_LOCATION_HEADING: Final = b"# The cold storage that this archive refers to. Edit this file if the objects move.\n"


class ColdObject(msgspec.Struct, frozen=True, array_like=True):
    """One object in cold storage."""

    name: str
    size: int
    end: Boundary


class ColdPrefix(msgspec.Struct, frozen=True):
    """Lists a journal's cold objects, with the facts that a backup would otherwise learn from their blocks.

    A replica sends it in pages. Only the last page has the fields after `objects`.
    """

    objects: tuple[ColdObject, ...]
    hash: bytes = b""
    """The hash of the last cold block."""
    first_ns: int = 0
    """The timestamp of the journal's first row."""
    cutovers: tuple[tuple[SlotCutover, int], ...] = ()
    """The resharding cutovers among the cold blocks, each with its block's timestamp."""
    storage: ColdHistoryConfig | None = None
    uses_packs: bool = False
    """Whether the journal allows packs. The block that enabled them may be cold."""


def list_cold_objects(
    journal: Journal, after: Boundary, settings: Settings, storage: ColdHistoryConfig, uses_packs: bool = False
) -> ColdPrefix:
    """Return the page of a replica's cold prefix that follows `after`. This fetches nothing from cold storage.

    The prefix ends with the last object that this replica has dropped, because it has read those back from `storage`.
    A restored cluster, for example, lists objects in its catalog that its cold storage may not have.
    """
    catalog, objects = journal.cold_catalog, dict[str, ColdObject]()
    cold_end = catalog.hot_start
    while after < cold_end:
        chunk = catalog.find_chunk(after.position, after.log_index + 1)
        if chunk.name not in objects and len(objects) == PAGE_OBJECTS_MAX:
            return ColdPrefix(tuple(objects.values()))
        objects[chunk.name], after = ColdObject(chunk.name, chunk.offset + chunk.size, chunk.end), chunk.end
    with closing(journal.blocks_after(*after)) as blocks:  # The record that made `after` cold is one of them.
        last_hash = next(blocks).header.previous_hash
    cold_changes = (journal.block_at(position) for position in (0, *settings.changes) if position < after.position)
    changes = [block for block in cold_changes if block is not None]  # Replicas retain these blocks.
    cutovers = tuple(
        (cutover, block.header.timestamp_ns)
        for block in changes
        if (cutover := decode_cutover(read_record_kind(block.preamble), block.extra)) is not None
    )
    if not storage.location.startswith(S3_SCHEME):
        storage = msgspec.structs.replace(storage, location=str(Path(storage.location).absolute()))
    return ColdPrefix(tuple(objects.values()), last_hash, changes[0].header.timestamp_ns, cutovers, storage, uses_packs)


def write_prefix(archive: ArchivePath, group: int, prefix: ColdPrefix) -> ColdReference:
    """Store a complete prefix durably, and return the manifest's reference to it. Raises `OSError`."""
    if prefix.storage is not None:
        location = {key: value for key in _LOCATION_KEYS if (value := getattr(prefix.storage, key)) is not None}
        store_file(archive / COLD_LOCATION_FILE, _LOCATION_HEADING + msgspec.yaml.encode(location))
    data = msgspec.msgpack.encode(msgspec.structs.replace(prefix, storage=None))
    store_file(group_folder(archive, group) / PREFIX_FILE, data)
    position, log_index = prefix.objects[-1].end
    return ColdReference(blake3(data).hexdigest(), log_index, position, prefix.hash.hex())


def read_prefix(archive: ArchivePath, group: ArchivedGroup) -> ColdPrefix:
    """Return a group's cold prefix, which is empty if the archive holds the whole journal. Raises `EngineStopped`."""
    if group.cold is None:
        return ColdPrefix(())
    path = group_folder(archive, group.group) / PREFIX_FILE
    try:
        data = path.read_bytes()
    except OSError:
        data = b""
    message = f"{path} is missing or damaged: use another copy of the archive"
    require(blake3(data).hexdigest() == group.cold.digest, ExitCode.DATA_DAMAGED, message)
    return msgspec.msgpack.decode(data, type=ColdPrefix)


def read_cold_location(archive: ArchivePath) -> ColdHistoryConfig:
    """Return the cold storage that an archive refers to. Raises `EngineStopped(CONFIG_INVALID)`."""
    path = archive / COLD_LOCATION_FILE
    try:
        config = msgspec.yaml.decode(path.read_bytes(), type=ColdHistoryConfig)
        if problem := next(list_cold_history_problems(config), ""):
            raise ValueError(problem)
    except (OSError, ValueError, msgspec.MsgspecError) as error:
        message = (
            f"{path} cannot be read ({error}): copy the settings of the `cold_history` section in cluster.yml into "
            "that file"
        )
        raise EngineStopped(ExitCode.CONFIG_INVALID, message) from error
    if config.location.startswith(S3_SCHEME) or not isinstance(archive, Path):
        return config
    return msgspec.structs.replace(config, location=str(archive / config.location))


def fetch_cold_spans(
    archive: ArchivePath, group: ArchivedGroup, after_log_index: int = 0
) -> Iterator[tuple[str, BlockSpan]]:
    """Yield the blocks of a group's cold prefix after a log index, with their object's name.

    The caller must verify the hash chain. Raises `EngineStopped`.
    """
    if group.cold is None or group.cold.log_index <= after_log_index:
        return
    storage = ColdStorage(read_cold_location(archive), outlasts_outages=True)
    advice = f"restore the object from a copy, or name the location of the copy in {archive / COLD_LOCATION_FILE}"
    for name, size, end in map(msgspec.structs.astuple, read_prefix(archive, group).objects):
        if end.log_index <= after_log_index:
            continue
        try:
            data = storage.read_object(name, size)
        except ColdStorageFailed as error:
            if not isinstance(error.__cause__, FileNotFoundError):
                message = (
                    f"the archive's older history cannot be read from cold storage: {error}. If that storage has "
                    f"moved, correct its location in {archive / COLD_LOCATION_FILE}"
                )
                raise EngineStopped(ExitCode.UNREACHABLE, message) from error
            if isinstance(error.__cause__, MissingOrForbidden):
                advice = f"check that these credentials may read it; if so, {advice}"
            data = b""
        problem = f"the archive needs the object {name} in {storage.config.location}, which is missing or damaged"
        require(matches_name(name, data), ExitCode.DATA_DAMAGED, f"{problem}: {advice}")
        yield from ((name, later) for span in unpack_object(data) if (later := span.after(after_log_index)))
