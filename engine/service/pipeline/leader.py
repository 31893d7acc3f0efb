"""A write's way through a group's leader. The methods of `Pipeline` are its stages, in order.

**The problem.** Syncing and replicating each transfer separately would be too slow, so many callers must share a log
record. A single payment must not wait for company, though.

**The stages.** A handler in `engine.service.api` checks a request's form and its caller's roles, and wraps it in a
`Write`. The write's `WriteKind` supplies everything that differs between transfers, steps, runs, claims and texts.

1. **Admit.** The write is refused before anything is logged, or it enters the bounded queue of its kind.
2. **Wait for the turn.** The writes of all senders gather (`engine.pacing.turns`). Behind a record in flight, the next
   record must be half full, so load makes records fuller and not more numerous. A single payment is a turn of one.
3. **Stamp.** The record gets its time and its format version, because applying it may read no clock.
4. **Pack.** The items of many writes become one record.
5. **Propose.** The log makes the record durable: it is committed after a majority has synced it.
6. **Apply.** Every replica runs the ledger rules on the committed record, which decides each outcome.
7. **Respond.** The leader stores the results in the writes, and calls their handlers.

All stages are callbacks. The coroutines, such as `submit`, only wrap them for callers that have a task.

**The invariant.** An outcome is returned only after its record is committed, and depends only on the log.

**After a crash.** Before stage 5, nothing is logged. Afterwards the outcome is unknown, so the caller retries with the
same id. A replica replays from its log the records that it had applied but not saved.

**Example.** Alice has 100, and two callers concurrently pay 70 and 50 from her account. Both rows go into one record.
Every replica posts the 70 and refuses the 50. If the leader crashes before it responds, the retries return those same
outcomes from the next leader, and Alice still has 30.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

import numpy as np

from engine import short_path
from engine.config import ClusterConfig
from engine.core.bounds import LOG_RECORD_BYTES_MAX
from engine.core.checks.validation import SingleTransferValidator
from engine.core.formats.combined_record import TEXTS_BYTES_MAX, attach_texts, can_combine, join_runs
from engine.core.formats.log_record import (
    DUPLICATES,
    DUPLICATES_NOT_COUNTED,
    FORMAT_VERSION,
    NEWEST_VERSION,
    NO_DUPLICATES,
    PREVIOUS_VERSION,
    RecordKind,
    encode_log_record,
)
from engine.core.formats.log_record import Caller as LoggedCaller
from engine.core.formats.records import Words, as_words
from engine.core.formats.texts import is_opaque_key
from engine.exit_codes import EngineStopped, ExitCode
from engine.messages.texts import NO_TEXTS, Texts
from engine.pacing.turns import RecordPacer, RoundTurns, Turns
from engine.pacing.waits import DeadlineWatch
from engine.replication.interface import IMMEDIATE_RECORD_BYTES_MAX, NotProposed, ReplicatedLog, Role
from engine.rpc.faults import (
    CALLER_CANCELLED,
    IDS_NOT_CLAIMED,
    CallFailed,
    Fault,
    Logged,
    Reason,
    invalid,
    outcome_unknown,
    overloaded,
    stale_placement,
    unavailable,
)
from engine.service.applying.applier import Applier, RecordResults
from engine.service.clocks.clock import TimestampSource, stamp_after
from engine.service.pipeline.capacity import MapBudget, Mask, TableBudget, TableRows, mask_held_rows, mask_known_ids
from engine.service.pipeline.cross_group_pause import CrossGroupPause
from engine.service.pipeline.kinds import KINDS, MARKED, RUNS, STEPS, TEXTS, TRANSFERS, wrap_texts
from engine.service.pipeline.texts import RecentTexts, Sealer, count_text_bytes, mask_rows_needing_keys, pack_texts
from engine.service.pipeline.thawing import INLINE_ROWS_MAX, Thawer
from engine.service.pipeline.transfers import (
    Transfers,
    ends_in_open_chain,
    submit_other_rows,
    wrap_rows,
)
from engine.service.pipeline.write import (
    EXPIRED_IN_QUEUE,
    OUTCOME_UNKNOWN,
    AnyWrite,
    Caller,
    Slice,
    Write,
    WriteKind,
    WriteQueue,
    add_to_scope,
)
from engine.storage.apply.record_applier import Results
from engine.storage.apply.state_machine import ALREADY_APPLIED, StateMachine
from engine.storage.cold.records import ColdChange, encode_cold_record
from engine.storage.erasure.transfer_sealing import needs_sealing

LOG: Final = logging.getLogger(__name__)


RECORD_WAIT_S_MAX: Final = 60.0
"""Timeout after which a proposed record without a result is reported as having an unknown outcome."""
APPLY_CHECK_RETRY_S: Final = 0.1
"""Delay before checking again whether a record with an unknown outcome has been applied."""
STORED_BYTES_PER_PAYLOAD_BYTE: Final = 8
"""The approximate growth of the store per byte of an ANNOTATIONS record, whose pairs are also indexed."""
DUE_SOON_NS: Final = 1_000_000_000
"""A reservation that is due within this time may expire before the next record is applied."""
_NOT_ANSWERED: Final = outcome_unknown(
    "no answer before the deadline; the write may have taken effect and moved money, so retry the same ids"
)
_MOVED: Final = stale_placement(
    "some accounts are moving to another group; retry with the current map of accounts to groups"
)
_MOVING: Final = unavailable(Reason.NOT_READY, "some accounts are moving to another group; retry now")


class WaitingPost(Protocol):
    """A shared batch that stays unparsed until its turn."""

    packed: bytes
    """The rows with which the request starts, or nothing if its transfers are protobuf messages."""

    def submit(self, valid_rows: bytes, turn_posts: list[Any]) -> None:
        """Check and admit the request. `valid_rows` need no validation. The posts of a turn share `turn_posts`."""


class Stamp(NamedTuple):
    """The header fields that the leader adds to a record."""

    time_ns: int
    version: int
    duplicates: bytes


class Proposal:
    """A log record, with the slices of each queue that it holds."""

    entry, proposed_s, size_bytes = (0, 0), 0.0, 0
    waiter: asyncio.Future[tuple[int, Results]] | None = None
    """Receives the log index and the results of a record without writes."""

    def __init__(self, record: bytes, contents: list[tuple[WriteQueue, list[Slice]]]) -> None:
        self.record, self.contents = record, contents


class Pipeline:
    """Takes the writes of one replica through its log. Use it only on the event loop."""

    def __init__(
        self,
        machine: StateMachine,
        log: ReplicatedLog,
        config: ClusterConfig,
        *,
        table_limits: TableRows,
        build_applier: Callable[..., Applier],
        clock_ns: TimestampSource,
        find_gate_fault: Callable[[str], Fault | None],
        has_buckets: Callable[[], bool],
        on_record: Callable[[], None],
        address_of: Callable[[str | None], str],
        failed: Callable[[EngineStopped], None],
    ) -> None:
        """Start with empty queues, and create the applier with `build_applier`.

        `on_record` runs after each committed record has arrived. `address_of` maps a replica's name to its API address.
        `find_gate_fault` returns the fault for a feature if the newest version may not be logged yet. `failed` receives
        errors that must end the process.
        """
        self._machine, self._log, self._limits, self._clock_ns = machine, log, config.limits, clock_ns
        self._find_gate_fault, self._has_buckets = find_gate_fault, has_buckets
        self._has_admitted_newest = False
        """Whether an admitted write needed the newest version. The gate could close again before its record."""
        self._on_record, self._address_of, self._on_fatal_error = on_record, address_of, failed
        self.before_first_record: list[Callable[[], None]] = []
        """The callbacks that must run once before this replica applies a record of its group's own log."""
        self.loop = loop = asyncio.get_running_loop()
        self.applier = build_applier(
            machine,
            log,
            loop,
            answered=self.respond,
            answered_single=self.respond_to_single,
            failed=failed,
            group_records_max=config.limits.apply_group_records_max,
        )
        self.refusal: Fault | None = None
        """The fault with which new writes are refused, or None if they are admitted."""
        self.admitted: dict[AnyWrite, None] = {}
        """The admitted writes that have not ended."""
        self.queues = {kind: WriteQueue(kind, config.limits, loop, self._may_block) for kind in KINDS}
        self.map_budget = MapBudget(machine.store.map_bytes_max)
        self.table_budget = TableBudget(table_limits, machine, self._look_up_ids)
        self.pause = CrossGroupPause(machine, self.applier, config, self.admitted)
        self.thawer = Thawer(machine, self.applier, log, self.admitted, self._log_cold_change, self._require_leadership)
        self.texts, self._deadlines = RecentTexts(), DeadlineWatch[AnyWrite](loop, self._expire)
        self.sealer: Sealer | None = None
        self._pacer = RecordPacer(
            loop,
            self._log_soon,
            small_bytes_max=config.limits.log_record_bytes_target // 2,
            in_flight_max=config.limits.log_records_in_flight_max,
        )
        self.turns = Turns(loop, lambda: self._pacer.are_commits_slow)
        self.rounds = RoundTurns(self.turns, loop, self.wake)
        self._waiting_posts, self._validator = list[WaitingPost](), SingleTransferValidator()
        self._ready = deque[Proposal]()
        """The packed records that wait for their texts' record, or for room in the log."""
        self._in_flight: dict[tuple[int, int], Proposal] = {}
        """The proposed records that have no results yet, by log index and term."""
        self._failure_count, self._last_failure = 0, _MOVING
        """The number of `fail_queued` calls, and the fault of the latest."""
        self._is_logging_due = self._is_replacing_placement = False
        self._had_one_caller = True
        """Whether the latest record of transfers held a single write."""
        self._duplicate_count = self._duplicates_since_ns = 0

    @property
    def in_flight(self) -> int:
        """The number of log records that are proposed but not yet applied."""
        return len(self._in_flight)

    # Stage 1: admit.

    def can_admit(self, write: AnyWrite) -> bool:
        """Return whether a write may go to `admit` at once. Otherwise it needs `submit`, which can wait."""
        return self.has_key(write.texts) and self._has_no_obstacle(write)

    def has_key(self, texts: Texts) -> bool:
        """Return whether a write with these texts need not wait for an encryption key, and otherwise request one."""
        return (sealer := self.sealer) is None or not (texts or sealer.hold) or sealer.is_ready(texts)

    def _has_no_obstacle(self, write: AnyWrite) -> bool:
        if (kind := write.kind).view_rows is None:
            return True
        if kind.list_remote_times is not None and self.pause.is_active:
            return False
        if self._machine.store.cold.state.end.position and self.thawer.may_need_chunks(kind.view_rows(write)):
            return False
        return self.table_budget.has_room(write.row_count)

    def admit(self, write: AnyWrite) -> None:
        """Queue a write, or raise `CallFailed`, in which case none of it will be logged. Call `wake` next."""
        kind, state = write.kind, self._machine.ledger_state
        if kind.validate is not None:
            kind.validate(write, state)
        # This reads only the placement. Applying the record searches for claims (`engine.core.cross_group.id_claims`).
        select_unclaimed = kind.select_new_rows if write.caller.has_unclaimed_ids else None
        if select_unclaimed is not None and not state.owns_ids(select_unclaimed(write, state.group)):
            raise CallFailed(IDS_NOT_CLAIMED)
        needs_gate = not self._machine.store.has_newest_version and (
            kind.needs_newest_version(write) or any(map(is_opaque_key, write.texts))
        )
        if needs_gate and (fault := self._find_gate_fault(f"these {kind.noun}")):
            raise CallFailed(fault)
        if kind.list_remote_times is not None:
            self.pause.require_allowed(write)
        self._require_accepting(frees=write.frees)
        self._require_current_placement(write.caller, _MOVED if kind is TRANSFERS else _MOVING)
        write.admitted_bytes = write.queued_bytes + (count_text_bytes(write.texts.items()) if write.texts else 0)
        if not write.frees:
            self.map_budget.require_room(write.admitted_bytes)
        self.queues[kind].require_room(write)
        if write.texts:
            self.texts.expire(self.loop.time())
        if write.texts and (new_texts := self.texts.select_new(write.texts)):
            self.queues[TEXTS].require_room(text_write := wrap_texts(new_texts))
            self.queues[TEXTS].append(text_write)
            self.texts.track(text_write)
        self.queues[kind].append(write)
        self._has_admitted_newest |= needs_gate
        write.first_seen_ns, write.on_release, self.admitted[write] = self._clock_ns(), self._release, None
        self._deadlines.add(write)
        self.map_budget.begin(write.admitted_bytes)
        if kind.view_rows is not None:
            self.table_budget.begin(write)
            add_to_scope(write.may_be_stored)
        if kind is TRANSFERS and write.caller.never_waits:  # It should share a sync with the rest of its request.
            self.turns.stop_awaiting()

    async def submit[W: Write[Any, Any]](self, write: W) -> W:
        """Admit a write after any key, cutover, cold history or check of the tables, and return it after it has ended.

        Raises `CallFailed` if it fails as a whole. Transfers that cannot be logged may be `missing` instead.
        """
        if self.sealer is not None and not self.sealer.is_ready(write.texts):
            failure_count, fault = self._failure_count, await self.sealer.find_fault(write.texts)
            if self._failure_count != failure_count:  # Its checks are as outdated as those of the queued writes.
                raise CallFailed(self._last_failure)
            if fault is not None:
                await self._submit_rows_without_texts(write, fault)
                return write
        return await self._submit_with_key(write)

    async def _submit_rows_without_texts(self, write: AnyWrite, fault: Fault) -> None:
        if not write.kind.fails_by_item or fault.reason != Reason.KEY_NOT_STORED:
            raise CallFailed(fault)
        is_held = mask_rows_needing_keys(as_words(write.items), write.texts, is_shared=write.caller.is_shared)
        write.texts = {key: value for key, value in write.texts.items() if not needs_sealing(value)}
        await submit_other_rows(write, is_held, fault, self._submit_with_key)

    async def _submit_with_key[W: Write[Any, Any]](self, write: W) -> W:
        if self._has_no_obstacle(write):
            await self._admit_and_wait(self._failure_count, write)
            return write
        await self.pause.wait_until_resumed(write)
        submit_if_room = partial(self._submit_if_room, self._failure_count)
        if self._machine.store.cold.state.end.position:
            self._require_accepting(frees=True)
            await self.thawer.submit_after_thawing(write, submit_if_room)
        else:
            await submit_if_room(write)
        return write

    async def post(self, rows: Words, caller: Caller, deadline_s: float, texts: Texts = NO_TEXTS) -> Transfers:
        """Submit valid transfers or account commands, shape (n, 16), after the texts that they refer to."""
        return await self.submit(wrap_rows(TRANSFERS, rows, caller, deadline_s, texts))

    async def log_texts(self, texts: Texts, deadline_s: float, *, frees: bool) -> None:
        """Wait until the texts of later transfers are applied. `frees` is as in `Write`. Raises `CallFailed`."""
        self.texts.expire(self.loop.time())
        if not self.texts.are_applied(texts):
            write = wrap_texts([], deadline_s)
            write.texts, write.frees = texts, frees
            await self.submit(write)

    async def _submit_if_room(self, failure_count: int, write: AnyWrite) -> None:
        """Log the transfers that fit in the tables, and give the others a fault. Steps must fit as a whole."""
        admit_and_wait = partial(self._admit_and_wait, failure_count)
        if self.table_budget.has_room(write.row_count):
            return await admit_and_wait(write)
        try:
            async with asyncio.timeout_at(write.deadline_s):
                needs, is_known = await self.table_budget.measure(write)
        except TimeoutError:
            raise CallFailed(EXPIRED_IN_QUEUE) from None
        if (refusal := self.table_budget.find_refusal(needs)) is None:
            return await admit_and_wait(write)
        self._require_accepting(frees=True)  # The write may belong to another leader, which has room.
        self._require_leadership()
        self._require_current_placement(write.caller, _MOVED)
        if write.kind.fails_by_item:
            is_held = mask_held_rows(needs, refusal.is_refused, is_known, is_shared=write.caller.is_shared)
            return await submit_other_rows(write, is_held, refusal.fault, admit_and_wait)
        # The fault names an item if a part may succeed. A retry in a run gets its outcome from an ordinary step.
        may_succeed_in_part = write.kind is RUNS or refusal.fits_alone.any()
        raise CallFailed(refusal.fault._replace(item=int(refusal.is_refused.argmax()) if may_succeed_in_part else None))

    async def _admit_and_wait(self, failure_count: int, write: AnyWrite) -> None:
        if self._failure_count != failure_count:  # Its checks are as outdated as those of the queued writes.
            raise CallFailed(self._last_failure)
        ended = self.loop.create_future()
        self.admit(write)
        write.on_end = lambda _: None if ended.done() else ended.set_result(None)
        self._log_soon()
        try:
            await ended
        finally:
            write.end(CALLER_CANCELLED)
        if write.fault is not None:
            raise CallFailed(write.fault)

    def _require_accepting(self, *, frees: bool) -> None:
        if self.refusal is not None and not (frees and self.refusal.reason == Reason.DISK_NEARLY_FULL):
            raise CallFailed(self.refusal)

    def _require_leadership(self) -> None:
        if (status := self._log.status()).role is not Role.LEADER:
            message = "this replica does not lead its group; retry on the group's leader"
            raise CallFailed(unavailable(Reason.NOT_LEADER, message, leader=self._address_of(status.leader)))

    def _require_current_placement(self, caller: Caller, unrouted_fault: Fault) -> None:
        """Raise `CallFailed` if the placement is being replaced, or if an outdated placement has routed the caller."""
        if self._is_replacing_placement:
            raise CallFailed(unrouted_fault if caller.epoch is None else _MOVED)
        settings = self._machine.ledger_state.settings
        if caller.epoch is not None and settings is not None and caller.epoch < settings.placement_epoch:
            raise CallFailed(_MOVED)

    def _look_up_ids(self, rows: Words) -> Awaitable[Mask]:
        return self.applier.run(partial(mask_known_ids, self._machine, rows), is_short=len(rows) <= INLINE_ROWS_MAX)

    # Stage 2: wait for the turn.

    def post_in_turn(self, post: WaitingPost) -> None:
        """Keep a shared batch unparsed until the next turn. The server's `CallLimiter` bounds their number."""
        self._waiting_posts.append(post)
        self.turns.request_writes(self._take_turn)

    def _take_turn(self) -> None:
        """Validate the rows of all waiting batches in one pass, let each batch admit itself, and log what is due.

        If any row is invalid, each batch is validated again alone, so that only the sender of that row gets a fault.
        """
        posts, self._waiting_posts, turn_posts = self._waiting_posts, [], list[Any]()
        self._is_logging_due = True  # No write may get a record of its own.
        try:
            # An open chain would look complete, because it would end in the next sender's first row.
            rows = [post.packed if post.packed and not ends_in_open_chain(post.packed) else b"" for post in posts]
            are_valid = len(posts) > 1 and any(rows) and self._validator.are_valid(b"".join(rows))
            for post, packed in zip(posts, rows, strict=True):
                post.submit(packed if are_valid else b"", turn_posts)
        finally:
            self._log_due_writes()

    def wake(self, *, at_once: bool) -> None:
        """Log the due writes in the next iteration of the event loop, or at once unless that is scheduled."""
        if at_once and not self._is_logging_due:
            self._log_due_writes()
        else:
            self._log_soon()

    def wake_for(self, write: AnyWrite) -> None:
        """Give a single admitted transfer a turn of one before returning, unless others are likely to join it."""
        is_alone = len(self.admitted) == write.count == 1 and self._had_one_caller and not self._in_flight
        if is_alone and not self._is_logging_due and short_path.is_taken():
            self._log_due_writes(awaits_senders=False)
        else:
            self._log_soon()

    def _log_soon(self) -> None:
        if not self._is_logging_due:
            self._is_logging_due = True
            self.loop.call_soon(self._log_due_writes)

    def _log_due_writes(self, *, awaits_senders: bool = True) -> None:
        """Run stages 3 to 5 for every record that is due. The log writes and sends those records together."""
        self._is_logging_due, records_before = False, len(self._in_flight)
        if not (is_waiting := self._has_waiting_work()):
            return
        self._pacer.begin_pass()
        try:
            while is_waiting and len(self._in_flight) < self._limits.log_records_in_flight_max:
                if not self._ready:
                    self._ready += self._pack_due_writes(awaits_senders)
                    if not self._ready:
                        break
                proposal = self._ready.popleft()
                is_waiting = self._has_waiting_work()
                if not self._try_to_propose(proposal, at_once=not (is_waiting or self._in_flight)):
                    is_waiting = bool(self._ready)
                    break
        except Exception as error:
            self._stop_on_error(error)
        self._pacer.end_pass(len(self._in_flight) - records_before, has_queued_work=is_waiting)

    def _has_waiting_work(self) -> bool:
        for queue in self.queues.values():
            if queue.urgent or queue.ordinary:
                return True
        return bool(self._ready)

    def _is_due(self, queue: WriteQueue, awaits_senders: bool) -> bool:
        """Return whether the waiting writes of a queue should get a record now."""
        is_bulk = queue.kind is TRANSFERS and not queue.urgent
        if is_bulk and queue.items_in_flight >= self._limits.log_records_in_flight_max * queue.target_rows:
            return False  # The larger records of bulk must not put more rows ahead of the next live call.
        if self._pacer.is_pipelining:
            return True
        if queue.records_in_flight:
            return 2 * queue.waiting_bytes >= queue.kind.bytes_target(queue)
        may_wait = awaits_senders and queue.kind is TRANSFERS and queue.waiting_bytes < queue.kind.bytes_target(queue)
        if may_wait and self.turns.is_awaiting_senders():
            self.turns.request_writes(self._take_turn)
            return False
        return True

    # Stage 3: stamp.

    def _stamp(self, kind: WriteKind, slices: list[Slice]) -> Stamp:
        """Choose a record's time, which follows every plausible time of another group in it, and its version."""
        if kind.list_remote_times is None:
            time_ns = self._clock_ns()
        elif (time_ns := self._clock_ns(remote_ns := max([piece.write.remote_ns for piece in slices]))) < remote_ns:
            remote_times = [np.asarray(kind.list_remote_times(piece.write), np.uint64) for piece in slices]
            time_ns = stamp_after(self._clock_ns, np.concatenate(remote_times))  # The latest is too far ahead.
        duplicates = DUPLICATES_NOT_COUNTED if kind.view_rows is None else self._take_duplicates()
        return Stamp(time_ns, kind.version or self._choose_version(), duplicates)

    def _choose_version(self) -> int:
        is_allowed = self._machine.store.has_newest_version or self._has_admitted_newest
        return NEWEST_VERSION if is_allowed or self._find_gate_fault("newer formats") is None else PREVIOUS_VERSION

    def count_duplicates(self, count: int) -> None:
        """Let the next record report retried transfers, which leave no journal rows. A crash loses the count."""
        if count and not self._duplicate_count:
            self._duplicates_since_ns = max(self._clock_ns(), self._machine.ledger_state.last_timestamp_ns)
        self._duplicate_count += count

    def _take_duplicates(self) -> bytes:
        count, self._duplicate_count = self._duplicate_count, 0
        return DUPLICATES.pack(self._duplicates_since_ns, count, 1) if count else NO_DUPLICATES

    # Stage 4: pack.

    def _pack_due_writes(self, awaits_senders: bool) -> list[Proposal]:
        """Pack the first queue that is due, with the texts that must precede it. Runs take local transfers along."""
        queues, proposals, has_other_writes = self.queues, list[Proposal](), False
        are_runs_first = queues[RUNS].urgent and not queues[STEPS].urgent  # They continue open transactions.
        for queue in (queues[RUNS], *queues.values()) if are_runs_first else queues.values():
            if (queue.urgent or queue.ordinary) and queue.kind is not TEXTS:
                if (proposal := self._pack(queue, awaits_senders)) is not None:
                    proposals = self._join_transfers(proposal) if queue.kind is RUNS else [proposal]
                    break
                has_other_writes = has_other_writes or bool(queue.urgent or queue.ordinary)
        if queues[TEXTS].urgent and (proposals or not has_other_writes):
            return self._add_texts(proposals)
        return proposals

    def _pack(self, queue: WriteQueue, awaits_senders: bool = True) -> Proposal | None:
        """Return the next record of a queue, or None if none is due."""
        kind = queue.kind
        if not (
            (queue.urgent or queue.ordinary) and self._is_due(queue, awaits_senders) and (slices := kind.fill(queue))
        ):
            return None
        time_ns, version, duplicates = self._stamp(kind, slices)
        rows, payload, callers = pack_texts(slices, self.sealer) if kind is TEXTS else kind.pack(slices)
        record = encode_log_record(
            kind.record_kind,
            rows,
            timestamp_ns=time_ns,
            callers=callers,
            extra=payload,
            version=version,
            duplicates=duplicates,
            marks=slices[0].write.marks,
        )
        queue.records_in_flight += 1
        if kind is TRANSFERS:
            self._had_one_caller = len(slices) == 1
        return Proposal(record, [(queue, slices)])

    def _join_transfers(self, runs: Proposal) -> list[Proposal]:
        """Return a record of runs, together with the local transfers that are due and may share its sync."""
        may_join = not self.queues[MARKED].ordinary and can_combine(runs.record) and self._machine.store.uses_packs
        if not may_join or (transfers := self._pack(self.queues[TRANSFERS])) is None:
            return [runs]
        if not can_combine(transfers.record, len(runs.record)):
            return [runs, transfers]
        return [Proposal(join_runs(transfers.record, runs.record), transfers.contents + runs.contents)]

    def _add_texts(self, proposals: list[Proposal]) -> list[Proposal]:
        """Put all waiting texts into the first record if they are few, and otherwise into records before it."""
        queue, first = self.queues[TEXTS], proposals[0] if proposals else None
        may_attach = queue.waiting_bytes <= TEXTS_BYTES_MAX and self._machine.store.uses_packs
        if first and may_attach and can_combine(first.record) and (slices := TEXTS.fill(queue)):
            first.record = attach_texts(first.record, pack_texts(slices, self.sealer).payload)
            first.contents.insert(0, (queue, slices))
            queue.records_in_flight += 1
        return [*iter(partial(self._pack, queue), None), *proposals]

    def _may_block(self) -> bool:
        """Return whether a transfer of the next record may have to wait for a recall or an undecided transaction."""
        state = self._machine.ledger_state
        if self._has_buckets():
            return True
        if state.settings is None or state.settings.only_group == state.group:
            return False
        return (
            self.queues[STEPS].records_in_flight + self.queues[RUNS].records_in_flight > 0
            or self._machine.head.term != self._log.status().term  # An earlier leader's steps may be unapplied.
            or state.open_transaction_count > 0
            or state.has_overdue_remote_reservation(max(self._clock_ns(), state.last_timestamp_ns) + DUE_SOON_NS)
        )

    # Stage 5: propose.

    def _try_to_propose(self, proposal: Proposal, *, at_once: bool) -> bool:
        """Propose a record, and return whether more may follow. Set `at_once` if it is the only record."""
        try:
            self._propose(proposal, at_once=at_once)
        except CallFailed as error:
            self._settle(proposal, error.fault)
        except NotProposed as error:
            if error.full and self._in_flight:
                self._ready.appendleft(proposal)  # It is proposed again after the next record has its results.
            else:
                self._settle(proposal, fault := self._explain(error))
                self.fail_queued(fault)
            return False
        return True

    def _propose(self, proposal: Proposal, *, at_once: bool = False) -> None:
        """Hand a record to the log. Raises `NotProposed`, or `CallFailed` if the record is too large."""
        record = proposal.record
        if len(record) > LOG_RECORD_BYTES_MAX:
            message = (
                f"the request needs a log record of {len(record)} bytes, but the maximum is {LOG_RECORD_BYTES_MAX}; "
                "send a smaller request"
            )
            raise CallFailed(invalid(Reason.BATCH_TOO_LARGE, message))
        proposal.proposed_s, proposal.size_bytes = self.loop.time(), len(record)
        proposal.entry = self._log.propose(record, partial(self._record_commit, proposal), at_once=at_once)
        self._in_flight[proposal.entry], proposal.record = proposal, b""
        if at_once and len(record) <= IMMEDIATE_RECORD_BYTES_MAX:
            self.applier.prepare(record)  # The stored rows that the record needs are loaded while it replicates.
        elif len(self._in_flight) == 1:
            self.loop.call_soon(self.applier.prepare, record)

    def _record_commit(self, proposal: Proposal, log_index: int | None) -> None:
        if log_index is None:
            self._give_up(proposal)
        else:
            self._pacer.record_commit(proposal.size_bytes, self.loop.time() - proposal.proposed_s)

    def _explain(self, error: NotProposed) -> Fault:
        if error.full:
            return overloaded(str(error))
        return unavailable(Reason.NOT_LEADER, str(error), leader=self._address_of(error.leader))

    # Stage 6: apply.

    def apply(self, log_index: int, term: int, record: bytes | memoryview) -> None:
        """Apply the next committed record, on a leader or a follower. The applier then calls a method of stage 7."""
        while self.before_first_record:
            self.before_first_record.pop()()
        self.applier.put(log_index, term, record, has_waiting_callers=bool(self._in_flight))
        self._on_record()

    # Stage 7: respond.

    def respond(self, applied_records: Iterable[RecordResults]) -> None:
        """End the writes of some applied records, and log the writes that have waited behind them."""
        try:
            for log_index, term, results in applied_records:
                self._respond(log_index, term, results)
        except Exception as error:
            self._stop_on_error(error)
        self._log_due_writes()

    def respond_to_single(self, log_index: int, term: int, results: Results) -> None:
        """Do the work of `respond` while the log is still delivering a small record, and so accepts no proposal."""
        self._respond(log_index, term, results)
        if self._has_waiting_work():
            self._log_soon()

    def _respond(self, log_index: int, term: int, results: Results) -> None:
        if (proposal := self._in_flight.pop((log_index, term), None)) is None:  # Another leader proposed the record.
            return
        for queue, slices in proposal.contents:
            if queue.kind.respond is not None:
                if results is ALREADY_APPLIED:
                    self._settle(proposal, OUTCOME_UNKNOWN)
                    return
                queue.kind.respond(slices, results)
            for piece in slices:
                piece.write.log_index = log_index
        if proposal.waiter is not None and not proposal.waiter.done():
            proposal.waiter.set_result((log_index, results))
        self._settle(proposal, None)

    def _settle(self, proposal: Proposal, fault: Fault | None) -> None:
        """Tell each write of a record that the record has been applied, or has failed with `fault`."""
        contents, proposal.contents = proposal.contents, []
        for queue, slices in contents:
            queue.records_in_flight -= 1
            for piece in slices:
                queue.items_in_flight -= piece.count
                piece.write.settle(piece, fault)
        if fault is not None and proposal.waiter is not None and not proposal.waiter.done():
            proposal.waiter.set_exception(CallFailed(fault))

    def _release(self, write: AnyWrite) -> None:
        del self.admitted[write]
        self._deadlines.discard(write)
        self.map_budget.finish(write.admitted_bytes)
        if write.kind.view_rows is not None:
            self.table_budget.finish(write)

    # Failures.

    def _expire(self, write: AnyWrite) -> None:
        if not write.record_count:
            write.fail(EXPIRED_IN_QUEUE)
        elif not write.kind.outlasts_deadline:
            write.end(_NOT_ANSWERED)

    def _give_up(self, proposal: Proposal) -> None:
        if self._in_flight.pop(proposal.entry, None) is not None:
            self._settle(proposal, OUTCOME_UNKNOWN)
            self._log_soon()

    def fail_overdue(self, wait_s: float = RECORD_WAIT_S_MAX) -> None:
        """Give up the records that have had no results for `wait_s` seconds, which frees their capacity."""
        for proposal in list(self._in_flight.values()):
            if proposal.proposed_s < self.loop.time() - wait_s:
                self._give_up(proposal)

    def fail_queued(self, fault: Fault) -> None:
        """Fail every write that is not yet proposed, on shutdown or loss of leadership."""
        self._failure_count, self._last_failure = self._failure_count + 1, fault
        while self._ready:
            self._settle(self._ready.popleft(), fault)
        self.texts.forget()
        for queue in self.queues.values():
            queue.fail_all(fault)

    def _stop_on_error(self, error: Exception) -> None:
        """End the process after an internal error, so that another replica replaces this broken leader."""
        LOG.exception("batching writes into a log record failed with an unexpected error: report this as a bug")
        message = f"batching writes into a log record failed, which is a bug: {error!r}; restart the node"
        self._on_fatal_error(EngineStopped(ExitCode.FAILED, message))

    async def wait_until_drained(self, within_s: float) -> bool:
        """Wait until no write is queued or in flight. Return False if that takes longer than `within_s` seconds."""
        deadline_s = self.loop.time() + within_s
        self._log_soon()
        while self._in_flight or self._has_waiting_work():
            if self.loop.time() > deadline_s:
                return False
            await asyncio.sleep(0.005)
        return True

    # Records that hold no write skip the queues. Each coroutine waits until its record is applied, or raises
    # `CallFailed`.

    async def advance_time(self, to_ns: int) -> None:
        """Advance group time to `to_ns` with an empty record. A time that is too far ahead is ignored."""
        await self._log_record(
            encode_log_record(RecordKind.EVENTS, b"", timestamp_ns=self._clock_ns(to_ns), callers=[])
        )

    async def log_change(
        self, extra: bytes, identity: str, *, frees: bool = False, version: int = FORMAT_VERSION
    ) -> None:
        """Log a settings change that `identity` has requested. `frees` is as in `Write`."""
        self._require_accepting(frees=frees)
        stamp = Stamp(self._clock_ns(), version, self._take_duplicates())
        await self._log_record(_encode_without_rows(RecordKind.CHANGE, extra, identity, stamp))

    async def log_annotations(
        self, payload: bytes, caller: Caller, not_before_ns: int, version: int | None
    ) -> tuple[int, Results]:
        """Log an ANNOTATIONS record, and return its log index and results.

        If `version` is None, the record gets the newest format version that the group allows.
        """
        self._require_accepting(frees=False)
        self._require_current_placement(caller, _MOVED)
        self.map_budget.require_room(size_bytes := STORED_BYTES_PER_PAYLOAD_BYTE * len(payload))
        stamp = Stamp(self._clock_ns(not_before_ns), version or self._choose_version(), DUPLICATES_NOT_COUNTED)
        self.map_budget.begin(size_bytes)
        try:
            return await self._log_record(_encode_without_rows(RecordKind.ANNOTATIONS, payload, caller.identity, stamp))
        finally:
            self.map_budget.finish(size_bytes)

    async def _log_cold_change(self, change: ColdChange) -> None:
        self._require_accepting(frees=True)
        await self._log_record(encode_cold_record(change, self._clock_ns()))

    async def replace_placement(self, extra: bytes, identity: str, version: int = FORMAT_VERSION) -> None:
        """Log a settings change that moves accounts, and let no write of the old placement follow it."""
        self._is_replacing_placement = True
        try:
            self.queues[TRANSFERS].fail_all(_MOVED)
            self.fail_queued(_MOVING)
            await self.log_change(extra, identity, version=version)
        except CallFailed as error:
            if error.fault.logged is Logged.NO:
                raise
            await self._wait_until_all_applied()
        finally:
            self._is_replacing_placement = False

    async def _wait_until_all_applied(self) -> None:
        while True:
            try:
                return await self.advance_time(0)
            except CallFailed as error:
                if error.fault.reason == Reason.NOT_LEADER:  # The next leader applies the whole log before any write.
                    raise
                await asyncio.sleep(APPLY_CHECK_RETRY_S)

    async def _log_record(self, record: bytes) -> tuple[int, Results]:
        proposal = Proposal(record, [])
        proposal.waiter = self.loop.create_future()
        try:
            self._propose(proposal)
        except NotProposed as error:
            raise CallFailed(self._explain(error)) from error
        return await proposal.waiter

    def propose_without_rows(self, kind: RecordKind, extra: bytes = b"") -> None:
        """Propose a record that only advances the time or holds the initial settings, without waiting for it."""
        try:
            self._propose(
                Proposal(encode_log_record(kind, b"", timestamp_ns=self._clock_ns(), callers=[], extra=extra), [])
            )
        except (NotProposed, CallFailed) as error:
            LOG.info("could not append an empty record to the log: %s", error)


def _encode_without_rows(kind: RecordKind, payload: bytes, identity: str, stamp: Stamp) -> bytes:
    time_ns, version, duplicates = stamp
    callers = [LoggedCaller(0, 0, identity, time_ns)]
    return encode_log_record(
        kind, b"", timestamp_ns=time_ns, callers=callers, extra=payload, version=version, duplicates=duplicates
    )
