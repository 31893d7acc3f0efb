"""Rebuilds a store from archived blocks. The blocks are copied unchanged, and all other data is derived from them."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from engine.core.business_days import CloseDay, SetCalendar
from engine.core.log_record import Caller, RecordKind, encode_log_record
from engine.core.settings import Settings
from engine.core.settings_change import AnnounceLedger, BecomeCluster, Change, OpenLedger, SetRoles, encode_change
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.archive.manifest import ArchivedGroup
from engine.storage.archive.reader import Blocks, head_behind
from engine.storage.archive.tail import Logged
from engine.storage.environment import address_space_bytes_max, writing
from engine.storage.folder import DataFolder
from engine.storage.journal.journal import Begun, Head, write_head
from engine.storage.journal.rows import PackedBlock
from engine.storage.recovery import DEFAULT_LIMITS, StoreLimits, open_state_machine
from engine.storage.state_machine import StateMachine
from engine.storage.store import Store

TRANSACTION_BYTES: Final = 64 << 20
"""Size of the blocks written to the store in one transaction."""
PORTION_BYTES: Final = 2 << 30
"""A rebuild writes a checkpoint after this many bytes of blocks, which bounds the memory that recovery needs."""


def _map_bytes(limits: StoreLimits) -> int:
    """Return the map size for a store that is rebuilt offline: at most half of a limited address space.

    The size adapts to the limit because `restore` and `standby` have no cluster.yml in which to configure it.
    """
    address_space_bytes = address_space_bytes_max()
    return limits.map_bytes_max if address_space_bytes is None else min(limits.map_bytes_max, address_space_bytes // 2)


def _open_machine(folder: DataFolder, group: int, limits: StoreLimits) -> StateMachine:
    machine, _ = open_state_machine(folder, group, limits._replace(map_bytes_max=_map_bytes(limits)))
    return machine


def rebuild(
    folder: DataFolder,
    group: int,
    blocks: Blocks,
    limits: StoreLimits = DEFAULT_LIMITS,
    path: tuple[int, ...] = (),
) -> Settings:
    """Build a new data folder's store from a group's blocks, and return the settings in effect at the end.

    `lineage` is `ArchivedGroup.path`. Raises `EngineStopped`.
    """
    if path:
        with Store(folder.store, map_bytes_max=_map_bytes(limits)) as store:
            store.begin_as(Begun(path, copies=False))
    while _put_portion(folder, blocks, limits):
        machine = _open_machine(folder, group, limits)
        machine.close()
    machine = _open_machine(folder, group, limits)
    settings = machine.book.settings
    machine.close()
    return _existing(settings, group)


def _put_portion(folder: DataFolder, blocks: Blocks, limits: StoreLimits) -> bool:
    """Write up to `REBUILD_PORTION_BYTES` of blocks to the store, and return whether more may follow."""
    with Store(folder.store, map_bytes_max=_map_bytes(limits)) as store:
        batch: list[PackedBlock] = []
        written_bytes = batch_bytes = 0
        head = store.head()
        for header, data in blocks:
            batch.append(PackedBlock(header.first_position, header.log_index, data))
            batch_bytes += len(data)
            head = head_behind(header)
            if batch_bytes >= TRANSACTION_BYTES:
                _put(store, batch, head)
                written_bytes, batch_bytes = written_bytes + batch_bytes, 0
                batch.clear()
            if written_bytes >= PORTION_BYTES:
                return True
        _put(store, batch, head)
        return False


def _put(store: Store, blocks: Sequence[PackedBlock], head: Head) -> None:
    with writing(store.environment, store.folder) as transaction:
        store.append(transaction, blocks)
        write_head(transaction, store.state, head)


class Standing(NamedTuple):
    """The journal head, time and settings that a store has reached."""

    head: Head
    time_ns: int
    """The timestamp of the store's last block, or 0 if it has none."""
    settings: Settings


def standing(folder: DataFolder, group: int, limits: StoreLimits = DEFAULT_LIMITS) -> Standing:
    """Open a store and return the head, time and settings that it has reached. Raises `EngineStopped`."""
    machine = _open_machine(folder, group, limits)
    head, last_header, settings = machine.head, machine.store.journal.last_header(), machine.book.settings
    machine.close()
    return Standing(head, 0 if last_header is None else last_header.timestamp_ns, _existing(settings, group))


def apply_tail(
    folder: DataFolder, archived: ArchivedGroup, records: Sequence[Logged], limits: StoreLimits = DEFAULT_LIMITS
) -> Settings:
    """Apply a group's tail records as the surviving replica would have, and return the resulting settings.

    Nothing is applied unless the whole archived journal was restored. Raises `EngineStopped`.
    """
    machine = _open_machine(folder, archived.group, limits)
    if machine.head.hash.hex() == archived.hash:
        for logged in records:
            machine.apply(*logged)
    settings = machine.book.settings
    machine.close()
    return _existing(settings, archived.group)


def make_own(
    folder: DataFolder, group: int, changes: Sequence[Change], asked: Caller, limits: StoreLimits = DEFAULT_LIMITS
) -> tuple[Head, Settings]:
    """Append settings changes to a restored store, and return its new head and settings. Raises `EngineStopped`."""
    machine = _open_machine(folder, group, limits)
    for change in changes:
        record = encode_log_record(
            RecordKind.CHANGE, b"", timestamp_ns=asked.first_seen_ns, callers=[asked], extra=encode_change(change)
        )
        machine.apply(machine.applied_index + 1, machine.head.term, record)
    head, settings = machine.head, machine.book.settings
    machine.close()
    return head, _existing(settings, group)


def _existing(settings: Settings | None, group: int) -> Settings:
    """Return `settings`, or raise `EngineStopped` if the restored group has none."""
    if settings is None:
        raise EngineStopped(ExitCode.DATA_DAMAGED, f"the archive has no settings of group {group}: use another copy")
    return settings


def changes_to(cluster_id: str, own: Settings, all_settings: Sequence[Settings]) -> list[Change]:
    """Return the changes that move a restored group to a new cluster id and bring it level with all other groups.

    The restored time may fall in the middle of a settings change that only some groups had applied.
    """
    changes: list[Change] = []
    ledgers = {ledger.ledger: ledger for settings in all_settings for ledger in settings.ledgers}
    open_ledgers = {
        ledger.ledger
        for settings in all_settings
        for ledger in settings.ledgers
        if ledger.ledger not in settings.announced
    }
    known_ledgers = {ledger.ledger for ledger in own.ledgers}
    for number, ledger in sorted(ledgers.items()):
        if number not in known_ledgers:
            changes.append(AnnounceLedger(number, ledger.code, ledger.scale))
        if number in open_ledgers and (number not in known_ledgers or number in own.announced):
            changes.append(OpenLedger(number))
    newest_roles = max((settings.roles for settings in all_settings), key=lambda roles: roles.version)
    if newest_roles.version > own.roles.version:
        changes.append(SetRoles(newest_roles))
    calendar = max((candidate.days.calendar for candidate in all_settings), key=lambda candidate: candidate.version)
    if calendar.version > own.days.calendar.version:
        changes.append(SetCalendar(calendar))
    closed_days = max((settings.days.closed for settings in all_settings), key=len)
    changes += map(CloseDay, closed_days[len(own.days.closed) :])
    return [*changes, BecomeCluster(cluster_id)]
