"""Rebuilds a store from archived blocks. The blocks are copied unchanged, and all other data is derived from them."""

import shutil
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final, NamedTuple

from engine.core.books import merge_books, plan_books_changes
from engine.core.business_days import CloseDay, SetCalendar
from engine.core.formats.log_record import Caller, RecordKind, encode_log_record
from engine.core.settings import Settings
from engine.core.settings_change import (
    AdvanceChainRouting,
    AnnounceLedger,
    BecomeCluster,
    OpenLedger,
    RequireUniqueIds,
    SettingsChange,
    encode_change,
    find_earliest_time_ns,
    plan_role_changes,
)
from engine.exit_codes import EngineStopped, ExitCode
from engine.progress import Advance
from engine.storage.apply.state_machine import StateMachine
from engine.storage.archive.imported_batches import split_at_imported_batches
from engine.storage.archive.keys import copy_keys
from engine.storage.archive.manifest import ArchivedGroup
from engine.storage.archive.paths import ArchivePath
from engine.storage.archive.reader import read_spans, read_spans_after, stop_at_index
from engine.storage.archive.tail import TailRecord
from engine.storage.cold.cold_storage import ColdStorageFailed
from engine.storage.environment import DATA_FILE, translate_storage_errors
from engine.storage.erasure.text_use_spool import TextUseSpool
from engine.storage.files import sync_folder
from engine.storage.folder import STORE_FOLDER, DataFolder, open_existing
from engine.storage.journal.block_span import BlockSpan, scan_blocks
from engine.storage.journal.journal import JournalHead, StoreOrigin
from engine.storage.recovery import DEFAULT_LIMITS, StoreLimits, open_state_machine
from engine.storage.store import Store

TRANSACTION_BYTES: Final = 64 << 20
"""Bytes of journal blocks that a restore writes to the store in one LMDB transaction."""
IMPORTED_TRANSACTION_BYTES_MIN: Final = 4 << 20
IMPORTED_TRANSACTIONS: Final = 128
"""An imported batch has sorted texts, so small transactions write no page twice, and fit the processor's cache better.

Their number is limited, because each searches the uses of the whole batch.
"""
REBUILD_PORTION_BYTES: Final = 2 << 30
"""A rebuild writes a checkpoint after this many bytes of blocks, which bounds the memory that recovery needs."""


def _open_machine(folder: DataFolder, group: int, limits: StoreLimits, advance: Advance | None = None) -> StateMachine:
    machine, _ = open_state_machine(folder, group, limits, advance=advance)
    return machine


def _open_store(folder: DataFolder, limits: StoreLimits) -> Store:
    return Store(folder.store, map_bytes_max=limits.map_bytes_max, cold_storage=limits.cold_storage)


