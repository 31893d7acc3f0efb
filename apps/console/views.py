"""Builds the template variables for the live sections (fragments) of pages, from one poll and for one visitor."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from apps.console.accounts import AccountDetails
from apps.console.gaps import TOO_SLOW, Gaps, describe_outage, describe_unavailable
from apps.console.live import LiveFeed
from apps.console.paging import Pager
from apps.console.reading import select_readable
from apps.console.visitors import Visitor
from engine.core.roles import Role
from operations.cluster_watch.history import PLOT_LINES_MAX
from operations.cluster_watch.snapshot import ClusterSnapshot, OpenList
from operations.common.chart import ChartOfAccounts, on_side
from operations.common.cluster_warnings import ClusterWarning, list_capacity_warnings, list_warnings
from operations.common.subscription_status import list_subscriptions
from operations.common.values import NS_PER_S
from postingengine.common.amounts import signed
from postingengine.v1.admin_service_pb2 import Capacity, DescribeClusterResponse, GroupHeat, HotAccount
from postingengine.v1.types_pb2 import Ledger

CURVE_ENTRIES_MIN: Final = 3
HEALTH_FRAGMENTS: Final = ("strip", "groups", "now-transfers", "now-waited")
"""The live sections that show no accounts, amounts or subscriptions."""
OPEN_LISTS: Final = ("transactions", "reservations")
_NEEDS_ROLE: Final = "you do not have the audit or operate role for all ledgers"


class HotAccountLoad(NamedTuple):
    """The load of one account, summed over the groups in which it is hot."""

    account: bytes
    groups: list[int]
    transfers_per_s: float
    advice: HotAccount


def build_live_context(live: LiveFeed, visitor: Visitor, *, only_health: bool) -> dict[str, Any]:
    """Return the template variables that all pages and live sections share."""
    context: dict[str, Any] = {"trouble": live.poll_error, "syncs": live.history.sync_p99_ms, "named": {}}
    if (result := live.latest) is None:
        return context | {"seen": None, "point": None, "lines": [], "warnings": []}
    snapshot = result.snapshot
    with_subscriptions = not only_health and _sees_all_ledgers(visitor)
    warnings = [
        *list_warnings(snapshot.description, with_subscriptions=with_subscriptions, with_amounts=not only_health),
        *_warn_processes(snapshot),
    ]
    return context | {
        "seen": snapshot,
        "point": result.point,
        "lines": [f"group {group.number}" for group in snapshot.groups[:PLOT_LINES_MAX]],
        "warnings": sorted(dict.fromkeys(warnings), key=lambda warning: not warning.is_severe),
        "named": select_readable(visitor, result.accounts),
    }


def _warn_processes(snapshot: ClusterSnapshot) -> Iterator[ClusterWarning]:
    """Yield the warnings that only the processes' metrics reveal."""
    described_replicas = (replica for group in snapshot.description.groups for replica in group.replicas)
    unresponsive_addresses = {replica.address for replica in described_replicas if replica.HasField("fault")}
    for replica in (replica for group in snapshot.groups if not group.fault for replica in group.replicas):
        if replica.address in unresponsive_addresses and not replica.fault:
            yield ClusterWarning(
                f"{replica.name} serves metrics but has not described itself, so its state is not known"
            )
    for router in snapshot.routers:
        if router.figures is not None:
            used, limits = (
                router.figures.totals_by_label(f"capacity_{name}", "resource") for name in ("used", "limit")
            )
            capacities = (Capacity(resource=name, used=int(used[name]), limit=int(limits[name])) for name in used)
            yield from list_capacity_warnings((capacity, router.name) for capacity in capacities)


def _sees_all_ledgers(visitor: Visitor) -> bool:
    return visitor.ledgers(Role.AUDIT, Role.OPERATE) is None


def build_load_context(live: LiveFeed, visitor: Visitor, pager: Pager) -> dict[str, Any]:
    """Return the variables of the Load section."""
    gaps, snapshot = Gaps(), live.snapshot
    if outage := describe_outage(snapshot):
        gaps.add("the load there", outage)
    unseen = [process.name for process in snapshot.routers if process.figures is None] if snapshot else []
    for name in unseen:
        gaps.add("the outcomes of the transfers that it served", f"the metrics of {name} are unavailable")
    outcomes = pager.slice("outcomes", live.history.outcome_counts, is_complete=not gaps)
    reports = snapshot.heat if snapshot and _sees_all_ledgers(visitor) else None
    if reports is None:
        gaps.add("the hot accounts", (outage or TOO_SLOW) if _sees_all_ledgers(visitor) else _NEEDS_ROLE)
    measured = [report for report in reports or () if not report.HasField("fault")]
    faults = {report.group: report.fault.message for report in reports or () if report.HasField("fault")}
    absent = {group.number for group in snapshot.groups} - {report.group for report in measured} if snapshot else set()
    for group in sorted(absent) if reports is not None and not outage else ():
        gaps.add(f"the hot accounts of group {group}", faults.get(group, TOO_SLOW))
    is_complete = bool(measured) and not absent
    return {
        "section_gaps": gaps,
        "outcomes": outcomes,
        "outcome_total": sum(count for _, count in live.history.outcome_counts),
        "outcome_window_s": live.history.outcome_window_s,
        "hot": pager.slice("hot", rank_hot_accounts(measured), is_complete=is_complete),
        "hot_window_s": max((report.window_ns for report in measured), default=0) / NS_PER_S,
        "total_per_s": sum_transfers_per_s(measured) if is_complete else None,
    }


