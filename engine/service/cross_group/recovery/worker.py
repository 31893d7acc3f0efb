"""The recovery worker, with which each leader finishes the open cross-group transactions in its own log.

The worker scans the transactions that its group has prepared, oldest first and one page at a time. The pure driver that
routers use chooses the steps: prepare the missing participants, decide, and deliver the decision. Each transaction
first gets a grace period, because a live router is faster. A new leader needs none of the worker's memory, because open
transactions are in the log and every step is idempotent.
"""

import asyncio
import logging
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Iterable, Sequence, Set
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from engine.core.cross_group.chain_expiries import build_reservation_query, list_expiry_steps, list_open_reservation_ids
from engine.core.cross_group.driver import DriverContext, next_steps, record_response
from engine.core.cross_group.plan import PlannedTransaction, contains_original
from engine.core.cross_group.states import State, Step, StepCommand, TransactionState
from engine.core.cross_group.step_record import step_time_ns
from engine.core.cross_group.step_responses import IN_DOUBT, SHORT, StepReply
from engine.core.cross_group.withdrawal import omit_fences
from engine.core.formats.records import Words
from engine.core.kernel.arrays import TRANSACTION_HIGH_WATER
from engine.core.outcomes import Outcome
from engine.formatting import NS_PER_S
from engine.rpc.faults import MILLISECOND_NS
from engine.service.applying.fetching import run_on_readable
from engine.service.cross_group.recovery.deadlines import PollRotation
from engine.service.cross_group.recovery.step_sender import PROBE_COMMANDS_MAX, RecoveryStepSender
from engine.service.in_doubt.deadlocks import (
    DeadlockPreventer,
    Priority,
    read_blocker_report,
)
from engine.service.in_doubt.prepare_gate import PrepareGate
from engine.service.replica import Replica
from engine.storage.apply.state_machine import StateMachine
from engine.storage.cross_group.open_transactions import (
    COORDINATOR_COLUMN,
    REFERENCE_COLUMNS,
    OpenReferences,
    OpenTransaction,
)
from engine.storage.cross_group.open_transactions import POSITION_COLUMN as OPEN_POSITION

LOG: Final = logging.getLogger(__name__)

SCAN_INTERVAL_S: Final = 0.1
"""Interval between scans of the open transactions."""
PAGE_TRANSACTIONS_MAX: Final = 512
"""Maximum number of open cross-group transactions that the recovery worker reads per page of a scan."""
ACTIVE_TRANSACTIONS_MAX: Final = 4096
"""Maximum number of transactions that are recovered concurrently."""
TRANSACTIONS_PER_YIELD_MAX: Final = 64
"""Number of transactions examined before the worker yields to the event loop."""
SHORTFALL_RETRY_DELAY_S: Final = 0.5
"""Delay before retrying a transaction for which a split account's bucket was underfunded."""
SHORTFALL_WAIT_S_MAX: Final = 5.0
"""How long a bucket may stay underfunded for a transaction before the worker withdraws the transaction.

The time counts from when the worker first saw the shortfall. The worker also waits for the transaction's own deadline,
because a recall may be waiting for slow groups.

The same limit applies to an in-doubt transaction that keeps this group from logging a cutover. This group accepts no
step that involves the new group until then, and the transaction may be waiting for exactly such a step.
"""
PLAUSIBLE_ABORT_DELAYS_NS: Final = range(-10_000_000_000, 300_000_000_000)
"""The times from a prepare to its abort deadline that a group believes. The deadline comes from the driver's clock."""
OWN_ABORT_DELAY_NS: Final = 30_000_000_000
"""The time from a prepare to its abort deadline if the driver's clock is far from this group's time."""
FIRST_PAGE_CURSOR: Final = -1

_CommandKey = tuple[Step, int, bytes, int, int]


