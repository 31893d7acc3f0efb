"""Handles requests to change this group's replicated settings, and rejects accounts in ledgers that are not
active yet.
"""

import asyncio
from contextlib import nullcontext
from typing import Final

import numpy as np

from engine.core.books import SetChart, SetPeriodLock, encode_books
from engine.core.business_days import CloseDay, CloseDays, SetCalendar, encode_days, keep_locked_days
from engine.core.formats.log_record import (
    BOOKS_RULES,
    FORMAT_VERSION,
    PAYMENT_RULES,
    ROUTE_RULES,
    STORED_PAYMENT_RULES,
    TENANT_RULES,
)
from engine.core.formats.records import LEDGER, Words
from engine.core.formats.words import LOW_32_MASK
from engine.core.roles import ChangeGrants, encode_roles
from engine.core.settings import Settings
from engine.core.settings_change import (
    AdvanceChainRouting,
    AnnounceLedger,
    ApplyProposal,
    AwaitCutover,
    MoveSlots,
    OpenLedger,
    RenameLedger,
    SetRoles,
    SettingsChange,
    apply_settings_change,
    decode_change,
    encode_change,
)
from engine.exit_codes import EngineStopped
from engine.peer.v1.peer_service_pb2 import ChangeLedgersRequest, ChangeLedgersResponse
from engine.rpc.faults import (
    PERMISSION_DENIED,
    CallFailed,
    Fault,
    Reason,
    fail_at,
    invalid,
    outcome_unknown,
    overloaded,
    unavailable,
)
from engine.service.api.proposals import require_unapplied
from engine.service.callers import require_epoch, truncate_identity
from engine.service.limit_days import ensure_day_ends_logged
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.replica import Replica
from engine.service.resharding.cutover_participant import end_attempt, log_cutover, log_cutover_announcement
from engine.service.resharding.transit_check import build_transit_report
from engine.settings.ledgers import ledger_messages
from engine.storage.sums.entry_sums import list_used_codes
from engine.upgrade_gate.levels import LEVEL_13
from postingengine.v1.types_pb2 import Consistency

_REQUESTED_CHANGES: Final = (
    *(AnnounceLedger, OpenLedger, RenameLedger, SetRoles, ChangeGrants, CloseDay, CloseDays, SetCalendar),
    *(AwaitCutover, MoveSlots, AdvanceChainRouting, SetChart, SetPeriodLock),
)
"""The changes that a router, a command or another group may send."""
_RENAME_NEEDS_APPROVAL: Final = Fault(
    PERMISSION_DENIED,
    Reason.APPROVAL_REQUIRED,
    "nothing was renamed, because every administrator needs approval, and a new code stops all payments that use the "
    "old code: send this request as a proposal, with --propose on the command line or with the RPC Propose",
)
_LOCKED_MEANWHILE: Final = overloaded(
    "the chart was not changed, because days were locked meanwhile: repeat the request"
)
_UNCONFIRMED: Final = outcome_unknown(
    "the change of settings was not confirmed before the deadline, and may still take effect; retry the same change"
)


