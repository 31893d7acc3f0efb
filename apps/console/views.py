"""What the templates of live parts are given, for one moment and one visitor."""

from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final

from apps.cluster_watch.history import LINES_MAX, History
from apps.cluster_watch.snapshot import OpenList, Snapshot
from apps.common.values import NS_PER_S
from apps.console.live import Live, Moment
from apps.console.queries import Account, readable_by
from apps.console.rendering import Renderer
from apps.console.visitors import Visitor
from engine.core.roles import Role
from postingengine.amounts import signed
from postingengine.v1.admin_service_pb2 import SubscriptionPlace
from postingengine.v1.types_pb2 import Ledger

CURVE_LINES_MIN: Final = 3
OF_HEALTH: Final = ("strip", "groups", "now-transfers", "now-waited")
OF_ACCOUNTS: Final = ("now-refused", "load", "open", "subscriptions")
"""Parts that name accounts, amounts, or who follows them."""


def context_of(live: Live, moment: Moment | None, visitor: Visitor) -> dict[str, Any]:
    """Return it; the same for every part."""
    if moment is None:
        return {"trouble": live.trouble, "seen": None, "point": None, "lines": [], "syncs": {}} | _of_accounts(None)
    seen, audited = moment.seen, visitor.ledgers(Role.AUDIT, Role.OPERATE)
    shown = {
        "trouble": live.trouble,
        "seen": seen,
        "point": moment.point,
        "lines": [f"group {one.number}" for one in seen.groups[:LINES_MAX]],
        "syncs": live.history.syncs,
        "named": readable_by(visitor, moment.accounts),
    }
    return shown | _of_accounts(seen, live.history, audited)


def parts(renderer: Renderer, context: dict[str, Any], names: Collection[str]) -> dict[str, str]:
    """Return the markup of each part, by its element's id."""
    return {name: renderer.page(f"live/{name}", **context) for name in names}


def balance_curve(found: Account, ledgers: Mapping[int, Ledger]) -> list[list[float]]:
    """Return the times of a statement's lines, in seconds, and the balance after each, in units; nothing for few."""
    if len(found.lines) < CURVE_LINES_MIN:
        return []
    ledger = ledgers.get(found.lines[0].ledger)
    unit = 10 ** (ledger.scale if ledger else 0)
    return [
        [one.timestamp / NS_PER_S for one in found.lines],
        [signed(one.running_balance) / unit for one in found.lines],
    ]


def _of_accounts(
    seen: Snapshot | None, history: History | None = None, audited: Collection[int] | None = None
) -> dict[str, Any]:
    return {
        "ends": history.ends if history else [],
        "ends_s": history.ends_s if history else 0,
        "heat": seen.heat if seen and audited is None else None,
        "opened": _opened(seen.opened, audited) if seen and seen.opened else None,
        "subscriptions": list(_subscriptions(seen)) if seen and audited is None else [],
    }


def _opened(opened: OpenList, ledgers: Collection[int] | None) -> OpenList | None:
    """Leave out what is of other ledgers."""
    if ledgers is None:
        return opened
    if not ledgers:
        return None
    transactions = [one for one in opened.transactions if all(leg.ledger in ledgers for leg in one.own.legs)]
    return opened._replace(transactions=transactions, holds=[one for one in opened.holds if one.own.ledger in ledgers])


def _subscriptions(seen: Snapshot) -> Iterator[tuple[str, list[SubscriptionPlace | None]]]:
    """Yield each named subscription, and its place in each group; None where nobody says."""
    silent = {one.number for one in seen.groups if one.fault}
    told = [
        {} if one.group in silent else {place.subscription: place for place in one.subscriptions}
        for one in seen.description.groups
    ]
    for name in sorted({name for places in told for name in places}):
        yield name, [places.get(name) for places in told]
