"""Requests for the model, written with account names and converted to the engine's records and transactions."""

import struct
from typing import NamedTuple

from engine.core.cross_group.plan import LegGroups, PlannedTransaction, TransactionPlan, build_transaction
from engine.core.formats.records import AMOUNT_ALL, Flag, Kind
from tests.model.rules import Rules

ALL = AMOUNT_ALL


class Leg(NamedTuple):
    """One transfer, with accounts identified by name."""

    debit: str
    credit: str
    amount: int
    kind: Kind = Kind.POST
    flags: Flag = Flag.NONE
    follows: str = ""
    """The id of the original transfer of a COMMIT, RELEASE or REVERSE."""
    timeout_s: int = 0
    """For a RESERVE, 0 means that it never expires. Any other value means that it may expire at any moment."""


class Layout(NamedTuple):
    """One variant of a request: its transfers and the plan that assigns them to groups."""

    leg_count: tuple[Leg, ...]
    plan: TransactionPlan
    after: str = ""
    """The request that must be recorded somewhere first, because this layout copies its original transfer's plan."""
    epoch: int = 0
    """The version of the split map that produced this layout, counted in split accounts."""
    first_participants: int | None = None
    """For a dependent transfer that copies its original's plan, the home group of its last credit account."""


class Request(NamedTuple):
    """One transaction id that callers use. It has several layouts if routers, maps or transfer fields differ."""

    name: str
    layouts: tuple[Layout, ...]
    leg_ids: tuple[str, ...] = ()
    """The ids of the legs, which default to name, name.1, name.2 and so on."""
    after: tuple[tuple[str, str], ...] = ()
    """Preconditions for sending the request, each (request, outcome of its first leg) or ("frozen", account)."""


def request(
    name: str,
    *legs: Leg,
    sides: tuple[tuple[int, int], ...],
    decider: int | None = None,
    leg_ids: tuple[str, ...] = (),
    after: tuple[tuple[str, str], ...] = (),
) -> Request:
    """Build a request with one layout. The coordinator defaults to the group of the last credit account."""
    return Request(name, (Layout(legs, plan(sides, decider)),), leg_ids, after)


def plan(sides: tuple[tuple[int, int], ...], decider: int | None = None) -> TransactionPlan:
    return TransactionPlan(tuple(LegGroups(*side) for side in sides), sides[-1][1] if decider is None else decider)


def ids_of(one: Request) -> tuple[str, ...]:
    """Return the leg ids of a request, enough for its longest layout."""
    if one.leg_ids:
        return one.leg_ids
    legs = max(len(layout.leg_count) for layout in one.layouts)
    return (one.name, *(f"{one.name}.{leg}" for leg in range(1, legs)))


def chains_of(one: Request, rules: Rules) -> tuple[PlannedTransaction, ...]:
    """Return the engine's transaction object for each layout of a request."""
    home_first, ids = rules.followers_start_at_home, ids_of(one)
    return tuple(
        build_transaction(_rows(ids, layout.leg_count), layout.plan, layout.first_participants if home_first else None)
        for layout in one.layouts
    )


def _rows(ids: tuple[str, ...], legs: tuple[Leg, ...]) -> bytes:
    last = len(legs) - 1
    return b"".join(
        _row(name, leg, linked=number < last) for number, (name, leg) in enumerate(zip(ids, legs, strict=False))
    )


def _row(name: str, leg: Leg, *, linked: bool) -> bytes:
    names = [each.encode().ljust(16, b"\0") for each in (name, leg.debit, leg.credit)]
    flags = leg.flags | (Flag.LINKED if linked else Flag.NONE)
    meta = struct.pack("<II HBB HH", 1, leg.timeout_s, 0, leg.kind, flags, 0, 0)
    followed = leg.follows.encode().ljust(16, b"\0")
    return b"".join((*names, leg.amount.to_bytes(16, "little"), followed, bytes(16), bytes(16), meta))


class Following(NamedTuple):
    """The location of a leg id: the index of its request and its leg number."""

    request: int
    leg: int


def index_of_ids(requests: tuple[Request, ...], rules: Rules) -> dict[str, list[Following]]:
    """Map each leg id to the requests that use it. A leg that is retried in another chain has more than one."""
    found: dict[str, list[Following]] = {}
    for number, one in enumerate(requests):
        for leg, name in enumerate(ids_of(one)):
            if leg == 0 or rules.ids_of_legs_registered:
                found.setdefault(name, []).append(Following(number, leg))
    return found
