"""Reads accounts and transfers as of a recent point in time, so that a router can combine several groups consistently.

The group reads its current state and then undoes the journal rows that were booked after that time. The cost depends on
how much was logged since then, not on the length of an account's history.

The results of different groups agree because every group books a transfer at its decision time, and an expiry at the
reservation's deadline, regardless of when it stores the row.
"""

import asyncio
from collections import defaultdict
from collections.abc import Collection, Sequence
from functools import partial
from itertools import compress
from typing import Final, NamedTuple

import numpy as np

from engine.core.apply.batch_io import ReservationEnd
from engine.core.cross_group.states import Step
from engine.core.formats.record_objects import Event, unpack
from engine.core.formats.records import CREDIT, DEBIT, KIND_BYTE, TIMESTAMP, Flag, Kind, to_signed
from engine.core.formats.status_columns import ADJUSTED_DEADLINE_NS
from engine.core.outcomes import took_effect
from engine.core.scheme_options import is_forced_commit
from engine.core.split.pools import AccountCounters
from engine.formatting import NS_PER_S
from engine.host.eager_tasks import enter_task
from engine.messages.message_codec import ids_to_words
from engine.rpc.faults import CallFailed, Reason, deadline_passed, fail_at, unavailable
from engine.rpc.wire.accounts import AccountSnapshot
from engine.service.clocks.clock import REMOTE_TIME_AHEAD_NS_MAX
from engine.service.in_doubt.controls import mask_stopped
from engine.service.reading.accounts import (
    build_accounts_response,
    read_accounts,
    subtract_change,
    subtract_from_limit,
)
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.transfers import join_words, read_reserved_total
from engine.service.replica import Replica
from engine.storage.apply.state_machine import StateMachine
from engine.storage.reading.ending_events import compute_uncommitted_amounts
from engine.storage.reading.transfer_lookup import look_up_ids
from engine.storage.reading.transfer_status import COMMITTED_TOTALS_VERSION
from postingengine.common.amounts import int128, uint128, unsigned
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, GetAccountsResponse
from postingengine.v1.statement_pb2 import PostedBalance
from postingengine.v1.transfer_pb2 import ReservationState, StoredTransfer
from postingengine.v1.types_pb2 import ReadPoint

FIRST_JOB_ROWS: Final = 64
JOB_ROWS_MAX: Final = 4096
"""Maximum journal rows that one job on the apply thread examines. The first job examines `FIRST_JOB_ROWS`."""
NEXT_BOOKING_GAP_NS_MAX: Final = REMOTE_TIME_AHEAD_NS_MAX // 2
"""Maximum gap between the time of a snapshot read and the next booking on the requested accounts.

A larger gap fails the read, because the snapshot time may come from a group whose clock lags too far to follow this
group's time. That group would book its side of a cross-group transfer earlier than this group does. If the snapshot
time is merely old, a retry with a newer time succeeds.
"""
SNAPSHOT_ATTEMPTS_MAX: Final = 8
_CLOCK_BEHIND: Final = (
    "this group's clock is behind another group's: retry with a longer deadline, and synchronize the clocks"
)
_CLOCKS_APART: Final = (
    "the clocks of the groups are too far apart to read busy accounts at one point in time: synchronize the clocks"
)
_ACCOUNTS_UPDATED: Final = "accounts were changed while they were read in several groups: retry"


class AccountChange(NamedTuple):
    """The effect of one journal row on one account."""

    stored_ns: int
    event: Event
    """The journal row, decoded as an event with its booking time and booked amount."""
    side: int
    """0 if the changed account is the transfer's debit account, and 1 if it is the credit account."""
    delta: AccountCounters | None
    """The change to the account's posted and reserved totals, or None if the journal row cannot be undone.

    An account update cannot be undone. Neither can the end of a reservation, if the id index is missing its committed
    amounts, or a forced commit with KEEP_REST that may have exceeded it.
    """
    counted_since_ns: int = 0
    """For an account with velocity limits, the time at which the original payment started to count against them."""