class RecoverableTransaction(NamedTuple):
    """A cross-group transaction that awaits its coordinator's decision, or that has an overdue reservation."""

    position: int
    """The transaction's journal position, which also serves as the paging cursor."""
    deadline_ns: int
    """The deadline that applies in the transaction's current state.

    In state RESERVED (prepared), it is the abort deadline by the clock of its driver, and 0 means never. In
    state HELD (an open reservation), it is the reservation's deadline.
    """
    logged: TransactionState
    """The transaction's state as this group has logged it."""
    overdue_legs: tuple[int, ...] = ()
    """The legs of a long chain whose reservations are overdue (`engine.core.cross_group.chain_expiries`)."""
    caller: str = ""
    """The caller that has sent a prepared transaction, or "" if that caller is unknown."""
    plan_flags: int = 0
    """The flags of `engine.core.replanning` with which a prepared transaction may have been sent."""

    @property
    def own_deadline_ns(self) -> int:
        """The deadline in this group's time, or 0 if there is none."""
        is_foreign = self.logged.state is State.RESERVED and self.deadline_ns != 0
        if is_foreign and self.deadline_ns - self.logged.timestamp_ns not in PLAUSIBLE_ABORT_DELAYS_NS:
            return self.logged.timestamp_ns + OWN_ABORT_DELAY_NS
        return self.deadline_ns

    @classmethod
    def from_stored(cls, stored: OpenTransaction) -> RecoverableTransaction:
        """Convert the store's description of an open transaction."""
        details = stored.overdue_legs, stored.caller, stored.plan_flags
        return cls(stored.position, stored.deadline_ns, stored.stored_state, *details)


ReadPage = Callable[[int, int, Set[int]], Awaitable[Sequence[RecoverableTransaction]]]
"""Reads a page of open transactions after a journal position, in position order, from this replica's applied state.

The arguments are the position, the page size and the unresponsive groups. The page may include only a few of the
transactions that those groups coordinate.
"""


class _Shortfall(NamedTuple):
    """The first and the latest time, in ns, at which a split account's bucket had too little money for a
    transaction.
    """

    since_ns: int
    last_seen_ns: int


class _RecoveryAttempt:
    """One attempt to finish a transaction: the known state of each group and the commands sent so far.

    Each command is sent once per attempt. The next scan may send it again.
    """

    __slots__ = ("begun_ns", "facts", "group", "opened", "outstanding", "sent", "states", "unheard", "waits_for")

    def __init__(self, transaction: RecoverableTransaction, facts: DriverContext, group: int, started_ns: int) -> None:
        self.opened, self.facts, self.group, self.begun_ns = transaction, facts, group, started_ns
        self.states: dict[int, TransactionState] = {group: transaction.logged}
        self.sent: set[_CommandKey] = set()
        self.outstanding = 0
        self.waits_for: set[int] = set()
        self.unheard: set[int] = set()
        """The groups with an outstanding status query.

        No other command is sent until each query to a responsive group is answered or fails.
        """

    def status_queries(self) -> list[StepCommand]:
        """Return the status queries to send before withdrawing an overdue transaction.

        If all participants of an overdue transaction have prepared, it is decided normally instead.
        """
        state = self.opened.logged
        may_end = self.facts.is_overdue and state.state is State.RESERVED
        participants = state.transaction.participants if may_end else ()
        return [StepCommand(Step.ASK, group, state.transaction) for group in participants if group not in self.states]

    def take_new_commands(self) -> list[StepCommand]:
        """Return the next two-phase commit commands that this recovery attempt has not sent yet, and mark them
        as sent.
        """
        new_commands = []
        for command in () if self.unheard else self._choose_commands():
            key = (command.step, command.group, command.transaction.digest, command.leg, command.attempt_ns)
            if key not in self.sent:
                self.sent.add(key)
                new_commands.append(command)
        return new_commands

    def _choose_commands(self) -> Sequence[StepCommand]:
        transaction, legs = self.opened.logged.transaction, self.opened.overdue_legs
        if not legs:
            return next_steps(transaction, self.states, self.facts)
        if (reported := self.states.get(transaction.coordinator)) is None:
            return [build_reservation_query(transaction, legs)]
        return list_expiry_steps(transaction, legs, self.group, reported)

    def command_timestamp(self, command: StepCommand) -> int:
        """Return the timestamp to send with a command."""
        return step_time_ns(command, self.states, self.opened.deadline_ns)


