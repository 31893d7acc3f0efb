"""The types that a leader's pipeline works on: a write, its caller, its kind, and the queue in which it waits.

A `Write` is one request on its way to the log. It has *items*, such as transfers or steps, which only its `WriteKind`
understands. A log record takes a `Slice` of consecutive items from each of several writes. Use this module only on the
event loop.
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from enum import Enum
from itertools import compress, groupby
from math import inf
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt

from engine.config import LimitsConfig
from engine.core.accounts.amounts import has_amounts
from engine.core.cross_group.runs.request import RunRequest
from engine.core.cross_group.step_record import StepRecord
from engine.core.formats.log_record import Caller as LoggedCaller
from engine.core.formats.log_record import RecordKind
from engine.core.formats.records import KIND_BYTE, RECORD_BYTES, Kind, Words
from engine.core.formats.tagged_settings import AccountSettings, encode_tagged_settings
from engine.core.ledger_state import LedgerState
from engine.core.replanning import WITHHOLDING_FLAGS
from engine.messages.texts import NO_TEXTS, Texts
from engine.rpc.faults import (
    MONEY_MAY_HAVE_MOVED,
    CallFailed,
    Fault,
    Logged,
    after_unknown,
    deadline_passed,
    outcome_unknown,
    overloaded,
)
from engine.storage.apply.record_applier import Results

LOG: Final = logging.getLogger(__name__)

Request: TypeAlias = Words | StepRecord | RunRequest
"""The items of a kind with rows, in the form that the ledger's lookups take."""
AnyWrite: TypeAlias = "Write[Any, Any]"
Lane: TypeAlias = "OrderedDict[AnyWrite, None]"
"""The waiting writes of one priority, oldest first."""

CONTINUATION_BYTES_FACTOR: Final = 2
"""Writes that continue open transactions may fill a queue to this multiple of its limit."""
EXPIRED_IN_QUEUE: Final = deadline_passed(
    "the deadline passed while the request waited to be logged; retry with a longer deadline"
)
OUTCOME_UNKNOWN: Final = outcome_unknown(
    "the outcome is unknown because the log did not confirm the record; any transfer in the record may have moved "
    "money, so retry the same ids"
)


class Priority(Enum):
    """A write's queue.

    Small live batches go first, so that an end-of-day bulk job does not delay card payments.
    """

    LIVE = "live"
    BULK = "bulk"


class RouteCheck(Enum):
    """Whether the route rule can redirect a call's rows (`engine.service.api.redirects`)."""

    NONE = "none"
    """The group owns all slots, or the rows are the engine's own."""
    IN_KERNEL = "in the kernel"


class Caller(msgspec.Struct, frozen=True):
    """The identity and options of the caller that submitted a batch of transfers, account commands or two-phase commit
    steps.
    """

    identity: str
    attempt: int
    priority: Priority | None = None
    """The priority of the caller's batches. If None, the batch size decides."""
    is_shared: bool = False
    """Whether the batch combines transfers of independent callers, so that one blocked transfer must not delay the
    others.
    """
    epoch: int | None = None
    """The version of the account-to-group placement by which the request was routed, or None if it is valid under any
    placement.
    """
    is_merged: bool = False
    """Whether a router merged several calls into the batch, and will itself retry the transfers that are in doubt."""
    resends_waiting: bool = False
    """Whether the router will itself retry the transfers that wait behind an underfunded bucket of a split account."""
    is_tentative: bool = False
    """Whether a transfer that would be refused is reported as in doubt, so that the router can send it again later."""
    row_identities: tuple[str, ...] = ()
    """The identity to record for each row of several callers. It is ignored unless it has one entry per row."""
    never_waits: bool = False
    """Whether the batch is part of a combined request, which may wait only for this group's log. See `MustWait`."""
    texts: Texts = {}
    """The texts that came with a part of a combined request, which are logged ahead of any of its rows."""
    settings: CallSettings | None = None
    """The tagged settings of the batch's account commands, which are logged in the same records as their rows."""
    route_check: RouteCheck = RouteCheck.NONE
    is_router: bool = True
    """Whether the sender routes by a placement and can follow a redirect. It affects no safety check in the kernel."""
    has_unclaimed_ids: bool = False
    """Whether no router has claimed the ids, so that this group checks them (`engine.core.cross_group.id_claims`)."""
    plan_flags: int = 0
    """The bits of `engine.core.replanning.PlanFlag` for the batch's transfers."""

    @property
    def is_recovery_worker(self) -> bool:
        """Whether the caller retries steps of open transactions, as a recovery worker always does."""
        return self.epoch is None and self.attempt > 1

    @property
    def prefers_router(self) -> bool:
        """Whether the batch is a client's first attempt for several callers, which must not wait for other groups."""
        return self.is_shared and not self.is_router and self.attempt == 1

    def select_rows(self, is_selected: npt.NDArray[np.bool_]) -> Caller:
        """Return the caller of the rows that a mask selects."""
        if len(self.row_identities) != len(is_selected):
            return self
        return msgspec.structs.replace(self, row_identities=tuple(compress(self.row_identities, is_selected.tolist())))

    def list_ranges(self, first_row: int, row_count: int, total_rows: int) -> list[tuple[str, int]]:
        """Divide consecutive rows of a batch of `total_rows` by identity, and return each identity and row count."""
        if len(self.row_identities) != total_rows:
            return [(self.identity, row_count)]
        ranges = groupby(self.row_identities[first_row : first_row + row_count])
        return [(identity, len(list(rows))) for identity, rows in ranges]