async def advance_log_time(replica: Replica, to_ns: int, deadline_s: float) -> bool:
    """Advance the group's log time to `to_ns`, which another group has reached, and return whether a record was logged.

    Concurrent callers share one empty record. If `to_ns` is still in the future on this group's clock, the call waits,
    because a read must not expire reservations early or post-date payments. Raises `CallFailed`.
    """
    has_advanced = False

    def is_behind() -> bool:
        return replica.machine.ledger_state.last_timestamp_ns < to_ns <= replica.clock.stamp_ns(to_ns)

    if not replica.is_leader or not is_behind():  # This is the common case.
        return False
    await enter_task()
    async with fail_at(deadline_s, deadline_passed(_CLOCK_BEHIND)):
        while is_behind():
            left_ns = to_ns - replica.now_ns()
            if left_ns > 0:
                await asyncio.sleep(left_ns / NS_PER_S)
            else:
                has_advanced |= await replica.advance_time(to_ns)
    return has_advanced


async def accounts_at(
    replica: Replica, request: GetAccountsRequest, moment_ns: int, deadline_s: float
) -> GetAccountsResponse:
    """Read accounts as of `moment_ns`.

    Raises `CallFailed`, with MOMENT_UNKNOWN if their state at that time cannot be reconstructed.
    """
    ledger_state, group = replica.machine.ledger_state, replica.identity.group
    await advance_log_time(replica, moment_ns, deadline_s)
    if ledger_state.last_timestamp_ns >= moment_ns and (ledger_state.next_deadline_ns() or 1 << 64) > moment_ns:
        # A read barrier is unnecessary, because it could only add records after the snapshot time.
        request.consistency.CopyFrom(CURRENT_STATE)
    snapshot = await read_accounts(replica, request, deadline_s)
    limited_accounts = {snapshot.rows[row_index]["id"].tobytes() for row_index in snapshot.limits}
    later_changes = await find_changes_after(replica, request.ids, moment_ns, deadline_s, limited_accounts)
    point = snapshot.read_at
    next_ns = min((change.stored_ns for changes in later_changes.values() for change in changes), default=moment_ns)
    if point.as_of < moment_ns or next_ns > moment_ns + NEXT_BOOKING_GAP_NS_MAX:
        raise CallFailed(unavailable(Reason.MOMENT_UNKNOWN, _CLOCKS_APART)._replace(group=group))
    if await _has_overtaking_stop(replica, later_changes, deadline_s):
        raise CallFailed(unavailable(Reason.MOMENT_UNKNOWN, _ACCOUNTS_UPDATED)._replace(group=group))
    for account, row_index in zip(request.ids, snapshot.row_indexes.tolist(), strict=True):
        for change in later_changes.get(account, ()):
            if change.stored_ns > point.as_of or row_index < 0:
                continue
            if change.delta is None:
                raise CallFailed(unavailable(Reason.MOMENT_UNKNOWN, _ACCOUNTS_UPDATED)._replace(group=group))
            _undo_change(snapshot, row_index, change, change.delta)
    point.as_of = moment_ns
    return await build_accounts_response(replica, snapshot, deadline_s)


async def _has_overtaking_stop(
    replica: Replica, later_changes: dict[bytes, list[AccountChange]], deadline_s: float
) -> bool:
    """Return whether a frozen or blocked account was updated after one of its later changes was prepared.

    The update takes effect after that change, so a snapshot must not show the update without it.
    """
    decided_ids = {
        account: ids
        for account, changes in later_changes.items()
        if (ids := [change.event.id for change in changes if change.event.step in (Step.COMMIT, Step.HOLD)])
    }

    def find_first_prepares() -> dict[bytes, int]:
        ledger_state, loader = replica.machine.ledger_state, replica.machine.loader
        is_stopped = mask_stopped(ledger_state, ledger_state.find_accounts(ids_to_words([*decided_ids])))
        times_ns = dict[bytes, int]()
        for account, ids in compress(decided_ids.items(), is_stopped):
            positions = np.unique(loader.find_positions(ids_to_words(ids))).astype(np.uint64)
            times_ns[account] = int(loader.stored_rows_at(positions[:1]).rows[0, TIMESTAMP])
        return times_ns

    if not decided_ids or not (prepared_ns := await replica.read(CURRENT_STATE, deadline_s, find_first_prepares)):
        return False
    changes_since = await find_changes_after(replica, prepared_ns, min(prepared_ns.values()), deadline_s)
    return any(
        change.event.kind == Kind.UPDATE_ACCOUNT and change.stored_ns > prepared_ns[account]
        for account, changes in changes_since.items()
        for change in changes
    )


async def read_latest_snapshot(replica: Replica, request: GetAccountsRequest, deadline_s: float) -> bytes:
    """Return a serialized response as of the group's current time, however busy the accounts are.

    The caller must have established freshness. Raises `CallFailed`.
    """
    attempts_left = SNAPSHOT_ATTEMPTS_MAX
    while True:
        try:
            now_ns = replica.machine.ledger_state.last_timestamp_ns
            return (await accounts_at(replica, request, now_ns, deadline_s)).SerializeToString()
        except CallFailed as error:
            if error.fault.reason != Reason.MOMENT_UNKNOWN or not (attempts_left := attempts_left - 1):
                raise


