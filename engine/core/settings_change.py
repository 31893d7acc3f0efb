"""Changes of the settings while a cluster runs: what a CHANGE record of the log does, and how settings came about.

A new ledger takes two changes in each group. The first one announces it: the group knows the ledger from there on. The
second one opens it: only then does the group make accounts in it. Whoever adds a ledger opens it in no group before it
is announced in all of them (`engine.settings.ledgers`), for which reason

- a transfer in the ledger that one group books is refused as being in an unknown ledger by none: it needs an account in
  the ledger, so some group had opened it, so every group's log had it announced, before whatever it logs of this
  transfer;
- a ledger that some group does not know yet holds no money anywhere.
"""

from typing import Final, TypeAlias

import msgspec

from engine.core.account_metadata import SetBeside
from engine.core.business_days import CloseDay, DayEnds, SetCalendar, days_behind, described_days
from engine.core.limit_zones import LimitZone
from engine.core.roles import Roles, described_roles, roles_in
from engine.core.settings import Cut, Ledger, Settings, check_change
from engine.exit_codes import EngineStopped, ExitCode

# Named subscriptions: where each of them goes on in a group's events.
#
# Logged state like the settings, but changed every second: so a change leaves no row in the journal, and nobody is told
# of it. A replica has it from the last checkpoint and the journal's blocks behind that.

SUBSCRIPTIONS_MAX: Final = 100
NAME_CHARACTERS_MAX: Final = 64