class MustWait(Exception):
    """Raised instead of holding a caller that `never_waits`. None of its rows has been logged."""


SETTINGS_BYTES_TARGET: Final = 128 << 10
"""The size of the tagged settings at which a call is divided, and at which a log record takes no further call."""
_ENTRY_BYTES: Final = 6
"""The size of the row index and the length that precede each command's settings."""


class CallSettings:
    """The encoded tagged settings of one call (`engine.core.formats.tagged_settings`).

    They are found by the bytes of their command's row, because the rows are filtered, divided and logged again on their
    way to a result.
    """

    def __init__(self) -> None:
        self.by_command = dict[bytes, bytes]()
        self.size_bytes = 0
        self._has_amounts = False

    def add(self, row: bytes, settings: AccountSettings) -> None:
        """Add the call's next command. An equal later row is a replay, so the first update's settings win."""
        if settings or row[KIND_BYTE] == Kind.UPDATE_ACCOUNT:
            encoded = self.by_command.setdefault(row, encode_tagged_settings(settings) if settings else b"")
            self.size_bytes += _ENTRY_BYTES + len(encoded) if encoded else 0
            self._has_amounts |= has_amounts(settings)

    @property
    def record_bytes(self) -> int:
        """The size that the call counts toward `SETTINGS_BYTES_TARGET` in a log record.

        A call with a tagged amount fills its record, because no transfer may follow it
        (`engine.core.accounts.amounts`).
        """
        return SETTINGS_BYTES_TARGET if self._has_amounts else self.size_bytes


class MissingRows(NamedTuple):
    """Consecutive items that got a fault instead of an outcome: `rows` items from index `first`."""

    first: int
    rows: int
    fault: Fault