class RecoveryWorker:
    """Finishes open cross-group transactions while this replica is the leader. Use it only on the event loop."""

    def __init__(
        self,
        group: int,
        pages: Sequence[ReadPage],
        sender: RecoveryStepSender,
        *,
        is_leader: Callable[[], bool],
        clock_ns: Callable[[], int],
        grace_ns: int,
        deadlocks: DeadlockPreventer | None = None,
        is_missing_cutover: Callable[[], bool] = lambda: False,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
        record_open: Callable[[int, list[bytes], int, int], None] = lambda *_: None,
    ) -> None:
        """Set up the worker for `group`.

        Each of `pages` reads one kind of open transaction. `is_missing_cutover` reports whether accounts have moved in
        a cutover that this group has not logged yet. `sleep` waits between two scans. `record_open` is
        `DeadlineSuspender.record_open`.
        """
        self._is_missing_cutover, self._sleep, self._record_open = is_missing_cutover, sleep, record_open
        self._group, self._pages, self._sender = group, pages, sender
        self._is_leader, self._clock_ns, self._grace_ns = is_leader, clock_ns, grace_ns
        self._deadlocks = deadlocks or DeadlockPreventer(clock_ns, PrepareGate(clock_ns))
        self._deadlocks.blocking_groups = self.blocking_groups
        self._contacted_groups, self._previously_contacted_groups = set[int](), set[int]()
        """The groups that were sent commands during the current scan and during the previous scan."""
        self._active: dict[bytes, _RecoveryAttempt] = {}
        self._attempt_ended = asyncio.Event()
        self._scan_task: asyncio.Task[None] | None = None
        self.waits_for: dict[bytes, frozenset[int]] = {}
        """The groups that did not respond in the last attempt, by transaction id.

        Holds at most `ACTIVE_TRANSACTIONS_MAX` entries.
        """
        self._shortfalls: dict[bytes, _Shortfall] = {}
        """When each transaction first and last hit an underfunded bucket of a split account, by transaction id.

        Holds at most `ACTIVE_TRANSACTIONS_MAX` entries.
        """

    def start(self) -> None:
        """Start the periodic scan for open cross-group transactions."""
        self._scan_task = asyncio.create_task(self._scan_periodically(), name="courier")

    def stop(self) -> None:
        """Stop scanning and sending. The next leader finishes the transactions that remain open."""
        if self._scan_task is not None:
            self._scan_task.cancel()
        self._sender.close()

    def blocking_groups(self, chain_id: bytes) -> frozenset[int]:
        """Return the groups that did not respond during the last attempt to finish a transaction."""
        return self.waits_for.get(chain_id, frozenset())

    async def scan(self) -> None:
        """Start recovery of every open cross-group transaction that its router has not finished within the grace
        period.
        """
        open_ids = set[bytes]()
        self._contacted_groups, self._previously_contacted_groups = set(), self._contacted_groups
        for read_page in self._pages:
            await self._scan_pages(read_page, open_ids)
        for chain_id in [tracked_id for tracked_id in self.waits_for if tracked_id not in open_ids]:
            del self.waits_for[chain_id]  # the transaction has finished
        for chain_id in [tracked_id for tracked_id in self._shortfalls if tracked_id not in open_ids]:
            del self._shortfalls[chain_id]

    async def _scan_pages(self, read_page: ReadPage, open_ids: set[bytes]) -> None:
        page_cursor = FIRST_PAGE_CURSOR
        while self._is_leader():
            page = await read_page(page_cursor, PAGE_TRANSACTIONS_MAX, self._unresponsive_groups)
            await self._recover_page(page)
            open_ids.update(transaction.logged.transaction.transaction_id for transaction in page)
            if not page or not self._is_past_grace(page[-1]):
                return
            page_cursor = max(transaction.position for transaction in page)

    @property
    def _unresponsive_groups(self) -> set[int]:
        """The groups that were contacted recently and did not respond.

        Older failures do not count, because a group that is skipped forever would never be seen to recover.
        """
        return self._sender.unresponsive_groups & (self._contacted_groups | self._previously_contacted_groups)

    def drive_now(self, transactions: Iterable[RecoverableTransaction]) -> None:
        """Start recovery of transactions that a request is waiting for, ignoring the grace period, as capacity
        allows.
        """
        for transaction in transactions:
            chain_id = transaction.logged.transaction.transaction_id
            if (
                chain_id not in self._active
                and len(self._active) < ACTIVE_TRANSACTIONS_MAX
                and not self._is_backing_off(chain_id)
            ):
                self._start_attempt(transaction)

    async def _scan_periodically(self) -> None:
        while True:
            await self._sleep(SCAN_INTERVAL_S)
            try:
                await self.scan()
            except Exception:
                LOG.exception(
                    "the scan of open cross-group transactions failed and will be repeated; if it keeps failing, "
                    "report this as a bug"
                )

    def _is_past_grace(self, transaction: RecoverableTransaction) -> bool:
        return transaction.logged.timestamp_ns + self._grace_ns <= self._clock_ns()

    async def _recover_page(self, page: Sequence[RecoverableTransaction]) -> None:
        for index, transaction in enumerate(page):
            while len(self._active) >= ACTIVE_TRANSACTIONS_MAX:
                self._attempt_ended.clear()
                await self._attempt_ended.wait()
            chain_id = transaction.logged.transaction.transaction_id
            if chain_id not in self._active and self._is_past_grace(transaction) and not self._is_backing_off(chain_id):
                self._start_attempt(transaction)
            if index % TRANSACTIONS_PER_YIELD_MAX == TRANSACTIONS_PER_YIELD_MAX - 1:
                await asyncio.sleep(0)

    def _is_backing_off(self, chain_id: bytes) -> bool:
        """Return whether a transaction's recovery must wait because a split account's bucket recently had too little
        money for it.

        Retries are delayed because each one costs the other group a log record.
        """
        shortfall = self._shortfalls.get(chain_id)
        return shortfall is not None and self._clock_ns() < shortfall.last_seen_ns + int(
            SHORTFALL_RETRY_DELAY_S * NS_PER_S
        )

    def _start_attempt(self, transaction: RecoverableTransaction) -> None:
        now_ns = self._clock_ns()
        is_overdue = 0 < transaction.own_deadline_ns <= now_ns
        context = DriverContext(self._group, is_overdue, may_be_replanned=bool(transaction.plan_flags))
        attempt = _RecoveryAttempt(transaction, context, self._group, now_ns)
        self._active[transaction.logged.transaction.transaction_id] = attempt
        queries = attempt.status_queries()
        attempt.unheard = {query.group for query in queries} - self._sender.unresponsive_groups
        self._advance(attempt, queries)

    def _advance(self, attempt: _RecoveryAttempt, queries: Sequence[StepCommand] = ()) -> None:
        commands = [*queries, *attempt.take_new_commands()]
        attempt.outstanding += len(commands)
        for command in commands:
            self._contacted_groups.add(command.group)
            on_reply = partial(self._finish_command, attempt)
            time_ns, opened = attempt.command_timestamp(command), attempt.opened
            self._sender.send(command, time_ns, on_reply, opened.caller, opened.plan_flags)
        self._end_if_idle(attempt)

    def _record_reply(self, attempt: _RecoveryAttempt, command: StepCommand, reply: StepReply) -> None:
        logged, is_blocked = reply.logged, reply.flags & (SHORT | IN_DOUBT)
        # The group returned the original transfer's transaction, which has a different plan. It will never accept this
        # one.
        has_plan_mismatch = logged is not None and contains_original(logged.transaction, command.transaction)
        may_stay_blocked = is_blocked and (reply.flags & SHORT or self._is_missing_cutover())
        is_stuck = may_stay_blocked and self._record_shortfall(command.transaction.transaction_id, attempt)
        doubts_plan = reply.flags & IN_DOUBT and reply.reason == Outcome.CHAIN_ABORTED  # Only a router can check it.
        if logged is not None and has_plan_mismatch:
            attempt.facts = _end_mismatched_plan(attempt.facts, command.transaction, logged.transaction)
        if is_stuck or doubts_plan:
            attempt.facts = attempt.facts._replace(must_withdraw=True)
        elif is_blocked and (report := read_blocker_report(reply)) is not None:
            self._prevent_deadlock(attempt, report)
        attempt.waits_for.discard(command.group)
        if not has_plan_mismatch:
            record_response(attempt.states, command.group, logged)
        if self._group not in omit_fences(attempt.states):
            # The transaction has stepped back, and only its router prepares it again.
            attempt.facts = attempt.facts._replace(must_withdraw=True)

    def _prevent_deadlock(self, attempt: _RecoveryAttempt, report: Priority) -> None:
        """Make a blocked transaction step back if its priority does not let it wait."""
        opened, latency_ns = attempt.opened, self._clock_ns() - attempt.begun_ns
        if opened.logged.state is not State.RESERVED:
            return
        if self._deadlocks.must_withdraw(opened.logged, opened.deadline_ns, report, latency_ns):
            attempt.facts = attempt.facts._replace(must_withdraw=True)

    def _finish_command(self, attempt: _RecoveryAttempt, command: StepCommand, reply: StepReply | None) -> None:
        if reply is None:
            attempt.waits_for.add(command.group)
        else:
            self._record_reply(attempt, command, reply)
        attempt.outstanding -= 1
        attempt.unheard.discard(command.group)
        if command.step is Step.EXPIRE and attempt.outstanding:
            return  # An expiry leads to no further command, and choosing commands examines every leg.
        try:
            self._advance(attempt)
        except Exception:  # one failing transaction must not block the others in the same request
            LOG.exception(
                "recovery of cross-group transaction %s failed unexpectedly; if `posting-engine open` keeps listing "
                "the transaction, report this as a bug",
                attempt.opened.logged.transaction.transaction_id.hex(),
            )
            self._end_if_idle(attempt)

    def _record_shortfall(self, chain_id: bytes, attempt: _RecoveryAttempt) -> bool:
        """Record that a split account's bucket has too little money for a transaction, and return whether the
        transaction must now be withdrawn.
        """
        now_ns, shortfall = self._clock_ns(), self._shortfalls.get(chain_id)
        since_ns = shortfall.since_ns if shortfall else now_ns
        if shortfall is not None or len(self._shortfalls) < ACTIVE_TRANSACTIONS_MAX:
            self._shortfalls[chain_id] = _Shortfall(since_ns, now_ns)
        return now_ns >= max(since_ns + int(SHORTFALL_WAIT_S_MAX * NS_PER_S), attempt.opened.own_deadline_ns)

    def _end_if_idle(self, attempt: _RecoveryAttempt) -> None:
        """End a recovery attempt that has no commands in flight.

        The transaction has finished, or is waiting for a group or a deadline.
        """
        chain_id = attempt.opened.logged.transaction.transaction_id
        if attempt.outstanding or self._active.get(chain_id) is not attempt:
            return
        del self._active[chain_id]
        self.waits_for.pop(chain_id, None)
        if attempt.waits_for and len(self.waits_for) < ACTIVE_TRANSACTIONS_MAX:
            self.waits_for[chain_id] = frozenset(attempt.waits_for)
        opened, coordinator = attempt.opened, attempt.opened.logged.transaction.coordinator
        if opened.logged.state is State.HELD and (reported := attempt.states.get(coordinator)) is not None:
            self._record_open(coordinator, list_open_reservation_ids(reported), opened.deadline_ns, attempt.begun_ns)
        self._attempt_ended.set()