class KeptPlace(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Where one subscription goes on."""

    subscription: str
    position: int
    """Of the next event."""
    before_ns: int
    """When what stands before it was booked: by it a journal is known again."""


class KeepPlace(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="keep place"):
    """Moves a subscription on, or makes it."""

    place: KeptPlace


class ForgetPlace(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="forget place"):
    """Ends a subscription."""

    subscription: str


PlaceChange: TypeAlias = KeepPlace | ForgetPlace


def places_behind(places: tuple[KeptPlace, ...], change: PlaceChange) -> tuple[KeptPlace, ...]:
    """Return the places behind a change, by name; as they were if there is no room for one more."""
    name = change.subscription if isinstance(change, ForgetPlace) else change.place.subscription
    others = [one for one in places if one.subscription != name]
    if isinstance(change, ForgetPlace):
        return tuple(others)
    if len(others) >= SUBSCRIPTIONS_MAX:
        return places
    return tuple(sorted([*others, change.place], key=lambda one: one.subscription))


TIME_MAX: Final = (1 << 64) - 1
"""Later than any group's time."""


class AnnounceLedger(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="announce ledger"):
    """Makes a ledger known to the group."""

    ledger: int
    code: str
    scale: int


class OpenLedger(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="open ledger"):
    """Lets the group make accounts in a ledger that was announced."""

    ledger: int


class RenameLedger(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="rename ledger"):
    """Gives a ledger another code: nothing that is booked refers to it."""

    ledger: int
    code: str


class SetRoles(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="set roles"):
    """Takes over roles that are newer than the group's own. Whoever changes them counts on from what the first group
    has, so that of two who do so at a time one comes too late, and looks again."""

    roles: Roles


class BecomeCluster(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="become cluster"):
    """Makes what was restored from an archive a cluster of its own. No running cluster is asked for this: whoever
    restores writes it behind the last record restored."""

    cluster_id: str


class CutSlots(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="cut slots"):
    """Lets a new group take slots over from another one, with the accounts on them (`engine.core.reshard_history`)."""

    cut: Cut


class AwaitCut(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="await cut"):
    """Has a group begin nothing with the one that is to give accounts away, whoever leads it, until these have gone, or
    that one says that they do not go."""

    group: int
    """The new one."""
    is_over: bool = False
    """They do not go: the source decides that."""
    source: int | None = None
    """Whose they are. Engines that do not know the field stop at it; those before sent none, and logged nothing."""


class Awaited(msgspec.Struct, frozen=True):
    """The accounts that a group waits for to go. Like places of subscriptions it is logged, and leaves no row."""

    group: int
    """To which new one,"""
    source: int
    """and from which."""
    since_ns: int
    """The time of the record that says so: the name of this attempt, if the group is the source."""


def awaited_behind(
    awaited: Awaited | None, change: AwaitCut | CutSlots | BecomeCluster, time_ns: int
) -> Awaited | None:
    """Return what is waited for behind a change that took effect."""
    if isinstance(change, BecomeCluster):
        return None  # its new group does not come here
    if isinstance(change, AwaitCut) and not change.is_over and change.source is not None:
        return Awaited(change.group, change.source, time_ns)
    group = change.group if isinstance(change, AwaitCut) else change.cut.group
    return None if awaited is not None and awaited.group == group else awaited


Change: TypeAlias = (
    AnnounceLedger
    | OpenLedger
    | RenameLedger
    | SetRoles
    | KeepPlace
    | ForgetPlace
    | BecomeCluster
    | CloseDay
    | SetCalendar
    | CutSlots
    | AwaitCut
    | SetBeside
    | DayEnds
    | LimitZone
)


def encode_change(change: Change) -> bytes:
    """Msgpack: the `extra` of a CHANGE record."""
    return msgspec.msgpack.encode(change)


def decode_change(data: bytes) -> Change:
    """Inverse of `encode_change`; raises `EngineStopped(DATA_DAMAGED)` on what only a later engine knows."""
    try:
        change: Change = msgspec.msgpack.decode(data, type=Change)
    except msgspec.MsgspecError as error:
        words = f"a log record changes the settings in a way that this engine does not know ({error}): upgrade it"
        raise EngineStopped(ExitCode.DATA_DAMAGED, words) from error
    return change


def changed(settings: Settings, change: Change, time_ns: int = TIME_MAX) -> Settings | None:
    """Return the settings behind a change at a group's time; None if it changes nothing: they are so already, or cannot
    be so."""
    if isinstance(change, KeepPlace | ForgetPlace | AwaitCut | SetBeside | DayEnds | LimitZone):
        return None  # the book has that apart, and the store what stands beside accounts
    if isinstance(change, BecomeCluster):
        roles = roles_in(settings.roles, settings.cluster_id, change.cluster_id)
        return msgspec.structs.replace(settings, cluster_id=change.cluster_id, roles=roles)
    if isinstance(change, CutSlots):
        # Imported here: with it come the compiled kernels.
        from engine.core.reshard_history import problem_with as problem_with_cut  # noqa: PLC0415

        return None if problem_with_cut(settings, change.cut) else _behind(settings, change.cut)
    if isinstance(change, CloseDay | SetCalendar):
        after = msgspec.structs.replace(settings, days=days_behind(settings.days, change, time_ns))
    else:
        after = _after(settings, change)
    return None if after == settings or check_change(settings, after) is not None else after


def noting_change(before: Settings | None, after: Settings, position: int) -> Settings:
    """Return the settings that hold from a journal row on, with the positions of all their changes."""
    if after.cuts and not after.cuts[-1].position:  # the source's own log says where
        after = msgspec.structs.replace(
            after, cuts=(*after.cuts[:-1], msgspec.structs.replace(after.cuts[-1], position=position))
        )
    return msgspec.structs.replace(after, changes=() if before is None else (*before.changes, position))


def _behind(settings: Settings, cut: Cut) -> Settings:
    from engine.core.reshard_history import slots_behind  # noqa: PLC0415 - as above

    return msgspec.structs.replace(
        settings,
        slots=slots_behind(settings, cut),
        placement_epoch=settings.placement_epoch + 1,
        cuts=(*settings.cuts, cut),
    )


def _after(settings: Settings, change: AnnounceLedger | OpenLedger | RenameLedger | SetRoles) -> Settings:
    known, replace = settings.ledgers, msgspec.structs.replace
    if isinstance(change, SetRoles):
        return replace(settings, roles=change.roles) if change.roles.version > settings.roles.version else settings
    if isinstance(change, OpenLedger):
        left = tuple(one for one in settings.announced if one != change.ledger)
        return replace(settings, announced=left)
    if any(one.code == change.code for one in known):
        return settings
    if isinstance(change, RenameLedger):
        renamed = tuple(replace(one, code=change.code) if one.ledger == change.ledger else one for one in known)
        return replace(settings, ledgers=renamed)
    if any(one.ledger == change.ledger for one in known):
        return settings
    new = Ledger(change.ledger, change.code, change.scale)
    return replace(
        settings,
        ledgers=tuple(sorted((*known, new), key=lambda one: one.ledger)),
        announced=tuple(sorted((*settings.announced, new.ledger))),
    )


def described(settings: Settings) -> dict[str, str]:
    """Return each setting by its name, as text; what two settings differ in is what changed between them."""
    slots: dict[int, list[str]] = {}
    for part in settings.slots:
        slots.setdefault(part.group, []).append(f"{part.first}-{part.last}")
    return {
        "cluster_id": settings.cluster_id,
        "hash_seed": str(settings.hash_seed),
        "placement_hash": str(settings.placement_hash),
        "placement_epoch": str(settings.placement_epoch),
        **{f"slots of group {group}": ", ".join(ranges) for group, ranges in sorted(slots.items())},
        **{f"ledger {one.ledger}": _ledger_text(one, settings) for one in settings.ledgers},
        **described_roles(settings.roles),
        **described_days(settings.days),
    }


def _ledger_text(ledger: Ledger, settings: Settings) -> str:
    return f"{ledger.code}:{ledger.scale}{', not in use yet' if ledger.ledger in settings.announced else ''}"