class Write[Items, Outcomes]:
    """One request on its way through the log. The functions `wrap_*` in `kinds` create it.

    A write ends once, either with a `fault`, or with `results` for all items that are not `missing`.
    """

    # The initial values are class attributes, because most of them never change.
    texts: Texts = NO_TEXTS
    """The descriptions and text references that must be logged with or before the items."""
    marks = b""
    """The encoded account marks to log the items with. Only writes with equal marks share a record."""
    remote_ns = 0
    """The latest timestamp of another group among the items, which the time of their record must not precede."""
    frees = False
    """Whether the write reserves no money and finishes other work, so that a nearly full disk still accepts it."""
    is_new_work = True
    """Whether an overloaded leader may refuse the write, because no open transaction depends on it."""
    can_be_paused = False
    """Whether the write only prepares single transfers, so that holding it for a cutover delays nothing else."""
    on_end: Callable[[Write[Items, Outcomes]], None] | None = None
    """Receives the ended write while a record may be half applied, so it must not propose or read the state."""

    # The pipeline sets the remaining attributes.
    fault: Fault | None = None
    has_ended = False
    log_index = 0
    """The index of the last applied record that holds any of the items."""
    first_seen_ns = admitted_bytes = next_item = in_flight = 0
    record_count = 0
    """The number of log records that may hold some of the items."""
    arrived_s = 0.0
    place: tuple[WriteQueue, Lane] | None = None
    """The queue in which the items from `next_item` on are waiting."""
    on_release: Callable[[AnyWrite], None] | None = None

    def __init__(
        self,
        kind: WriteKind,
        items: Items,
        results: Outcomes,
        caller: Caller,
        deadline_s: float,
        sizes: tuple[int, int, int],
    ) -> None:
        """`sizes` counts the items, their rows and their bytes. No item is packed after `deadline_s`, in loop time."""
        self.kind, self.items, self.results, self.caller, self.deadline_s = kind, items, results, caller, deadline_s
        self.count, self.row_count, self.queued_bytes = sizes
        self.missing: list[MissingRows] = []

    def may_be_stored(self) -> bool:
        """Return whether any item has been stored, or can still be stored. A transfer in doubt stores nothing."""
        if self.in_flight or not self.has_ended:
            return True
        return any(rows.fault.logged is not Logged.NO for rows in self.missing) or self.kind.has_outcomes(self)

    def fail(self, fault: Fault) -> None:
        """Give a fault to the items that are not in a log record yet. Most kinds then fail as a whole."""
        if not self.kind.fails_by_item:
            self.end(OUTCOME_UNKNOWN if self.record_count and fault.logged is Logged.NO else fault)
        elif self.place is not None:
            self.missing.append(MissingRows(self.next_item, self.count - self.next_item, fault))
            self.place[0].remove(self)
            if not self.in_flight:
                self.end(None)

    def settle(self, piece: Slice, fault: Fault | None) -> None:
        """Record that a slice has been applied, or that its record was lost or not accepted."""
        self.in_flight -= 1
        if fault is not None:
            if fault.logged is Logged.NO:
                self.record_count -= 1
            if not self.kind.fails_by_item:
                self.fail(fault)
            else:
                self.missing.append(MissingRows(piece.first, piece.count, fault))
        if self.place is None and not self.in_flight:
            self.end(None)

    def end(self, fault: Fault | None) -> None:
        """End the write, unless it has ended. Items that are still waiting will not be logged."""
        if self.has_ended:
            return
        if self.place is not None:
            self.place[0].remove(self)
        on_end, self.on_end, self.has_ended, self.fault = self.on_end, None, True, fault
        try:
            if on_end is not None:
                on_end(self)
        except Exception:  # A failure to respond to one caller must not affect the other callers of the record.
            LOG.exception("a response could not be sent, so its caller must retry the same ids: report this as a bug")
        if self.on_release is not None:
            self.on_release(self)


class Slice(msgspec.Struct):
    """The consecutive items that one write contributes to one log record."""

    write: Any
    first: int
    count: int
    ranges: Sequence[tuple[str, int]]
    """The identity and the row count of each caller of these items."""
    is_in_order: bool = False
    """Whether these transfers must not overtake an earlier one of their write that is blocked or redirected."""


class Packed(NamedTuple):
    """The contents of a log record, without its stamp."""

    rows: Sequence[memoryview]
    payload: bytes
    callers: list[LoggedCaller]


def list_callers(slices: Iterable[Slice]) -> list[LoggedCaller]:
    """Return the caller table of a record whose rows come from these slices, in order."""
    entries, first_row = list[LoggedCaller](), 0
    for piece in slices:
        caller, is_in_order = piece.write.caller, piece.is_in_order
        is_unrouted = is_in_order and not caller.is_router and caller.route_check is RouteCheck.IN_KERNEL
        plan_flags = caller.plan_flags & WITHHOLDING_FLAGS
        flags = is_in_order, is_in_order and caller.is_tentative, is_unrouted, caller.has_unclaimed_ids, plan_flags
        for identity, count in piece.ranges:
            if count:
                entries.append(
                    LoggedCaller(first_row, count, identity, piece.write.first_seen_ns, caller.attempt, *flags)
                )
                first_row += count
    return entries