async def transfers_at(
    replica: Replica, transfers: Sequence[tuple[StoredTransfer, int]], moment_ns: int, deadline_s: float
) -> None:
    """Roll transfer messages back to `moment_ns`, in place, by undoing the dependent transfers booked after it.

    `transfers` pairs each transfer with the time at which it was read. A reservation that has expired since then stays
    expired, because an idle group's snapshot time may be older than the call. Raises `CallFailed`.
    """
    originals = {
        stored_transfer.transfer.id: (stored_transfer, read_ns)
        for stored_transfer, read_ns in transfers
        if read_ns > moment_ns
        and (
            unsigned(stored_transfer.reversed)
            or unsigned(stored_transfer.committed)
            or stored_transfer.HasField("given_back")
            or stored_transfer.HasField("adjusted_amount")
        )
    }
    accounts = {
        account
        for stored_transfer, _ in originals.values()
        for account in (stored_transfer.transfer.debit_account, stored_transfer.transfer.credit_account)
    }
    later_changes = await find_changes_after(replica, accounts, moment_ns, deadline_s) if accounts else {}
    later_events = {(change.event, change.stored_ns) for changes in later_changes.values() for change in changes}
    for event, stored_ns in sorted(later_events, key=lambda pair: -pair[1]):  # Undo the newest first.
        stored_transfer, read_ns = originals.get(event.followed, (None, 0))
        if stored_transfer is None or stored_ns > read_ns:
            continue
        if event.kind == Kind.REVERSE and stored_transfer.HasField("reversed"):
            stored_transfer.reversed.CopyFrom(uint128(unsigned(stored_transfer.reversed) - event.amount))
        elif event.kind == Kind.ADJUST:
            total = read_reserved_total(stored_transfer) - to_signed(event.amount)
            stored_transfer.adjusted_amount.CopyFrom(uint128(total))
            if stored_transfer.reservation_state == ReservationState.RESERVATION_STATE_OPEN:
                stored_transfer.remaining.CopyFrom(uint128(total - unsigned(stored_transfer.committed)))
            elif stored_transfer.HasField("given_back"):
                stored_transfer.given_back.CopyFrom(uint128(total - unsigned(stored_transfer.committed)))
        elif (
            is_forced_commit(event) and stored_transfer.reservation_state == ReservationState.RESERVATION_STATE_EXPIRED
        ):
            committed_amount = unsigned(stored_transfer.committed) - event.amount
            stored_transfer.committed.CopyFrom(uint128(committed_amount))
            stored_transfer.given_back.CopyFrom(
                uint128(max(0, read_reserved_total(stored_transfer) - committed_amount))
            )
        elif event.kind in (Kind.COMMIT, Kind.RELEASE):
            committed_amount = unsigned(stored_transfer.committed) - event.amount * (event.kind == Kind.COMMIT)
            stored_transfer.committed.CopyFrom(uint128(committed_amount))
            stored_transfer.remaining.CopyFrom(uint128(read_reserved_total(stored_transfer) - committed_amount))
            stored_transfer.reservation_state = ReservationState.RESERVATION_STATE_OPEN
            stored_transfer.expired_everywhere = False
            stored_transfer.ClearField("given_back")


def subtract_later_changes(
    later_changes: Collection[AccountChange], until_ns: int, balance: PostedBalance, point: ReadPoint
) -> None:
    """Remove the effect of later bookings from a balance by value date, in place.

    Only the `later_changes` with a value date up to `until_ns` are subtracted. `point` says when the balance was read.
    """
    changes_in_range = (
        change for change in later_changes if (change.event.effective_at or change.event.timestamp) <= until_ns
    )
    deltas = [change.delta for change in changes_in_range if change.delta and change.stored_ns <= point.as_of]
    debits = unsigned(balance.debits_posted) - sum(delta.debits_posted for delta in deltas)
    credits = unsigned(balance.credits_posted) - sum(delta.credits_posted for delta in deltas)
    balance.CopyFrom(
        PostedBalance(debits_posted=uint128(debits), credits_posted=uint128(credits), balance=int128(credits - debits))
    )