async def change_ledgers(
    replica: Replica, request: ChangeLedgersRequest, address: str, deadline_s: float, epoch: int | None = None
) -> ChangeLedgersResponse:
    """Log a settings change unless it has no effect, and return the resulting settings. Raises `CallFailed`.

    `address` identifies the sender, `deadline_s` is in event loop time, and `epoch` is the sender's placement epoch.
    """
    identity = _format_identity(request.changed_by, address)
    if request.reads_transits:
        replica.require_leader()
        transits = await replica.applier.run(lambda: build_transit_report(replica.machine.ledger_state))
        return ChangeLedgersResponse(transits=transits)
    change = _parse_change(request.change)
    if isinstance(change, AwaitCutover):
        since_ns = await _handle_cutover_announcement(replica, change, epoch, identity, request.patience_ms)
        return ChangeLedgersResponse(as_of=since_ns)
    if epoch is not None:
        require_epoch(epoch, replica)
    if isinstance(change, MoveSlots):
        await log_cutover(replica, change, identity, request.not_before, request.attempt, request.patience_ms / 1000)
        return ChangeLedgersResponse(as_of=replica.machine.ledger_state.last_timestamp_ns)
    # A standby has no leader, but its reports need the calendar and the chart.
    is_standby_read = change is None and replica.identity.config.standby is not None
    consistency = Consistency(stale=Consistency.Stale()) if is_standby_read else Consistency()
    settings = await replica.read(consistency, deadline_s, replica.settings)
    if change is not None and apply_settings_change(settings, change) is not None:
        payload, version = _prepare_record(replica, request, change, settings)
        await replica.cross_group_pause.require_no_recent_cutover(replica.now_ns())
        turn = replica.settings_turn if isinstance(change, SetCalendar | SetChart | SetPeriodLock) else nullcontext()
        async with fail_at(deadline_s, _UNCONFIRMED), turn:
            if isinstance(change, SetCalendar):
                _require_locked_days_kept(replica, change)
            elif request.needs_open_books and replica.settings().books.lock.through.day:
                raise CallFailed(_LOCKED_MEANWHILE)
            await replica.pipeline.log_change(payload, identity, version=version)
        settings = await replica.read(Consistency(stale=Consistency.Stale()), deadline_s, replica.settings)
    if (has_limits := bool(replica.machine.ledger_state.velocity_row_count)) and not is_standby_read:
        await ensure_day_ends_logged(replica, identity, deadline_s)
    first_record_ns = 0
    if not settings.days.closed:
        first_record_ns = await replica.read(CURRENT_STATE, deadline_s, lambda: _first_record_time_ns(replica))
    ledger_state = replica.machine.ledger_state
    return ChangeLedgersResponse(
        ledgers=ledger_messages(settings.ledgers),
        announced=settings.announced,
        roles=b"" if request.omits_roles else encode_roles(settings.roles),
        days=encode_days(settings.days),
        books=encode_books(settings.books) if request.reads_books else b"",
        used_codes=await asyncio.to_thread(list_used_codes, ledger_state) if request.reads_used_codes else (),
        begun=first_record_ns,
        has_limits=has_limits,
        supports_grant_changes=True,
        supports_approvals=True,
    )


def _prepare_record(
    replica: Replica, request: ChangeLedgersRequest, change: SettingsChange, settings: Settings
) -> tuple[bytes, int]:
    """Return the payload and the version of a change's log record. Raises `CallFailed` if it may not be logged."""
    version, payload = _choose_version(change), request.change
    match change:
        case ChangeGrants(added=added) | SetRoles(added) if added.thresholds:
            replica.gate.require("thresholds for approvals", LEVEL_13)
            version = STORED_PAYMENT_RULES
    if request.proposal and isinstance(change, SetRoles | ChangeGrants | SetPeriodLock | RenameLedger):
        require_unapplied(replica, request.proposal, request.proposal_digest)
        version = STORED_PAYMENT_RULES if isinstance(change, RenameLedger) else max(version, PAYMENT_RULES)
        payload = encode_change(ApplyProposal(request.proposal, change))
    elif isinstance(change, RenameLedger) and _is_first_group(replica) and settings.roles.changes_need_approval:
        raise CallFailed(_RENAME_NEEDS_APPROVAL)
    return payload, version


def _choose_version(change: SettingsChange) -> int:
    """Return the log record version of a change."""
    match change:
        case SetCalendar(calendar) if calendar.earlier:
            return PAYMENT_RULES
        case SetChart(chart) if chart.needs_record_23:
            return PAYMENT_RULES
        case ChangeGrants(added=added) | SetRoles(added) if added.has_approvals:
            return PAYMENT_RULES
        case SetChart() | SetPeriodLock():
            return BOOKS_RULES
        case ChangeGrants():
            return TENANT_RULES
    return ROUTE_RULES if isinstance(change, SetRoles) else FORMAT_VERSION


def _is_first_group(replica: Replica) -> bool:
    return replica.identity.group == min(slot_range.group for slot_range in replica.settings().slots)


