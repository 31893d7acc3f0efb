"""The replicated settings, which affect how log records are applied and can be changed only by a log record."""

from enum import IntEnum
from functools import cached_property
from typing import Annotated, Final, cast

import msgspec

from engine.core.books import Books
from engine.core.bounds import LEDGERS_MAX, SLOTS
from engine.core.business_days import CalendarState
from engine.core.roles import Roles, check_roles

SETTINGS_VERSION: Final = 1
SCALE_MAX: Final = 38
"""The maximum number of decimal places, because 10^38 is the largest power of ten below 2^127."""
LEGACY_HASH_VERSION: Final = 1
"""The version number of `engine.core.placement.legacy_hash`, which older clusters use to place accounts.

That hash puts most accounts on a few slots if both halves of their ids are small big-endian numbers.
"""
UNKEYED_HASH_VERSION: Final = 2
"""The version that places every account by `engine.core.placement.hash_id` of its whole id."""
KEYED_HASH_VERSION: Final = 3
"""The version that places an id with a placement key by that key, and every other id as version 2 does."""
NEWEST_HASH_VERSION: Final = KEYED_HASH_VERSION
"""The version that new clusters use."""


class Ledger(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A currency or asset."""

    ledger: int
    """The ledger's number, a u32 of at least 1."""
    code: str
    """ISO 4217 code, ticker, or any name of up to 32 characters."""
    scale: int
    """The number of decimal places of a major unit, from 0 to 38. For EUR it is 2."""


class SlotRange(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Assigns the account placement slots from `first` to `last`, inclusive, to `group`."""

    group: int
    first: int
    last: int


class SlotCutover(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A resharding step that moves slots and their accounts from a source group to a new group.

    See `engine.core.reshard_history`.
    """

    source: int
    group: int
    """The new group that receives the accounts. Up to the cutover, its journal is a copy of the source group's."""
    slots: tuple[tuple[int, int], ...]
    """The account placement slots that move to the new group, as ascending inclusive ranges (first, last)."""
    position: int = 0
    """The journal position of the resharding cutover, which is the same in the source group and the new group.

    Earlier rows predate the new group.
    """
    pinned_accounts: bytes | msgspec.UnsetType = msgspec.UNSET
    """The concatenated ids of all split accounts of the moved slots. They do not move (`engine.core.pinned_accounts`).

    The field is unset if there are none, because earlier releases reject it.
    """


class ChainRouting(IntEnum):
    """The stages by which a cluster lets chains run on buckets (`engine.settings.chain_routing`)."""

    OFF = 0
    ANNOUNCED = 1
    """Routers and leaders allow for chains on buckets, but routers do not send any yet."""
    ON = 2


class Settings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, dict=True):
    """The replicated settings of a cluster.

    Every group logs its own copy. The fields `changes` and `tested_codes` differ between the copies, because they
    describe that group's journal.
    """

    cluster_id: str
    """The cluster's id, as 32 hexadecimal digits."""
    hash_seed: int
    """The u64 seed for hashing ids. It never changes."""
    ledgers: tuple[Ledger, ...]
    slots: tuple[SlotRange, ...]
    version: int = SETTINGS_VERSION
    placement_epoch: int = 1
    placement_hash: Annotated[int, msgspec.Meta(ge=LEGACY_HASH_VERSION, le=NEWEST_HASH_VERSION)] = LEGACY_HASH_VERSION
    """The version of the hash that assigns accounts to slots. It changes only if `can_adopt_placement_keys`."""
    announced: tuple[int, ...] = ()
    """The numbers of the ledgers that are being added, in ascending order.

    They accept no accounts until every group knows them.
    """
    changes: tuple[int, ...] = ()
    """The positions in this group's journal at which the settings changed, excluding the initial settings."""
    roles: Roles = Roles()
    days: CalendarState = CalendarState()
    cuts: tuple[SlotCutover, ...] = ()
    """The resharding cutovers so far, oldest first."""
    unique_ids: bool = False
    """Whether a transfer's id must be claimed before it is posted (`engine.core.cross_group.id_claims`). It is never
    turned off.
    """
    chain_routing: ChainRouting = ChainRouting.OFF
    """Whether chains run on the buckets of split accounts. It only advances."""
    books: Books = Books()
    tested_codes: tuple[int, ...] = ()
    """The codes of this group's accounts that conditions have tested, in ascending order. No ledger rule reads them."""

    @cached_property
    def only_group(self) -> int | None:
        """The group that has every account of the cluster, or None if several groups own slots."""
        groups = {slot_range.group for slot_range in self.slots}
        return groups.pop() if len(groups) == 1 else None


def encode_settings(settings: Settings) -> bytes:
    """Encode the settings as msgpack with keys in declaration order, as the payload of a SETTINGS log record."""
    fields = msgspec.structs.asdict(settings)
    del fields["changes"]  # Applying the record derives this field.
    defaults = {
        "placement_hash": LEGACY_HASH_VERSION,
        "announced": (),
        "roles": Roles(),
        "days": CalendarState(),
        "cuts": (),
        "unique_ids": False,
        "chain_routing": ChainRouting.OFF,
        "books": Books(),
        "tested_codes": (),
    }
    for name, default in defaults.items():
        if fields[name] == default:
            del fields[name]  # Older replicas would reject a field that they do not know.
    return msgspec.msgpack.encode(fields)


def decode_settings(data: bytes) -> Settings:
    """Decode the output of `encode_settings`. Raises `msgspec.ValidationError` for other data."""
    return msgspec.msgpack.decode(data, type=Settings)


def allows_reused_ids(settings: Settings) -> bool:
    """Return whether two groups could post different transfers under one id while these settings are in effect."""
    return not settings.unique_ids and settings.only_group is None


def can_adopt_placement_keys(settings: Settings) -> bool:
    """Return whether a change to `KEYED_HASH_VERSION` would move no account, and keep the slots of ids without keys."""
    return settings.placement_hash == UNKEYED_HASH_VERSION and settings.only_group is not None


def list_slot_owners(settings: Settings) -> list[int]:
    """Return the group that owns each of the 4096 placement slots.

    Raises ValueError unless every slot has exactly one owner.
    """
    owners: list[int | None] = [None] * SLOTS
    for slot_range in settings.slots:
        slots = range(slot_range.first, slot_range.last + 1)
        if not slots:
            continue
        is_in_range = slot_range.first >= 0 and slot_range.last < SLOTS
        if not is_in_range or owners[slot_range.first : slot_range.last + 1].count(None) != len(slots):
            slot = next(slot for slot in slots if not 0 <= slot < SLOTS or owners[slot] is not None)
            raise ValueError(
                f"slot {slot} of group {slot_range.group} is out of range or owned twice: give each slot to exactly "
                "one group"
            )
        owners[slot_range.first : slot_range.last + 1] = [slot_range.group] * len(slots)
    unowned_count = owners.count(None)
    if unowned_count:
        raise ValueError(
            f"slot {owners.index(None)} and {unowned_count - 1} others belong to no group: give each slot to exactly "
            "one group"
        )
    return cast(list[int], owners)


def check_change(before: Settings | None, after: Settings) -> str | None:
    """Return why `after` is not a valid change of `before`, or None if it is valid. `before` is None at genesis.

    Call this before proposing settings, because a committed record cannot be rejected.
    """
    try:
        list_slot_owners(after)
    except ValueError as error:
        return str(error)
    if len({ledger.ledger for ledger in after.ledgers}) != len(after.ledgers):
        return "a ledger is listed twice"
    if not all(1 <= ledger.ledger < 1 << 32 and 0 <= ledger.scale <= SCALE_MAX for ledger in after.ledgers):
        return f"a ledger's number must be within 1..2^32-1, and its scale within 0..{SCALE_MAX}"
    if len(after.ledgers) > LEDGERS_MAX:
        return f"more than {LEDGERS_MAX} ledgers"
    problem = None if before is not None and before.roles is after.roles else check_roles(after.roles)
    return problem or (None if before is None else _check_permanent_fields(before, after))


def _check_permanent_fields(before: Settings, after: Settings) -> str | None:
    """Return why a change alters a permanent setting, or None if it does not.

    Existing accounts depend on the hash and its seed for their placement, and on the ledger's scale for their amounts.
    """
    if (before.cluster_id, before.hash_seed) != (after.cluster_id, after.hash_seed):
        return "the cluster id and the hash seed cannot be changed"
    adopts_keys = after.placement_hash == KEYED_HASH_VERSION and can_adopt_placement_keys(before)
    if before.placement_hash != after.placement_hash and not adopts_keys:
        return "the hash that places accounts cannot be changed"
    if before.unique_ids and not after.unique_ids:
        return "unique ids cannot be turned off"
    if after.chain_routing < before.chain_routing:
        return "chain routing cannot be turned off"
    scales = {ledger.ledger: ledger.scale for ledger in after.ledgers}
    changed_ledgers = [ledger.ledger for ledger in before.ledgers if scales.get(ledger.ledger) != ledger.scale]
    return f"ledger {changed_ledgers[0]} is missing, or has another scale" if changed_ledgers else None