def _end_mismatched_plan(facts: DriverContext, own: PlannedTransaction, original: PlannedTransaction) -> DriverContext:
    """Return the context in which a worker ends a plan that a group rejects, because its original ran elsewhere.

    The plan is withdrawn, so that a retry can run under the same id. If both plans have the same coordinator, the
    worker first waits for the deadline, because a cutover that is still in progress can explain the difference.

    A single transfer is refused if its groups disagree on the original's coordinator, which takes two transfers with
    the original's id. No plan would be accepted by both groups.
    """
    has_same_coordinator = own.coordinator == original.coordinator
    if own.leg_count == 1 and not has_same_coordinator:
        return facts._replace(must_abort=facts.is_overdue)
    return facts._replace(must_withdraw=facts.must_withdraw or facts.is_overdue or not has_same_coordinator)


# The grace period: how long the recovery worker leaves an open transaction to its router.
#
# Recovering a transaction that a live router is still driving doubles the work, typically under overload. Transactions
# then take even longer, and more of them exceed the grace period. Each scan therefore notes the oldest transaction that
# is still within its grace period. If that transaction has finished by the next scan, the grace period becomes twice
# its duration, within bounds.

SLOWEST_DURATION_MULTIPLIER: Final = 2
"""How long the recovery worker leaves an open transaction to its router, as a multiple of the duration of the slowest
recent transaction.
"""
GRACE_MULTIPLIER_MAX: Final = 2
"""Longest time for which the recovery worker leaves an open transaction to its router, as a multiple of the configured
grace period.

It bounds the recovery delay after a router crashes under load.
"""
STALL_NS: Final = 1_000_000_000
"""Time after which a router is presumed to have abandoned the oldest open transaction.

Only time beyond the recovery worker's minimum grace period counts.
"""
SCAN_GAP_NS_MAX: Final = 500_000_000
"""Longest gap between two recovery scans at which the worker can still estimate how long a transaction took.

A longer gap means that nothing was open or that another replica was the leader.
"""
SLOWEST_DURATION_TTL_NS: Final = 5_000_000_000
"""How long one slow transaction extends the grace period in which the recovery worker leaves transactions to their
routers.
"""
POSITION_COLUMN: Final = 0
TIMESTAMP_COLUMN: Final = 1
"""Column of the timestamp in the array from
`engine.storage.cross_group.open_transactions.list_open_transaction_ages`.
"""