async def find_changes_after(
    replica: Replica,
    accounts: Collection[bytes],
    moment_ns: int,
    deadline_s: float,
    limited_accounts: Collection[bytes] = (),
) -> dict[bytes, list[AccountChange]]:
    """Return the changes booked on each account after `moment_ns`, the last stored first.

    Undo them in that order, because a velocity limit's total stops at zero. Undoing a reservation before its release
    would lose the subtraction. `limited_accounts` lists the accounts that have velocity limits. Raises `CallFailed`.
    """
    changes_by_account, account_ids = defaultdict[bytes, list[AccountChange]](list), frozenset(accounts)
    end, count = replica.machine.ledger_state.next_position, FIRST_JOB_ROWS
    while end:
        job = partial(
            _scan_changes, replica.machine, account_ids, limited_accounts, moment_ns, max(0, end - count), end
        )
        changes, end = await replica.read(CURRENT_STATE, deadline_s, job, is_short=count == FIRST_JOB_ROWS)
        for account, change in reversed(changes):
            changes_by_account[account].append(change)
        count = min(4 * count, JOB_ROWS_MAX)
    return changes_by_account


def _scan_changes(
    machine: StateMachine,
    accounts: frozenset[bytes],
    limited_accounts: Collection[bytes],
    moment_ns: int,
    first: int,
    end: int,
) -> tuple[list[tuple[bytes, AccountChange]], int]:
    """Return the changes to `accounts` in journal positions `first` to `end` that were booked after `moment_ns`.

    Also returns the position before which the backward scan must continue, or 0 if it is done. The scan can stop at a
    row stored before `moment_ns`, because no row is booked later than it is stored. Runs on the apply thread.
    """
    if (hot_position := machine.store.journal.hot_start.position) < end:
        first = max(first, hot_position)  # The hot rows may already end the scan.
    loader, positions = machine.loader, np.arange(first, end, dtype=np.uint64)
    rows, id_low_words = loader.stored_rows_at(positions).rows, ids_to_words([*accounts])[:, 0]
    is_later = rows[:, TIMESTAMP] > np.uint64(moment_ns)
    may_change_account = is_later & (rows.view(np.uint8)[:, KIND_BYTE] < Kind.ANNOTATE)
    matches = np.flatnonzero(may_change_account & np.isin(rows[:, [DEBIT, CREDIT]], id_low_words).any(axis=1))
    changes = list[tuple[bytes, AccountChange]]()
    if len(matches):
        steps = loader.transaction_states.read_step_details(rows[matches], positions[matches])
        booked_events = unpack(loader.rows_with_booking_times(positions[matches]).tobytes())
        row_fields = rows[matches, TIMESTAMP].tolist(), steps.sides.tolist(), steps.released_amount.tolist()
        for event, stored_ns, sides, returned_words in zip(booked_events, *row_fields, strict=True):
            has_effect = took_effect(event.outcome) and event.step != Step.RESERVE and not event.is_account_command
            if event.kind == Kind.UPDATE_ACCOUNT and took_effect(event.outcome):
                changes.append((event.debit, AccountChange(stored_ns, event, 0, None)))
            elif (
                _reservation_deadline_ns(machine, event) if event.kind == Kind.EXPIRE else event.timestamp * has_effect
            ) > moment_ns:
                groups, deltas = _compute_effects(machine, event, sides, join_words(returned_words))
                for side, account in enumerate((event.debit, event.credit)):
                    if groups[side] == machine.ledger_state.group and account in accounts:
                        since_ns = _counted_since_ns(machine, event) if account in limited_accounts else 0
                        changes.append((account, AccountChange(stored_ns, event, side, deltas[side], since_ns)))
    return changes, first if is_later[0] else 0


def _reservation_deadline_ns(machine: StateMachine, expiry: Event) -> int:
    """Return a reservation's deadline, measured from the time at which its coordinator decided it."""
    records = look_up_ids(machine, ids_to_words([expiry.id]))
    (reservation,) = unpack(records.rows.tobytes())
    return int(records.statuses[0, ADJUSTED_DEADLINE_NS]) or reservation.timestamp + reservation.timeout_s * NS_PER_S