def _require_locked_days_kept(replica: Replica, change: SetCalendar) -> None:
    """Raise `CallFailed` if the first group is about to log a calendar that moves the end of a locked day.

    A coordinator reads the lock, another request locks more days, and then the coordinator's calendar arrives
    (`test_calendar_that_was_planned_before_a_lock_is_refused`). The other groups only copy the first group's decision.
    """
    settings = replica.settings()
    kept = keep_locked_days(settings.days.calendar, change.calendar, settings.books.lock.through.day)
    if (
        _is_first_group(replica)
        and change.calendar.version > settings.days.calendar.version
        and kept != change.calendar
    ):
        message = "the calendar was not changed, because it would move the ends of locked days: repeat the request"
        raise CallFailed(overloaded(message))


async def _handle_cutover_announcement(
    replica: Replica, change: AwaitCutover, epoch: int | None, identity: str, patience_ms: int
) -> int:
    """Handle a cutover announcement and return its attempt id, or handle "the attempt is over" and return 0.

    Groups are added one at a time, each after all groups know of the previous one, so that an epoch means the same
    placement everywhere.

    For the source group, `is_over` is a request to end the attempt. Success guarantees that no account has moved or
    will move without a new announcement. For other groups it is a hint to query the source group now.
    """
    pause, new_group = replica.cross_group_pause, change.group
    replica.require_leader()
    source = pause.find_source_group(new_group) if change.source is None else change.source
    if change.is_over and source not in (None, replica.identity.group):
        pause.mark_overdue(new_group)
        return 0
    if not change.is_over and (source is None or pause.find_source_group(new_group) is None):
        message = (
            f"cluster.yml of group {replica.identity.group} has no group {new_group} yet: add the new group to that "
            "file, and reload it"
        )
        raise CallFailed(unavailable(Reason.GROUP_UNKNOWN, message))
    await replica.barrier()  # an earlier leader may have logged another cutover
    own_epoch = await replica.applier.run(lambda: replica.placement_epoch)
    if epoch not in (None, own_epoch):
        raise CallFailed(overloaded("not all groups know of the previously added group yet; retry shortly"))
    if change.is_over or source is None:
        await end_attempt(replica, new_group, identity)
        return 0
    pause.require_no_other_cutover(new_group)
    return await log_cutover_announcement(replica, new_group, source, identity, patience_ms / 1000)


def _first_record_time_ns(replica: Replica) -> int:
    """Return when the group's first record was logged, or 0 if there is none. Runs on the apply thread."""
    first_block = replica.machine.store.journal.block_at(0)
    return 0 if first_block is None else first_block.header.timestamp_ns


def find_inactive_ledger_faults(settings: Settings, accounts: Words) -> list[Fault]:
    """Return a fault for each new account, shape (n, 16), whose ledger is still being added and may be unknown to other
    groups.
    """
    if not settings.announced:
        return []
    ledgers = accounts[:, LEDGER] & LOW_32_MASK
    codes = {ledger.ledger: ledger.code for ledger in settings.ledgers}
    items = np.flatnonzero(np.isin(ledgers, settings.announced)).tolist()
    return [_inactive_ledger_fault(item, codes[int(ledgers[item])]) for item in items]


def _inactive_ledger_fault(item: int, code: str) -> Fault:
    message = (
        f"ledger {code} is being added, and some group may not know it yet; if this persists, repeat `posting-engine "
        "ledgers add CODE:SCALE`"
    )
    return unavailable(Reason.LEDGER_NOT_IN_USE, message)._replace(item=item, field="ledger")


def _parse_change(change: bytes) -> SettingsChange | None:
    try:
        decoded_change = decode_change(change) if change else None
    except EngineStopped as error:
        raise CallFailed(invalid(Reason.REQUEST_INVALID, str(error), field="change")) from error
    if decoded_change is not None and not isinstance(decoded_change, _REQUESTED_CHANGES):
        message = (
            f"the change {type(decoded_change).__name__} cannot be requested, because only a leader or a recovery "
            "logs it: use the command or RPC that causes it"
        )
        raise CallFailed(invalid(Reason.REQUEST_INVALID, message, field="change"))
    return decoded_change


def _format_identity(changed_by: str, address: str) -> str:
    """Combine a user name and an address into a caller identity that fits in a log record."""
    return truncate_identity(f"{changed_by} at {address}" if changed_by else address)
