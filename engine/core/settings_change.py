"""The changes that a CHANGE log record can make to a running cluster, and their effect on the settings.

Adding a ledger takes two changes in each group. `AnnounceLedger` makes the ledger known to the group, and `OpenLedger`
then allows accounts in it. `engine.settings.ledgers` opens a ledger only after every group has announced it. This gives
two guarantees:

- No group refuses with LEDGER_UNKNOWN a transfer that another group books. The transfer needs an account in the ledger,
  so some group had opened the ledger, so every group had already logged the announcement.
- A ledger that some group does not know yet holds no money anywhere.
"""

import re
from bisect import bisect_left, insort
from operator import attrgetter
from typing import Final, TypeAlias

import msgspec

from engine.core.accounts.limit_zones import LimitZone
from engine.core.accounts.metadata import SetAccountMetadata
from engine.core.books import PeriodLock, SetChart, SetPeriodLock, apply_books_change, describe_books
from engine.core.business_days import CloseDay, CloseDays, DayEnds, SetCalendar, apply_days_change, describe_days
from engine.core.cross_group.suspended_deadlines import SuspendDeadlines
from engine.core.proposals import ProposalChange
from engine.core.roles import ChangeGrants, Roles, describe_roles, plan_grant_changes, rebind_roles_to_cluster
from engine.core.settings import (
    KEYED_HASH_VERSION,
    ChainRouting,
    Ledger,
    Settings,
    SlotCutover,
    can_adopt_placement_keys,
    check_change,
)
from engine.exit_codes import EngineStopped, ExitCode

# The cursors of named subscriptions.
#
# Cursors are replicated like the settings, but change every second. A change therefore writes no journal row and
# publishes no event. A replica restores the cursors from the last checkpoint and the journal blocks after it.

SUBSCRIPTIONS_MAX: Final = 100
"""The most shared subscriptions, and the most private subscriptions of one caller."""
PRIVATE_SUBSCRIPTIONS_MAX: Final = 40_000
"""The most private subscriptions of all callers. Both limits decide the effect of log records, so they are fixed."""
PRIVATE_SUFFIX: Final = re.compile(r"~[0-9a-f]{16}\Z")
"""The end of the stored name of a private subscription, which is a digest of its caller's name."""
NAME_CHARACTERS_MAX: Final = 64