class GracePeriod:
    """Adapts how long the recovery worker leaves an open transaction to its router, based on how long routers currently
    need.

    Use it from one thread only.
    """

    def __init__(self, grace_ns: int) -> None:
        """Start at `grace_ns`, which is also the minimum grace period."""
        self._grace_ns_min = grace_ns
        self._watched: tuple[int, int] | None = None
        self._oldest, self._oldest_since_ns = -1, 0
        self._slowest_ns, self._slowest_seen_ns, self._last_scan_ns = 0, 0, 0
        self.grace_ns = grace_ns
        """The age that a transaction must reach before the recovery worker takes it over."""

    def update(self, rows: Words, now_ns: int) -> None:
        """Adapt the recovery grace period to the transactions that are open now.

        `rows` holds the journal position and timestamp of each, shape (n, 2), in any order.
        """
        if now_ns - self._last_scan_ns > SCAN_GAP_NS_MAX:
            self._watched = None
        self._last_scan_ns = now_ns
        if self._watched is not None and not (rows[:, POSITION_COLUMN] == self._watched[0]).any():
            self._record_duration(now_ns - self._watched[1], now_ns)
        if now_ns - self._slowest_seen_ns > SLOWEST_DURATION_TTL_NS:
            self._slowest_ns = 0
        self.grace_ns = max(
            self._grace_ns_min,
            min(SLOWEST_DURATION_MULTIPLIER * self._slowest_ns, GRACE_MULTIPLIER_MAX * self._grace_ns_min),
        )
        if self._is_stalled(rows, now_ns):
            self.grace_ns = self._grace_ns_min
        self._watched = self._oldest_within_grace(rows, now_ns)

    def _is_stalled(self, rows: Words, now_ns: int) -> bool:
        """Return whether the oldest open transaction appears to have been abandoned by its router.

        Only transactions past the minimum grace period count. One of them must have remained the oldest for `STALL_NS`.
        """
        overdue = rows[:, POSITION_COLUMN][rows[:, TIMESTAMP_COLUMN].view(np.int64) <= now_ns - self._grace_ns_min]
        oldest_position = int(overdue.min()) if len(overdue) else -1
        if oldest_position != self._oldest:
            self._oldest, self._oldest_since_ns = oldest_position, now_ns
        return oldest_position >= 0 and now_ns - self._oldest_since_ns >= STALL_NS

    def _record_duration(self, age_ns: int, now_ns: int) -> None:
        if age_ns >= self._slowest_ns or now_ns - self._slowest_seen_ns > SLOWEST_DURATION_TTL_NS:
            self._slowest_ns, self._slowest_seen_ns = age_ns, now_ns

    def _oldest_within_grace(self, rows: Words, now_ns: int) -> tuple[int, int] | None:
        """Return the journal position and timestamp of the oldest open transaction that is still too young for
        recovery.
        """
        is_within_grace = rows[:, TIMESTAMP_COLUMN].view(np.int64) > now_ns - self.grace_ns
        within_grace = rows if is_within_grace.all() else rows[is_within_grace]  # Usually all are, so copy nothing.
        if not len(within_grace):
            return None
        oldest_row = within_grace[within_grace[:, POSITION_COLUMN].argmin()]
        return int(oldest_row[POSITION_COLUMN]), int(oldest_row[TIMESTAMP_COLUMN])