@dataclass(frozen=True, eq=False, slots=True, kw_only=True)
class WriteKind:
    """Everything that distinguishes one kind of write. `kinds.KINDS` is the table of all kinds."""

    noun: str
    """The plural noun by which error messages name the items."""
    record_kind: RecordKind
    version: int | None = None
    """The format version of the records, or None for the newest version that the upgrade gate allows."""
    bytes_max: Callable[[LimitsConfig], int]
    """Returns the size at which the queue refuses new work."""
    bytes_target: Callable[[WriteQueue], int]
    """Returns the size of a full record. Behind another record, a record waits until it is half full."""
    validate: Callable[[AnyWrite, LedgerState], None] | None = None
    """Raises `CallFailed` if the group must not admit a write. The ledger rules run later, when a record is applied."""
    select_new_rows: Callable[[AnyWrite, int], Words] | None = None
    """Returns the rows that a group would be the first to store. That group must own their ids, or have claims."""
    needs_newest_version: Callable[[AnyWrite], bool] = lambda _: False
    """Returns whether the previous release would reject a write, which must then wait for the upgrade gate."""
    fill: Callable[[WriteQueue], list[Slice]]
    """Takes the contents of the next record from the queue. They are empty only if every waiting write had expired."""
    pack: Callable[[list[Slice]], Packed]
    respond: Callable[[list[Slice], Results], None] | None = None
    """Stores the results of an applied record in its writes."""
    is_urgent: Callable[[AnyWrite, LimitsConfig], bool] = lambda write, _: not write.is_new_work
    view_rows: Callable[[AnyWrite], Request] | None = None
    """Returns the items of a kind with rows. Only such writes need room in the tables, or cold history."""
    fails_by_item: bool = False
    """Whether failed items become `Write.missing`, even if all fail. Otherwise any fault ends the whole write."""
    has_outcomes: Callable[[AnyWrite], bool] = lambda write: write.record_count > 0
    """Returns whether an ended write may have stored anything."""
    list_remote_times: Callable[[AnyWrite], npt.ArrayLike] | None = None
    """Returns the timestamps of other groups, for a kind whose items are parts of cross-group transactions."""
    outlasts_deadline: bool = False
    """Whether a write waits for its proposed record even after its deadline."""


