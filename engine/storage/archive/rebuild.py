"""From archived blocks to a store: they are put into a new one as they are, and all else in it is made from them."""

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
"""Of blocks put into the store at a time."""
PORTION_BYTES: Final = 2 << 30
"""After so many, a checkpoint is made: what a start keeps in memory is bounded."""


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
    """Make the store of a new data folder from the blocks of a group, and return the settings that hold at its end.
    path: see `ArchivedGroup`. Raises `EngineStopped`."""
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
    """Put the next blocks into the store; return whether there may be more."""
    with Store(folder.store, map_bytes_max=_map_bytes(limits)) as store:
        waiting: list[PackedBlock] = []
        put_bytes = waiting_bytes = 0
        head = store.head()
        for header, data in blocks:
            waiting.append(PackedBlock(header.first_position, header.log_index, data))
            waiting_bytes += len(data)
            head = head_behind(header)
            if waiting_bytes >= TRANSACTION_BYTES:
                _put(store, waiting, head)
                put_bytes, waiting_bytes = put_bytes + waiting_bytes, 0
                waiting.clear()
            if put_bytes >= PORTION_BYTES:
                return True
        _put(store, waiting, head)
        return False


def _put(store: Store, blocks: Sequence[PackedBlock], head: Head) -> None:
    with writing(store.environment, store.folder) as transaction:
        store.append(transaction, blocks)
        write_head(transaction, store.state, head)


class Standing(NamedTuple):
    """Where a store stands."""

    head: Head
    time_ns: int
    """Of the last block."""
    settings: Settings


def standing(folder: DataFolder, group: int, limits: StoreLimits = DEFAULT_LIMITS) -> Standing:
    """Return where a store stands. Raises `EngineStopped`."""
    machine = _open_machine(folder, group, limits)
    head, last, settings = machine.head, machine.store.journal.last_header(), machine.book.settings
    machine.close()
    return Standing(head, 0 if last is None else last.timestamp_ns, _existing(settings, group))


def apply_tail(
    folder: DataFolder, archived: ArchivedGroup, records: Sequence[Logged], limits: StoreLimits = DEFAULT_LIMITS
) -> Settings:
    """Apply log records behind the archived journal, if all of it was restored, as the replica would have that had
    them, and return the settings that hold then. Raises `EngineStopped`."""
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
    """Log changes of the settings behind what was restored, and return where the store ends and the settings there.
    Raises `EngineStopped`."""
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
    """Return the settings of a group; raises `EngineStopped` where there are none."""
    if settings is None:
        raise EngineStopped(ExitCode.DATA_DAMAGED, f"the archive has no settings of group {group}: use another copy")
    return settings


def changes_to(cluster_id: str, own: Settings, all_settings: Sequence[Settings]) -> list[Change]:
    """Return what makes a group's settings those of a new cluster, with whatever any group had: the moment that was
    restored may lie within a change that not all of them had taken over."""
    changes: list[Change] = []
    ledgers = {ledger.ledger: ledger for one in all_settings for ledger in one.ledgers}
    opened = {ledger.ledger for one in all_settings for ledger in one.ledgers if ledger.ledger not in one.announced}
    known = {one.ledger for one in own.ledgers}
    for number, ledger in sorted(ledgers.items()):
        if number not in known:
            changes.append(AnnounceLedger(number, ledger.code, ledger.scale))
        if number in opened and (number not in known or number in own.announced):
            changes.append(OpenLedger(number))
    newest = max((one.roles for one in all_settings), key=lambda roles: roles.version)
    if newest.version > own.roles.version:
        changes.append(SetRoles(newest))
    calendar = max((one.days.calendar for one in all_settings), key=lambda one: one.version)
    if calendar.version > own.days.calendar.version:
        changes.append(SetCalendar(calendar))
    closed = max((one.days.closed for one in all_settings), key=len)
    changes += map(CloseDay, closed[len(own.days.closed) :])
    return [*changes, BecomeCluster(cluster_id)]