# Paged reads of the group's open transactions, which run on the apply thread.

TRANSACTIONS_PER_JOB_MAX: Final = 64
"""Maximum number of transactions read per apply-thread job, so that records can be applied between jobs."""
INLINE_SCAN_ROWS_MAX: Final = 4096
"""The largest transaction table that is scanned on the event loop. A busy apply thread blocks the short path."""
UNSCANNED_GRACE_DIVISOR: Final = 4
"""The table is not scanned again until the oldest transaction of the last scan has used this part of the grace period.

A transaction that ends sooner neither needs recovery nor extends the grace period.
"""
RESERVATION_SCAN_INTERVAL_S: Final = 0.5
"""Interval between scans for overdue reservations.

It is long because there may be many reservations, and their timeouts are whole seconds.
"""
_NO_TRANSACTIONS: Final[OpenReferences] = np.empty((0, REFERENCE_COLUMNS), np.int64)


class OpenTransactionPager:
    """Reads pages of transactions that await their coordinator, and of reservations that are past their deadline.

    The first page of a scan lists the positions of all candidates. Each page then loads the details of its own entries.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._grace = GracePeriod(replica.identity.config.limits.courier_grace_ms * MILLISECOND_NS)
        self._next_reservation_scan_ns = self._next_transaction_scan_ns = 0
        self._waiting = self._overdue = _NO_TRANSACTIONS
        self._rotation = PollRotation(replica)

    async def read_transactions(
        self, after: int, count: int, unresponsive: Set[int]
    ) -> Sequence[RecoverableTransaction]:
        """Read up to `count` open transactions that are old enough for recovery, starting after journal position
        `after`.
        """
        if after == FIRST_PAGE_CURSOR:
            self._waiting, ledger_state = _NO_TRANSACTIONS, self._replica.machine.ledger_state
            if ledger_state.open_transaction_count and self._replica.now_ns() >= self._next_transaction_scan_ns:
                is_short = int(ledger_state.tables.counters[TRANSACTION_HIGH_WATER]) <= INLINE_SCAN_ROWS_MAX
                waiting = await self._replica.applier.run(self._list_past_grace, is_short=is_short)
                self._waiting = _limit_to_probes(waiting, unresponsive)
        return await self._load_page(self._waiting, after, count, unresponsive)

    async def read_overdue_reservations(
        self, after: int, count: int, unresponsive: Set[int]
    ) -> Sequence[RecoverableTransaction]:
        """Read the cross-group transactions of up to `count` overdue reservations, starting after journal position
        `after`.
        """
        if after == FIRST_PAGE_CURSOR:
            now_ns, machine, self._overdue = self._replica.now_ns(), self._replica.machine, _NO_TRANSACTIONS
            if now_ns >= self._next_reservation_scan_ns and machine.ledger_state.open_reservation_count:
                self._next_reservation_scan_ns = now_ns + int(RESERVATION_SCAN_INTERVAL_S * 1000) * MILLISECOND_NS
                self._overdue = _limit_to_probes(
                    await self._replica.applier.run(lambda: machine.open_queries.find_overdue(now_ns)), unresponsive
                )
        return await self._load_page(self._overdue, after, count, unresponsive)

    async def read_polled_reservations(
        self, after: int, count: int, unresponsive: Set[int]
    ) -> Sequence[RecoverableTransaction]:
        """Read the transactions of the reservations that are next in the `PollRotation`, and present them as due."""
        if after != FIRST_PAGE_CURSOR:
            return []
        references = _limit_to_probes(await self._rotation.select_page(), unresponsive)
        transactions = await self._load_page(references, after, count, unresponsive)
        return [transaction._replace(deadline_ns=self._replica.now_ns()) for transaction in transactions]

    def _list_past_grace(self) -> OpenReferences:
        """List the open transactions that are old enough for the recovery worker to take them over from their routers.

        While routers are healthy, nearly all are younger.
        """
        machine, now_ns = self._replica.machine, self._replica.now_ns()
        ages = machine.open_queries.list_open_transaction_ages()
        self._grace.update(ages, now_ns)
        until_ns = now_ns - self._grace.grace_ns
        if not len(ages):
            return _NO_TRANSACTIONS
        oldest_ns = int(ages[:, TIMESTAMP_COLUMN].min())
        self._next_transaction_scan_ns = oldest_ns + self._grace.grace_ns // UNSCANNED_GRACE_DIVISOR
        return machine.open_queries.find_waiting(until_ns) if oldest_ns <= until_ns else _NO_TRANSACTIONS

    async def _load_page(
        self, open_references: OpenReferences, after: int, count: int, unresponsive: Set[int]
    ) -> Sequence[RecoverableTransaction]:
        if not len(open_references):
            return []
        remaining_references = _select_after(open_references, after)
        if after != FIRST_PAGE_CURSOR and unresponsive:
            remaining_references = remaining_references[
                ~np.isin(remaining_references[:, COORDINATOR_COLUMN], list(unresponsive))
            ]
        transactions = list[RecoverableTransaction]()
        while len(transactions) < count and len(remaining_references):
            chunk, remaining_references = np.split(
                remaining_references, [min(TRANSACTIONS_PER_JOB_MAX, count - len(transactions))]
            )
            machine = self._replica.machine
            for stored in await run_on_readable(
                self._replica.applier, machine, partial(_describe_open, machine), chunk
            ):
                transaction = RecoverableTransaction.from_stored(stored)
                if stored.overdue_legs and transactions and transactions[-1].logged is transaction.logged:
                    legs = transactions.pop().overdue_legs + transaction.overdue_legs  # The chain spans two jobs.
                    transaction = transaction._replace(overdue_legs=legs)
                transactions.append(transaction)
        return transactions


def _select_after(open_references: OpenReferences, position: int) -> OpenReferences:
    """Return those of the references, which are in journal order, that come after `position`."""
    return open_references[bisect_right(open_references[:, OPEN_POSITION], position) :]


def _limit_to_probes(open_references: OpenReferences, unresponsive: Set[int]) -> OpenReferences:
    """Keep only a few transactions per unresponsive coordinator, as probes that detect its return.

    There may be a hundred thousand such transactions, and none can finish until the coordinator responds.
    """
    for group in unresponsive:
        open_references = np.delete(
            open_references,
            np.flatnonzero(open_references[:, COORDINATOR_COLUMN] == group)[PROBE_COMMANDS_MAX:],
            axis=0,
        )
    return open_references


def build_page_readers(replica: Replica) -> tuple[ReadPage, ...]:
    """Return a replica's page readers for open transactions, and for overdue and polled reservations."""
    pages = OpenTransactionPager(replica)
    return pages.read_transactions, pages.read_overdue_reservations, pages.read_polled_reservations


def _describe_open(machine: StateMachine, references: OpenReferences) -> list[OpenTransaction]:
    return machine.open_queries.describe_open(references)