def rank_hot_accounts(reports: Sequence[GroupHeat]) -> list[HotAccountLoad]:
    """Return the hot accounts of all groups, busiest first. A split account appears once."""
    parts = defaultdict[bytes, list[tuple[GroupHeat, HotAccount]]](list)
    for report in reports:
        for account in report.accounts:
            parts[account.account].append((report, account))
    loads = (
        HotAccountLoad(
            id,
            [report.group for report, _ in own_parts],
            sum(_compute_rate(account.debits + account.credits, report) for report, account in own_parts),
            own_parts[0][1],
        )
        for id, own_parts in parts.items()
    )
    return sorted(loads, key=lambda load: -load.transfers_per_s)


def sum_transfers_per_s(reports: Sequence[GroupHeat]) -> float:
    """Return the cluster's rate in the same windows. Two groups have counted each cross-group transfer."""
    return sum(_compute_rate(report.transfers - report.crossing / 2, report) for report in reports)


def _compute_rate(count: float, report: GroupHeat) -> float:
    return count * NS_PER_S / max(1, report.window_ns)


def build_open_context(
    snapshot: ClusterSnapshot | None, items: OpenList | None, visitor: Visitor, pager: Pager
) -> dict[str, Any]:
    """Return the variables of the Open section. `items` is None if the open items could not be read."""
    gaps, outage = Gaps(), describe_outage(snapshot)
    if items is None:
        has_role = visitor.ledgers(Role.AUDIT, Role.OPERATE) != frozenset()
        reason = (outage or TOO_SLOW) if has_role else "you do not have the audit or operate role"
        gaps.add("the open transfers and reservations", reason)
        items = OpenList([], [], (), more_transactions=False, more_holds=False)
    elif reason := outage or describe_unavailable(items.missing):
        gaps.add("the items that are open only there", reason)
    transactions, reservations = OPEN_LISTS
    return {
        "section_gaps": gaps,
        transactions: pager.slice(
            transactions, items.transactions, is_cut=items.more_transactions, is_complete=not gaps
        ),
        reservations: pager.slice(reservations, items.holds, is_cut=items.more_holds, is_complete=not gaps),
    }


def build_subscriptions_context(
    snapshot: ClusterSnapshot | None, description: DescribeClusterResponse | None, visitor: Visitor, pager: Pager
) -> dict[str, Any]:
    """Return the variables of the Subscriptions section. `description` is None if it could not be read."""
    gaps, outage = Gaps(), describe_outage(snapshot)
    if not _sees_all_ledgers(visitor):
        gaps.add("the subscriptions", _NEEDS_ROLE)
        description = None
    elif outage or description is None:
        gaps.add("the cursors of subscriptions", outage or TOO_SLOW)
    if description and any(group.omits_subscriptions for group in description.groups):
        gaps.add("the private subscriptions", "there are too many: list them with `posting-engine subscriptions list`")
    subscriptions = list_subscriptions(description) if description else []
    return {"section_gaps": gaps, "subscriptions": pager.slice("list", subscriptions, is_complete=not gaps)}


def build_fragment_contexts(live: LiveFeed, visitor: Visitor) -> dict[str, dict[str, Any]]:
    """Return the variables of each live section beyond `HEALTH_FRAGMENTS`, with the first page of every list."""
    snapshot = live.snapshot
    contexts = {"now-refused": {}, "load": build_load_context(live, visitor, Pager("/load"))}
    if snapshot is not None and _sees_all_ledgers(visitor):
        contexts["open"] = build_open_context(snapshot, snapshot.opened, visitor, Pager("/open"))
        if not any(group.omits_subscriptions for group in snapshot.description.groups):
            pager = Pager("/subscriptions")
            contexts["subscriptions"] = build_subscriptions_context(snapshot, snapshot.description, visitor, pager)
    return contexts


def balance_curve(details: AccountDetails, ledgers: Mapping[int, Ledger], chart: ChartOfAccounts) -> list[list[float]]:
    """Return the balance plot's series: entry times in seconds, and balances in major units on the normal side.

    Returns an empty list if there are too few entries to plot.
    """
    account, entries = details.answer.state.account, details.lines.items[::-1]
    if len(entries) < CURVE_ENTRIES_MIN:
        return []
    side, unit = chart.look_up(account.code).normal, 10 ** ledgers.get(account.ledger, Ledger()).scale
    return [
        [entry.timestamp / NS_PER_S for entry in entries],
        [on_side(signed(entry.running_balance), side) / unit for entry in entries],
    ]