def _counted_since_ns(machine: StateMachine, event: Event) -> int:
    """Return the time at which the original payment of `event` started to count against velocity limits.

    The original payment is the POST or RESERVE that `event` belongs to or depends on. It counts from its first journal
    row in this group. If it is exempt from limits, the result is 0, which is before every day and month.
    """
    if event.flags & Flag.LIMIT_EXEMPT:
        return 0
    is_raise = event.kind == Kind.ADJUST and to_signed(event.amount) > 0
    is_counted_itself = is_raise or event.kind in (Kind.POST, Kind.RESERVE)
    if is_counted_itself and event.step in (Step.NONE, Step.DECIDE):
        return event.timestamp
    transfer_id = event.id if is_counted_itself else event.followed
    while (position := machine.loader.find_positions(ids_to_words([transfer_id])))[0] >= 0:
        (event,) = unpack(machine.loader.stored_rows_at(position.astype(np.uint64)).rows.tobytes())
        if event.kind != Kind.COMMIT or is_forced_commit(event):
            break
        transfer_id = event.followed
    return 0 if event.flags & Flag.LIMIT_EXEMPT else event.timestamp


def _compute_effects(
    machine: StateMachine, event: Event, sides: list[int], returned: int
) -> tuple[list[int], tuple[AccountCounters | None, AccountCounters | None]]:
    """Return the groups that own a journal row's debit and credit accounts, and the row's change to each account's
    totals.

    `returned` is the amount that a two-phase commit step returned from its reservation. Other rows record neither that
    amount nor the groups, so both are looked up from the reservation.
    """
    amount, kind, loader = event.amount, event.kind, machine.loader
    if kind == Kind.REVERSE:
        return sides, (AccountCounters(credits_posted=amount), AccountCounters(debits_posted=amount))
    if is_forced_commit(event):
        if (freed := _find_freed_amount(machine, event) if event.step == Step.NONE else returned) is None:
            return sides, (None, None)
        return sides, (AccountCounters(amount, 0, -freed, 0), AccountCounters(0, amount, 0, -freed))
    if (
        kind in (Kind.COMMIT, Kind.RELEASE, Kind.EXPIRE)
        and event.step == Step.NONE
        and not event.flags & Flag.KEEP_REST
    ):
        reservation_id = ids_to_words([event.followed])
        position = loader.find_positions(reservation_id).astype(np.uint64)
        reservation = loader.stored_rows_at(position).rows
        if kind == Kind.EXPIRE:
            sides = loader.transaction_states.read_step_details(reservation, position).sides[0].tolist()
        elif loader.versions_at(position)[0] < COMMITTED_TOTALS_VERSION:
            return sides, (None, None)
        returned = join_words(compute_uncommitted_amounts(machine, reservation_id, reservation)[0])
    posted_amount = amount if kind in (Kind.POST, Kind.COMMIT) else 0
    reserved_change = {Kind.POST: 0, Kind.RESERVE: amount, Kind.ADJUST: to_signed(amount), Kind.EXPIRE: -amount}.get(
        Kind(kind), -posted_amount - returned
    )
    return sides, (
        AccountCounters(posted_amount, 0, reserved_change, 0),
        AccountCounters(0, posted_amount, 0, reserved_change),
    )


def _find_freed_amount(machine: StateMachine, commit: Event) -> int | None:
    """Return how much of its reservation a local forced commit freed, or None if the totals do not show that."""
    loader, reservation_id = machine.loader, ids_to_words([commit.followed])
    position = loader.find_positions(reservation_id).astype(np.uint64)
    reservation = loader.stored_rows_at(position).rows
    if loader.versions_at(position)[0] < COMMITTED_TOTALS_VERSION:
        return None
    uncommitted = to_signed(join_words(compute_uncommitted_amounts(machine, reservation_id, reservation)[0]))
    has_expired = loader.ids.read_dependent_totals(reservation_id).ended[0] == ReservationEnd.EXPIRED
    if commit.flags & Flag.KEEP_REST:
        return None if has_expired or uncommitted < 0 else commit.amount
    return 0 if has_expired else uncommitted + commit.amount  # Such a commit before the expiry would have ended it.


def _undo_change(snapshot: AccountSnapshot, row_index: int, change: AccountChange, delta: AccountCounters) -> None:
    """Undo one journal row's effect on an account's copied balances and velocity limit totals."""
    subtract_change(snapshot, row_index, delta)
    if limits := snapshot.limits.get(row_index):
        counted_amount = -sum(delta) if change.event.kind == Kind.REVERSE else sum(delta)
        # A forced commit counts its amount at its own time, and refunds the reservation's.
        own_amount = change.event.amount if is_forced_commit(change.event) else 0
        limit = subtract_from_limit(limits[change.side], counted_amount - own_amount, change.counted_since_ns)
        limits[change.side] = subtract_from_limit(limit, own_amount, change.event.timestamp)