class WriteQueue:
    """The bounded queue in which the writes of one kind wait for a log record, at two priorities.

    Under overload the queue refuses only new work, because finishing an open cross-group transaction frees reserved
    money and saves the work that was already spent on it.
    """

    def __init__(
        self, kind: WriteKind, limits: LimitsConfig, loop: asyncio.AbstractEventLoop, may_block: Callable[[], bool]
    ) -> None:
        """`may_block` returns whether a transfer of the next record may have to wait for another group."""
        self.kind, self.limits, self.loop, self.may_block = kind, limits, loop, may_block
        self.bytes_max = kind.bytes_max(limits)
        self.target_rows = limits.log_record_bytes_target // RECORD_BYTES or 1
        """The number of transfers at which a record is full while live calls are waiting."""
        self.urgent: Lane = OrderedDict()
        self.ordinary: Lane = OrderedDict()
        self.waiting_bytes = self.records_in_flight = self.items_in_flight = 0
        self.refused_bytes = 0
        """The total size of the writes that were refused for overload since the process started."""
        self.urgent_s, self.urgent_streak = -inf, 0
        """When an urgent write last waited, and for how many records in a row such writes have overtaken others."""

    @property
    def age_s(self) -> float:
        """How long the oldest write has waited."""
        lanes = self.urgent, self.ordinary
        return max((self.loop.time() - next(iter(lane)).arrived_s for lane in lanes if lane), default=0.0)

    def require_room(self, write: AnyWrite) -> None:
        """Raise `CallFailed` (RESOURCE_EXHAUSTED) if the queue is too full or too slow for a write."""
        if not self.waiting_bytes:
            return
        lane = self.urgent if self.kind.is_urgent(write, self.limits) else self.ordinary
        age_ms = 1000 * (self.loop.time() - next(iter(lane)).arrived_s) if lane and write.is_new_work else 0
        bytes_max = self.bytes_max if write.is_new_work else CONTINUATION_BYTES_FACTOR * self.bytes_max
        if self.waiting_bytes + write.queued_bytes > bytes_max:
            problem = f"full: {self.waiting_bytes} bytes of {self.kind.noun} are waiting"
        elif age_ms > self.limits.queue_age_ms_max:
            problem = f"too slow: {self.kind.noun} have waited {int(age_ms)} ms"
        else:
            return
        self.refused_bytes += write.queued_bytes
        raise CallFailed(overloaded(f"the write queue is {problem} to be logged; slow down"))

    def append(self, write: AnyWrite) -> None:
        """Queue a write, after `require_room`."""
        lane = self.urgent if self.kind.is_urgent(write, self.limits) else self.ordinary
        lane[write], write.place, write.arrived_s = None, (self, lane), self.loop.time()
        self.waiting_bytes += write.queued_bytes
        if self.urgent:
            self.urgent_s = write.arrived_s

    def peek(self, *lanes: Lane) -> AnyWrite | None:
        """Return the next write of these lanes, or of both, after failing the writes whose deadlines have passed."""
        for lane in lanes or (self.urgent, self.ordinary):
            while lane:
                if self.loop.time() < (write := next(iter(lane))).deadline_s:
                    return write
                write.fail(EXPIRED_IN_QUEUE)
        return None

    def take(self, write: AnyWrite, count: int, size_bytes: int, ranges: Sequence[tuple[str, int]] = ()) -> Slice:
        """Move the next items of a write into the record that is being filled."""
        piece = Slice(write, write.next_item, count, ranges)
        write.next_item += count
        write.queued_bytes -= size_bytes
        write.in_flight += 1
        write.record_count += 1
        self.waiting_bytes -= size_bytes
        self.items_in_flight += count
        if write.next_item == write.count:
            self.remove(write)
        return piece

    def remove(self, write: AnyWrite) -> None:
        """Drop the items of a write that are still waiting."""
        if write.place is not None:
            del write.place[1][write]
            self.waiting_bytes -= write.queued_bytes
            write.place = None

    def fail_all(self, fault: Fault) -> None:
        """Give a fault to all items that are still waiting."""
        for write in [*self.urgent, *self.ordinary]:
            write.fail(fault)


class WriteScope:
    """A context manager that keeps a call from being reported as "not logged" after any of its work may be stored.

    A caller may resend a payment that was not logged under a new id. However, a call can fail after it has reached the
    log, in code that cannot know this. For example, a request logs the RESERVE steps of two payments. One step finds
    its bucket underfunded and is submitted again, and the full queue rejects it. The other payment will still post.

    Every handler that writes therefore runs in a scope, which its tasks inherit. The pipeline adds each write that it
    admits to the current scope. A fault that leaves the scope keeps "not logged" only if none of them may be stored.
    """

    __slots__ = ("_token", "checks")

    def __init__(self, *earlier_writes: AnyWrite) -> None:
        self.checks: list[Callable[[], bool]] | None = [write.may_be_stored for write in earlier_writes]
        """None after the call has ended, because a task that it started may serve other calls indefinitely."""

    def __enter__(self) -> None:
        """Make this the current scope."""
        self._token = _CURRENT_SCOPE.set(self)

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        """End the scope, and replace an error that wrongly claims that nothing was logged."""
        checks, self.checks = self.checks or [], None
        if _CURRENT_SCOPE.get() is self:  # The garbage collector closes an abandoned coroutine in another context.
            _CURRENT_SCOPE.reset(self._token)
        if isinstance(error, CallFailed | MustWait) and any(may_be_stored() for may_be_stored in checks):
            fault = after_unknown(error.fault) if isinstance(error, CallFailed) else _PARTLY_LOGGED
            raise CallFailed(fault._replace(logged=Logged.UNKNOWN)) from error


def add_to_scope(may_be_stored: Callable[[], bool]) -> None:
    """Add some work to the scope of the running call, if there is one."""
    if (scope := _CURRENT_SCOPE.get()) is not None and scope.checks is not None:
        scope.checks.append(may_be_stored)


_CURRENT_SCOPE: Final = ContextVar[WriteScope | None]("write_scope", default=None)
_PARTLY_LOGGED: Final = outcome_unknown(f"only a part of the request was logged; {MONEY_MAY_HAVE_MOVED}")
