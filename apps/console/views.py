"""Builds the template variables for the live page fragments, from one poll result and for one visitor."""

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
"""The fragments that show accounts, amounts or subscriptions, which a health-only console omits."""


def context_of(live: Live, moment: Moment | None, visitor: Visitor) -> dict[str, Any]:
    """Return the template variables that all live fragments share, limited to data that the visitor may read."""
    if moment is None:
        return {"trouble": live.trouble, "seen": None, "point": None, "lines": [], "syncs": {}} | _of_accounts(None)
    snapshot, allowed_ledgers = moment.seen, visitor.ledgers(Role.AUDIT, Role.OPERATE)
    context = {
        "trouble": live.trouble,
        "seen": snapshot,
        "point": moment.point,
        "lines": [f"group {group.number}" for group in snapshot.groups[:LINES_MAX]],
        "syncs": live.history.syncs,
        "named": readable_by(visitor, moment.accounts),
    }
    return context | _of_accounts(snapshot, live.history, allowed_ledgers)


def parts(renderer: Renderer, context: dict[str, Any], names: Collection[str]) -> dict[str, str]:
    """Render the named live fragments, and return their HTML by element id."""
    return {name: renderer.page(f"live/{name}", **context) for name in names}


def balance_curve(found: Account, ledgers: Mapping[int, Ledger]) -> list[list[float]]:
    """Return the balance plot's series: entry times in seconds, and running balances in major units.

    Returns an empty list if there are too few entries to plot.
    """
    if len(found.lines) < CURVE_LINES_MIN:
        return []
    ledger = ledgers.get(found.lines[0].ledger)
    unit = 10 ** (ledger.scale if ledger else 0)
    return [
        [entry.timestamp / NS_PER_S for entry in found.lines],
        [signed(entry.running_balance) / unit for entry in found.lines],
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
    """Restrict open items to the given ledgers. None means all ledgers, and an empty collection hides the list."""
    if ledgers is None:
        return opened
    if not ledgers:
        return None
    transactions = [
        transaction for transaction in opened.transactions if all(leg.ledger in ledgers for leg in transaction.own.legs)
    ]
    return opened._replace(
        transactions=transactions,
        holds=[reservation for reservation in opened.holds if reservation.own.ledger in ledgers],
    )


def _subscriptions(seen: Snapshot) -> Iterator[tuple[str, list[SubscriptionPlace | None]]]:
    """Yield each named subscription with its cursor in each group, or None where the cursor is unknown."""
    unavailable = {group.number for group in seen.groups if group.fault}
    cursors_by_group = [
        {} if group.group in unavailable else {cursor.subscription: cursor for cursor in group.subscriptions}
        for group in seen.description.groups
    ]
    for name in sorted({name for cursors in cursors_by_group for name in cursors}):
        yield name, [cursors.get(name) for cursors in cursors_by_group]