class SubscriptionCursor(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The position in one group's journal at which a named subscription resumes."""

    subscription: str
    position: int
    """The journal position of the next event to deliver."""
    before_ns: int
    """The booking time of the journal row before `position`, used to verify that the cursor belongs to this journal."""
    caller: str = ""
    """The caller's name without the cluster's id. It needs log record version 22, and is empty without roles."""
    binding: str = ""
    """The consumer's target and filter (`engine.core.cursor_bindings`). It needs log record version 23."""

    @property
    def sort_key(self) -> tuple[bool, str]:
        """Whether the cursor counts as private, and its name. A cursor without a caller counts as shared."""
        return bool(self.caller and PRIVATE_SUFFIX.search(self.subscription)), self.subscription


class SaveCursor(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="keep place"):
    """A logged change that creates a named subscription or moves its cursor."""

    place: SubscriptionCursor


class DeleteCursor(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="forget place"):
    """A logged change that deletes a named subscription."""

    subscription: str


CursorChange: TypeAlias = SaveCursor | DeleteCursor


_get_sort_key: Final = attrgetter("sort_key")


def list_shared_cursors(cursors: tuple[SubscriptionCursor, ...]) -> tuple[SubscriptionCursor, ...]:
    """Return the cursors that count as shared, which come first, without reading the private cursors."""
    if not (cursors and cursors[-1].caller):
        return cursors
    return cursors[: bisect_left(cursors, (True, ""), key=_get_sort_key)]


def find_cursor_index(cursors: tuple[SubscriptionCursor, ...], name: str) -> int | None:
    """Return the index of a subscription's cursor, or None if there is none."""
    for is_private in (False, True):
        index = bisect_left(cursors, (is_private, name), key=_get_sort_key)
        if index < len(cursors) and cursors[index].subscription == name:
            return index
    return None


def apply_cursor_change(
    cursors: tuple[SubscriptionCursor, ...], change: CursorChange
) -> tuple[SubscriptionCursor, ...]:
    """Return the subscription cursors, in the order of their `sort_key`, after one is saved or deleted.

    A new subscription is ignored if there is no room for its kind.
    """
    name = change.subscription if isinstance(change, DeleteCursor) else change.place.subscription
    updated, shared_count = list(cursors), len(list_shared_cursors(cursors))
    if (index := find_cursor_index(cursors, name)) is not None:
        del updated[index]
    if isinstance(change, SaveCursor):
        is_private, _ = change.place.sort_key
        is_full = (
            len(cursors) - shared_count >= PRIVATE_SUBSCRIPTIONS_MAX
            if is_private
            else shared_count >= SUBSCRIPTIONS_MAX
        )
        if is_full and index is None:
            return cursors
        insort(updated, change.place, key=_get_sort_key)
    return tuple(updated)


TIME_NS_MAX: Final = (1 << 64) - 1
"""A timestamp that is later than any group's time."""


class AnnounceLedger(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="announce ledger"):
    """A logged change that makes a ledger known to the group, without yet allowing accounts in it."""

    ledger: int
    code: str
    scale: int


class OpenLedger(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="open ledger"):
    """A logged change that allows accounts in a ledger that was announced earlier."""

    ledger: int


class RenameLedger(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="rename ledger"):
    """A logged change of a ledger's code. Bookings are unaffected, because they refer to the ledger's number."""

    ledger: int
    code: str


class SetRoles(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="set roles"):
    """A logged change that replaces the callers' role grants if the new grants have a higher version.

    Writers take the next version from the first group, which coordinates role changes. If two writers race, that group
    ignores the later change, and its writer must read the roles again.
    """

    roles: Roles


def plan_role_changes(before: Roles, after: Roles) -> list[ChangeGrants]:
    """Return the changes that give a group the roles `after`, or none unless those roles are newer."""
    return plan_grant_changes(before, after) if after.version > before.version else []


class ApplyProposal(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="apply proposal"):
    """A logged change of the settings that also marks its approved proposal as applied, so that it runs only once."""

    id: bytes
    change: SetRoles | ChangeGrants | SetPeriodLock | RenameLedger


class BecomeCluster(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="become cluster"):
    """A logged change that gives a cluster restored from an archive its own cluster id.

    The restore command writes it after the last restored record. It is never sent to a running cluster.
    """

    cluster_id: str


class RequireUniqueIds(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="require unique ids"):
    """A logged change that permanently turns on `Settings.unique_ids`."""


class AdvanceChainRouting(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="advance chain routing"):
    """A logged change that advances `Settings.chain_routing`, unless it has reached `stage`.

    A cluster of one group also starts to place accounts by their keys, which needs the same release on every router.
    """

    stage: ChainRouting


class AddTestedCodes(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="add tested codes"):
    """A logged change that extends `Settings.tested_codes`. It needs log record version 22."""

    codes: tuple[int, ...]


class MoveSlots(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="cut slots"):
    """A logged change that moves slots and their accounts to a new group (`engine.core.reshard_history`)."""

    cut: SlotCutover


class AwaitCutover(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="await cut"):
    """A logged change that stops a group from starting transactions with the source group of a coming cutover.

    The pause survives leader changes. It ends when the cutover is applied, or when the source group cancels it.
    """

    group: int
    """The new group that will receive the accounts."""
    is_over: bool = False
    """Whether the source group has cancelled the cutover."""
    source: int | None = None
    """The group that will give up accounts in the resharding cutover.

    Older engines neither set this field nor logged this change, and they stop if they meet the field.
    """


class PendingCutover(msgspec.Struct, frozen=True):
    """A resharding cutover that a group is waiting for. It is replicated, but writes no journal row."""

    group: int
    """The new group that will receive the accounts."""
    source: int
    """The source group that will give up the accounts."""
    since_ns: int
    """The timestamp of the log record at which the group began to wait for the resharding cutover.

    In the source group, it identifies the cutover attempt.
    """


def update_pending_cutover(
    pending: PendingCutover | None, change: AwaitCutover | MoveSlots | BecomeCluster, time_ns: int
) -> PendingCutover | None:
    """Return the resharding cutover that the group is waiting for after a logged change, or None if there is none."""
    if isinstance(change, BecomeCluster):
        return None  # The new group will never join a restored cluster.
    if isinstance(change, AwaitCutover) and not change.is_over and change.source is not None:
        return PendingCutover(change.group, change.source, time_ns)
    group = change.group if isinstance(change, AwaitCutover) else change.cut.group
    return None if pending is not None and pending.group == group else pending


SettingsChange: TypeAlias = (
    AnnounceLedger
    | OpenLedger
    | RenameLedger
    | SetRoles
    | ChangeGrants
    | SaveCursor
    | DeleteCursor
    | BecomeCluster
    | CloseDay
    | CloseDays
    | SetCalendar
    | MoveSlots
    | AwaitCutover
    | SetAccountMetadata
    | DayEnds
    | LimitZone
    | AdvanceChainRouting
    | RequireUniqueIds
    | SuspendDeadlines
    | SetChart
    | SetPeriodLock
    | AddTestedCodes
    | ProposalChange
    | ApplyProposal
)


def encode_change(change: SettingsChange) -> bytes:
    """Encode a settings change as msgpack, as the payload of a CHANGE log record."""
    return msgspec.msgpack.encode(change)


def decode_change(data: bytes) -> SettingsChange:
    """Decode the output of `encode_change`. Raises `EngineStopped(DATA_DAMAGED)` for a change from a newer engine."""
    try:
        change: SettingsChange = msgspec.msgpack.decode(data, type=SettingsChange)
    except msgspec.MsgspecError as error:
        message = (
            f"a log record changes the settings in a way that this engine does not know ({error}): upgrade this "
            "server to the release of its group's leader"
        )
        raise EngineStopped(ExitCode.DATA_DAMAGED, message) from error
    return change


def apply_settings_change(settings: Settings, change: SettingsChange, time_ns: int = TIME_NS_MAX) -> Settings | None:
    """Return the settings after a change applied at `time_ns`, or None if the change is redundant or invalid.

    Changes to state outside the settings, such as subscription cursors, also return None.
    """
    if isinstance(change, ApplyProposal):
        change = change.change
    if isinstance(
        change,
        CursorChange | ProposalChange | AwaitCutover | SetAccountMetadata | DayEnds | LimitZone | SuspendDeadlines,
    ):
        # The ledger state keeps these values outside the settings, and the store keeps account metadata.
        return None
    if isinstance(change, BecomeCluster):
        roles = rebind_roles_to_cluster(settings.roles, settings.cluster_id, change.cluster_id)
        return msgspec.structs.replace(settings, cluster_id=change.cluster_id, roles=roles)
    if isinstance(change, ChangeGrants):  # Its sender has checked the result, which would delay payments here.
        roles = change.apply_to(settings.roles)
        return None if roles is settings.roles else msgspec.structs.replace(settings, roles=roles)
    if isinstance(change, MoveSlots):
        # Imported here because the module loads compiled code.
        from engine.core.reshard_history import check_cutover as problem_with_cut  # noqa: PLC0415

        return None if problem_with_cut(settings, change.cut) else _apply_cutover(settings, change.cut)
    if isinstance(change, CloseDay | CloseDays | SetCalendar):
        new_settings = msgspec.structs.replace(settings, days=apply_days_change(settings.days, change, time_ns))
    elif isinstance(change, SetChart | SetPeriodLock):
        new_settings = msgspec.structs.replace(settings, books=apply_books_change(settings.books, change, time_ns))
    elif isinstance(change, AdvanceChainRouting):
        new_settings = msgspec.structs.replace(settings, chain_routing=change.stage)
        if change.stage and can_adopt_placement_keys(settings):
            new_settings = msgspec.structs.replace(new_settings, placement_hash=KEYED_HASH_VERSION)
    elif isinstance(change, RequireUniqueIds):
        new_settings = msgspec.structs.replace(settings, unique_ids=True)
    elif isinstance(change, AddTestedCodes):
        tested_codes = tuple(sorted({*settings.tested_codes, *change.codes}))
        new_settings = msgspec.structs.replace(settings, tested_codes=tested_codes)
    else:
        new_settings = _apply_ledger_or_role_change(settings, change)
    return None if new_settings == settings or check_change(settings, new_settings) is not None else new_settings


def find_earliest_time_ns(change: SettingsChange) -> int:
    """Return the earliest log time at which a change takes effect, because a day must end before it is made final."""
    match change:
        case CloseDay(day) | SetPeriodLock(PeriodLock(through=day)):
            return day.cut_ns + 1
        case CloseDays(days):
            return max(day.cut_ns for day in days) + 1
    return 0


def record_change_position(before: Settings | None, after: Settings, position: int) -> Settings:
    """Return the new settings (`after`) with `position` appended to their change history.

    `position` is the journal position at which the new settings take effect.
    """
    # The source group's own log determines the cutover's position.
    if after.cuts and not after.cuts[-1].position:
        after = msgspec.structs.replace(
            after, cuts=(*after.cuts[:-1], msgspec.structs.replace(after.cuts[-1], position=position))
        )
    return msgspec.structs.replace(after, changes=() if before is None else (*before.changes, position))


def _apply_cutover(settings: Settings, cutover: SlotCutover) -> Settings:
    """Return the settings after a valid resharding cutover, with the moved placement slots assigned to the new
    group.
    """
    from engine.core.reshard_history import reassign_slots  # noqa: PLC0415 - as above

    return msgspec.structs.replace(
        settings,
        slots=reassign_slots(settings, cutover),
        placement_epoch=settings.placement_epoch + 1,
        cuts=(*settings.cuts, cutover),
    )


def _apply_ledger_or_role_change(
    settings: Settings, change: AnnounceLedger | OpenLedger | RenameLedger | SetRoles
) -> Settings:
    """Return the settings after a change of ledgers or roles. A redundant change leaves them as they are."""
    ledgers, replace = settings.ledgers, msgspec.structs.replace
    if isinstance(change, SetRoles):
        return replace(settings, roles=change.roles) if change.roles.version > settings.roles.version else settings
    if isinstance(change, OpenLedger):
        still_announced = tuple(ledger_number for ledger_number in settings.announced if ledger_number != change.ledger)
        return replace(settings, announced=still_announced)
    if any(ledger.code == change.code for ledger in ledgers):
        return settings
    if isinstance(change, RenameLedger):
        renamed_ledgers = tuple(
            replace(ledger, code=change.code) if ledger.ledger == change.ledger else ledger for ledger in ledgers
        )
        return replace(settings, ledgers=renamed_ledgers)
    if any(ledger.ledger == change.ledger for ledger in ledgers):
        return settings
    new_ledger = Ledger(change.ledger, change.code, change.scale)
    return replace(
        settings,
        ledgers=tuple(sorted((*ledgers, new_ledger), key=lambda ledger: ledger.ledger)),
        announced=tuple(sorted((*settings.announced, new_ledger.ledger))),
    )


def describe_settings(settings: Settings) -> dict[str, str]:
    """Return each setting as text, keyed by name. Comparing two such dicts shows what changed."""
    slots: dict[int, list[str]] = {}
    for slot_range in settings.slots:
        slots.setdefault(slot_range.group, []).append(f"{slot_range.first}-{slot_range.last}")
    return {
        "cluster_id": settings.cluster_id,
        "hash_seed": str(settings.hash_seed),
        "placement_hash": str(settings.placement_hash),
        "placement_epoch": str(settings.placement_epoch),
        **{f"slots of group {group}": ", ".join(ranges) for group, ranges in sorted(slots.items())},
        **{f"ledger {ledger.ledger}": _format_ledger(ledger, settings) for ledger in settings.ledgers},
        **describe_roles(settings.roles),
        **describe_days(settings.days),
        **describe_books(settings.books),
        **{f"conditions on code {code}": "in use" for code in settings.tested_codes},
        **({"unique_ids": "on"} if settings.unique_ids else {}),
        **({"chain_routing": settings.chain_routing.name.lower()} if settings.chain_routing else {}),
    }


def _format_ledger(ledger: Ledger, settings: Settings) -> str:
    return f"{ledger.code}:{ledger.scale}{', not in use yet' if ledger.ledger in settings.announced else ''}"
