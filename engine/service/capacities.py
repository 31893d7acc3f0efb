"""Lists the limited resources of a replica and of its group."""

from collections.abc import Iterator

from engine.core.accounts.limit_zones import ZONES_MAX
from engine.core.bounds import GROUPS_MAX, LEDGERS_MAX
from engine.core.business_days import HOLIDAYS_MAX
from engine.core.payment_log import OPEN_PLANS_MAX
from engine.core.proposals import PENDING_MAX, list_pending
from engine.core.roles import GRANTS_MAX
from engine.core.settings_change import PRIVATE_SUBSCRIPTIONS_MAX, SUBSCRIPTIONS_MAX, list_shared_cursors
from engine.process.capacities import OVERDUE_PLANS_RESOURCE, PROPOSALS_RESOURCE, Capacity
from engine.service.pipeline.capacity import TableRows
from engine.service.replica_core import ReplicaCore


def list_capacities(replica: ReplicaCore) -> Iterator[Capacity]:
    """Yield each resource of a replica. Call this on the event loop, after updating the budget's account counter."""
    state, budget = replica.machine.ledger_state, replica.pipeline.table_budget
    if not state.is_source_copy:  # A new group's tables still describe its source group.
        yield from map(Capacity, TableRows._fields, budget.used, budget.limits, strict=True)
    yield Capacity("time_zones", len(state.zones), ZONES_MAX)
    shared_count = len(list_shared_cursors(state.cursors))
    yield Capacity("named_subscriptions", shared_count, SUBSCRIPTIONS_MAX)
    if private_count := len(state.cursors) - shared_count:
        yield Capacity("private_subscriptions", private_count, PRIVATE_SUBSCRIPTIONS_MAX)
    if pending := list_pending(state.proposals):
        yield Capacity(PROPOSALS_RESOURCE, len(pending), PENDING_MAX)
    if overdue := replica.machine.store.payments.list_overdue(replica.now_ns()):
        yield Capacity(OVERDUE_PLANS_RESOURCE, len(overdue), OPEN_PLANS_MAX)
    if (settings := state.settings) is not None:
        yield Capacity("ledgers", len(settings.ledgers), LEDGERS_MAX)
        yield Capacity("groups", len({slot_range.group for slot_range in settings.slots}), GROUPS_MAX)
        yield Capacity("grants", settings.roles.grant_count, GRANTS_MAX)
        yield Capacity("holidays", len(settings.days.calendar.holidays), HOLIDAYS_MAX)
    if replica.disk_bytes and replica.disk_bytes_free is not None:
        yield Capacity("disk_bytes", max(0, replica.disk_bytes - replica.disk_bytes_free), replica.disk_bytes)
    for measure in replica.capacity_sources:
        yield measure()