def rebuild_store(
    folder: DataFolder,
    group: int,
    spans: Iterator[BlockSpan],
    limits: StoreLimits = DEFAULT_LIMITS,
    lineage: tuple[int, ...] = (),
    advance: Advance = lambda _: None,
) -> Settings:
    """Build the store in a new data folder from a group's verified journal blocks, and return its final settings.

    If resharding added the group, `lineage` lists the groups from which it descends (`ArchivedGroup.path`).
    `advance` receives numbers of restored rows. Raises `EngineStopped`.
    """
    if lineage:
        with Store(folder.store, map_bytes_max=limits.map_bytes_max) as store:
            store.set_origin(StoreOrigin(lineage, is_live_copy=False))
    work = 0

    def count_work(rows: int) -> None:  # A row is half restored when it is written, and fully when it is replayed.
        nonlocal work
        advance((work + rows) // 2 - work // 2)
        work += rows

    transactions = _plan_transactions(spans, folder.store, count_work)
    while _write_portion(folder, transactions, limits):
        _open_machine(folder, group, limits, count_work).close()
    machine = _open_machine(folder, group, limits, count_work)
    settings = machine.ledger_state.settings
    machine.close()
    return _require_settings(settings, group)


class _Transaction(NamedTuple):
    """The blocks that a rebuild writes together."""

    spans: list[BlockSpan]
    size_bytes: int
    imported_uses: TextUseSpool | None


def _plan_transactions(spans: Iterator[BlockSpan], store_folder: Path, advance: Advance) -> Iterator[_Transaction]:
    """Divide blocks into transactions. Each is valid until the next is requested."""
    with translate_storage_errors(store_folder):
        for part_spans, imported_uses, part_bytes in split_at_imported_batches(spans, store_folder):
            batch, batch_bytes, bytes_max = list[BlockSpan](), 0, TRANSACTION_BYTES
            if imported_uses is not None:
                bytes_max = min(bytes_max, max(IMPORTED_TRANSACTION_BYTES_MIN, part_bytes // IMPORTED_TRANSACTIONS))
            for span in part_spans:
                batch.append(span)
                batch_bytes += len(span.data)
                advance(span.end_position - span.first_position)
                if batch_bytes >= bytes_max:
                    yield _Transaction(batch, batch_bytes, imported_uses)
                    batch_bytes = 0
                    batch.clear()
            yield _Transaction(batch, batch_bytes, imported_uses)


def _write_portion(folder: DataFolder, transactions: Iterator[_Transaction], limits: StoreLimits) -> bool:
    """Write up to `REBUILD_PORTION_BYTES` of blocks to the store, and return whether more may follow."""
    with _open_store(folder, limits) as store:
        written_bytes = 0
        for transaction in transactions:
            store.texts.imported_uses = transaction.imported_uses
            store.append_spans(transaction.spans)
            if (written_bytes := written_bytes + transaction.size_bytes) >= REBUILD_PORTION_BYTES:
                return True
        return False


class StoreProgress(NamedTuple):
    """How far a restored store has come: the end of its journal, the time of its last block, and its settings."""

    head: JournalHead
    time_ns: int
    """The timestamp of the store's last block, or 0 if it has none."""
    settings: Settings


def read_store_progress(folder: DataFolder, group: int, limits: StoreLimits = DEFAULT_LIMITS) -> StoreProgress:
    """Open a store and return the end of its journal, its last block's time and its settings.

    Raises `EngineStopped`.
    """
    machine = _open_machine(folder, group, limits)
    head, last_header, settings = machine.head, machine.store.journal.last_header(), machine.ledger_state.settings
    time_ns = 0 if last_header is None else last_header.timestamp_ns
    machine.close()
    return StoreProgress(head, time_ns, _require_settings(settings, group))


def advance_store(
    folder: DataFolder,
    archive: ArchivePath,
    group: ArchivedGroup,
    tail: Sequence[TailRecord],
    end_index: int,
    limits: StoreLimits,
    advance: Advance = lambda _: None,
) -> Settings:
    """Bring a new or partly built store to the log index `end_index` of an archive, and return its settings.

    A store that is past that index is built again from the first block. Raises `EngineStopped`.
    """
    copy_keys(archive, folder.store)
    with _open_store(folder, limits) as store:
        last_header = store.journal.last_header()
    if last_header is None:
        spans, lineage = read_spans(archive, group), group.path
    elif last_header.log_index <= end_index:
        spans, lineage = read_spans_after(archive, group, last_header), ()
    else:
        with _open_scratch_folder(folder.path / "rebuilding") as new_folder:
            settings = advance_store(new_folder, archive, group, tail, end_index, limits, advance)
        shutil.rmtree(folder.views, ignore_errors=True)
        sync_folder(folder.path)
        (new_folder.store / DATA_FILE).replace(folder.store / DATA_FILE)
        sync_folder(folder.store)
        shutil.rmtree(new_folder.path)
        return settings
    settings = rebuild_store(folder, group.group, stop_at_index(spans, end_index), limits, lineage, advance)
    records = [record for record in tail if record.log_index <= end_index]
    return apply_tail(folder, group, records, limits) if records else settings


def _open_scratch_folder(path: Path) -> DataFolder:
    shutil.rmtree(path, ignore_errors=True)  # left by an interrupted run
    path.mkdir()
    return open_existing(path)


def preview_tail(
    scratch: Path,
    start: Path | None,
    archive: ArchivePath,
    group: ArchivedGroup,
    tail: Sequence[TailRecord],
    limits: StoreLimits,
) -> list[BlockSpan]:
    """Return the journal blocks that a tail produces, by applying it to a temporary store in the folder `scratch`.

    `start` may name a stopped data folder of the group, whose store is copied to save replaying the whole archive.
    Raises `EngineStopped` or `OSError`.
    """
    with _open_scratch_folder(scratch) as folder:
        if start is not None:
            folder.store.mkdir()
            shutil.copyfile(start / STORE_FOLDER / DATA_FILE, folder.store / DATA_FILE)
        advance_store(folder, archive, group, (), group.log_index, limits)
        apply_tail(folder, group, tail, limits)
        with (
            _open_store(folder, limits) as store,
            closing(store.journal.spans_after(group.position, group.log_index)) as spans,
        ):
            blocks = [scan_blocks(bytes(span.data)) for span in spans]
    shutil.rmtree(scratch)
    return blocks


def apply_tail(
    folder: DataFolder,
    archived_group: ArchivedGroup,
    records: Sequence[TailRecord],
    limits: StoreLimits = DEFAULT_LIMITS,
) -> Settings:
    """Apply the log records that a backup rescued from a group without a majority, and return the resulting settings.

    The records are applied as the surviving replica would have applied them. Nothing is applied unless the whole
    archived journal was restored. Raises `EngineStopped`.
    """
    machine = _open_machine(folder, archived_group.group, limits)
    # An interrupted promotion may have saved some of the records, which `apply` then skips.
    is_journal_complete = machine.head.hash.hex() == archived_group.hash or any(
        (record.log_index, record.term) == (machine.head.log_index, machine.head.term) for record in records
    )
    try:
        for tail_record in records if is_journal_complete else ():
            machine.apply(*tail_record)
    except ColdStorageFailed as error:
        machine.abandon()
        raise EngineStopped(
            ExitCode.UNREACHABLE,
            "a log record cannot be applied without old transfers from cold storage, and fetching them failed: "
            f"{error}; the data is not rebuilt, so repeat the command after cold storage is readable again",
        ) from error
    settings = machine.ledger_state.settings
    machine.close()
    return _require_settings(settings, archived_group.group)


def append_settings_changes(
    folder: DataFolder,
    group: int,
    changes: Sequence[SettingsChange],
    caller: Caller,
    limits: StoreLimits = DEFAULT_LIMITS,
) -> tuple[JournalHead, Settings]:
    """Append settings changes to a restored store, and return the new end of its journal and its settings.

    The records continue the group's own time, because this machine's clock may be wrong, and a forward jump would
    expire reservations. They advance that time only past the end of a closed or locked day, which another group has
    reached. The group takes the current time after its start. Raises `EngineStopped`.
    """
    machine = _open_machine(folder, group, limits)
    for change in changes:
        time_ns = max(machine.ledger_state.last_timestamp_ns + 1, find_earliest_time_ns(change))
        record = encode_log_record(
            RecordKind.CHANGE, b"", timestamp_ns=time_ns, callers=[caller], extra=encode_change(change)
        )
        machine.apply(machine.applied_index + 1, machine.head.term, record)
    head, settings = machine.head, machine.ledger_state.settings
    machine.close()
    return head, _require_settings(settings, group)


def _require_settings(settings: Settings | None, group: int) -> Settings:
    """Return `settings`, or raise `EngineStopped` if the restored group has none."""
    if settings is None:
        raise EngineStopped(
            ExitCode.DATA_DAMAGED, f"the archive has no settings of group {group}: use another copy of the archive"
        )
    return settings


def plan_settings_changes(
    cluster_id: str, group_settings: Settings, all_settings: Sequence[Settings]
) -> list[SettingsChange]:
    """Return the settings changes that give a restored group a new cluster id and the other groups' latest settings.

    The restored time may fall in the middle of a settings change that only some groups had applied.
    """
    changes: list[SettingsChange] = []
    ledgers = {ledger.ledger: ledger for settings in all_settings for ledger in settings.ledgers}
    unopened_ledgers = set[int]().union(*map(_list_open_ledgers, all_settings)) - _list_open_ledgers(group_settings)
    known_ledgers = {ledger.ledger for ledger in group_settings.ledgers}
    for ledger_number, ledger in sorted(ledgers.items()):
        if ledger_number not in known_ledgers:
            changes.append(AnnounceLedger(ledger_number, ledger.code, ledger.scale))
        if ledger_number in unopened_ledgers:
            changes.append(OpenLedger(ledger_number))
    newest_roles = max((settings.roles for settings in all_settings), key=lambda roles: roles.version)
    changes += plan_role_changes(group_settings.roles, newest_roles)
    calendar = max((candidate.days.calendar for candidate in all_settings), key=lambda candidate: candidate.version)
    if calendar.version > group_settings.days.calendar.version:
        changes.append(SetCalendar(calendar))
    closed_days = max((settings.days.closed for settings in all_settings), key=len)
    changes += map(CloseDay, closed_days[len(group_settings.days.closed) :])
    changes += plan_books_changes(group_settings.books, merge_books(settings.books for settings in all_settings))
    if any(settings.unique_ids for settings in all_settings) and not group_settings.unique_ids:
        changes.append(RequireUniqueIds())
    if (stage := max(settings.chain_routing for settings in all_settings)) > group_settings.chain_routing:
        changes.append(AdvanceChainRouting(stage))
    return [*changes, BecomeCluster(cluster_id)]


def _list_open_ledgers(settings: Settings) -> set[int]:
    return {ledger.ledger for ledger in settings.ledgers if ledger.ledger not in settings.announced}
