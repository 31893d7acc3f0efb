"""The reference model of applying a log record, which is the specification that the compiled kernel must match.

`Model` keeps its state and its whole history in dicts of Python values. It shares only the record format and the enums
with the kernel. Like `engine.core.apply.batch.apply_events`, it returns results and packed journal rows.
"""

import heapq
import struct
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from engine.core.accounts.limit_zones import LimitZone, with_zone
from engine.core.accounts.velocity_limits import SETS_LIMITS_FLAG, VELOCITY_FLAGS
from engine.core.apply.batch_io import NO_POSITION
from engine.core.bounds import EXPIRIES_PER_RECORD_MAX
from engine.core.business_days import DayEnds
from engine.core.conditions import is_condition
from engine.core.cross_group.bounded_legs import is_variable
from engine.core.cross_group.id_claims import CLAIM_BYTES, FIELD_CONFLICTS
from engine.core.cross_group.suspended_deadlines import SUSPENDED_DEADLINE_NS, SuspendDeadlines
from engine.core.formats.log_record import (
    BUCKET_RULES,
    IN_DOUBT_RULES,
    PAYMENT_RULES,
    ROUTE_RULES,
    STORED_PAYMENT_RULES,
    TENTATIVE_RULES,
)
from engine.core.formats.record_objects import Event, pack, unpack
from engine.core.formats.records import DEPENDENT_KINDS, AccountFlag, Flag, Kind
from engine.core.model.prepared_legs import check_waits, defer_stop_refusal, is_control
from engine.core.model.routes import Route, RouteRules
from engine.core.model.rules import InDoubt, Underfunded, is_internal_account
from engine.core.model.state import ModelAccount, RecordedChain, StoredRecord
from engine.core.outcomes import Outcome, ResultFlag
from engine.core.replanning import is_outdated
from engine.core.settings import Settings, SlotCutover, check_change, list_slot_owners
from engine.core.settings_change import MoveSlots, SettingsChange, apply_settings_change, record_change_position
from engine.core.split.buckets import PAUSED_FLAG, PAUSING_FLAG, RESUMING_FLAG

CONFLICT_FIELDS: Final = (
    ("kind", Outcome.ID_REUSED_WITH_DIFFERENT_KIND),
    ("ledger", Outcome.ID_REUSED_WITH_DIFFERENT_LEDGER),
    ("debit", Outcome.ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT),
    ("credit", Outcome.ID_REUSED_WITH_DIFFERENT_CREDIT_ACCOUNT),
    ("amount", Outcome.ID_REUSED_WITH_DIFFERENT_AMOUNT),
    ("followed", Outcome.ID_REUSED_WITH_DIFFERENT_FOLLOWED_ID),
    ("own_flags", Outcome.ID_REUSED_WITH_DIFFERENT_FLAGS),
    ("timeout_s", Outcome.ID_REUSED_WITH_DIFFERENT_TIMEOUT),
    ("expected_version", Outcome.ID_REUSED_WITH_DIFFERENT_EXPECTED_VERSION),
    ("code", Outcome.ID_REUSED_WITH_DIFFERENT_CODE),
    ("reference", Outcome.ID_REUSED_WITH_DIFFERENT_REFERENCE),
    ("effective_at", Outcome.ID_REUSED_WITH_DIFFERENT_EFFECTIVE_AT),
    ("is_linked", Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN),
)
"""The fields compared when an id is reused, each with its conflict outcome. The first difference is reported."""
ANY_LIMIT_FLAGS: Final = sum(
    (AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS, *VELOCITY_FLAGS)
)
_CLAIM: Final = struct.Struct("<16s16s11H2x")


class ModelResult(NamedTuple):
    """The reference model's result for one transfer or account command, with the same fields as
    `batch_io.RESULT_DTYPE`.
    """

    position: int
    timestamp: int
    outcome: int
    flags: int
    group: int


class ModelBatchResult(NamedTuple):
    """The reference model's result of applying one log record: the new journal rows, and one result per transfer or
    command.

    It is the equivalent of `batch_io.BatchResult`. `requested_amounts` maps a row index to its requested amount, if the
    row moved a different amount.
    """

    rows: list[bytes]
    requested_amounts: dict[int, int]
    results: list[ModelResult]
    timestamp_ns: int


class Model(RouteRules):
    """The reference model of one group, which applies EVENTS, SETTINGS, CHANGE and CLAIMS records."""

    def __init__(self, group: int, *, expiries_per_record_max: int = EXPIRIES_PER_RECORD_MAX) -> None:
        """Create an empty group without settings."""
        super().__init__(group)
        self.expiries_per_record_max = expiries_per_record_max
        self.last_timestamp = 0
        self.next_position = 0
        self._rows: list[bytes] = []
        self._requested_amounts: dict[int, int] = {}
        self._waiting_events: list[Event] = []
        """The deferred transfers and account commands in the current ordered range of the batch.

        They await a cross-group decision, or money from other buckets of a split account. An ordered range holds
        records that their caller wants applied in order.
        """
        self._is_tentative = False
        """Whether the current range of the batch reports a transfer as in doubt instead of refusing it."""
        self.claims: dict[bytes, bytes] = {}
        """The first claim of each id (`engine.core.cross_group.id_claims`)."""
        self.unclaimed_rows: Collection[int] = ()
        """The indexes of the next log record's rows whose senders have not claimed their ids."""
        self.plan_flags: Mapping[int, int] = {}
        """The caller flags of `engine.core.replanning` for the next log record's rows, by index."""
        self._first_row = 0
        """The index of the chain or step that is being applied."""

    # ---- One log record ----

    def apply(
        self,
        packed: bytes,
        timestamp_ns: int,
        in_order: Sequence[range] = (),
        tentative: Sequence[range] = (),
        unrouted: Sequence[range] = (),
    ) -> ModelBatchResult:
        """Apply a log record of packed transfers and account commands.

        `in_order` lists the ranges of rows that must stay in order. `tentative` lists those of them in which no
        transfer may be refused, and `unrouted` those whose sender cannot follow a redirect.
        """
        return self.apply_chains(
            split_into_chains(unpack(packed)), timestamp_ns, in_order=in_order, tentative=tentative, unrouted=unrouted
        )

    def apply_chains(
        self,
        chains: Iterable[list[Event]],
        timestamp_ns: int,
        refused_chains: Collection[int] = frozenset(),
        in_order: Sequence[range] = (),
        tentative: Sequence[range] = (),
        unrouted: Sequence[range] = (),
    ) -> ModelBatchResult:
        """Apply a log record of transfers and account commands that is already divided into linked chains and single
        records.

        `refused_chains` lists the indices of chains that reused an id of which the model has no record. Their legs get
        CHAIN_FAILED.
        """
        self._start_batch(timestamp_ns)
        self._expire_due()
        results: list[ModelResult] = []
        waiting_by_range: dict[range | None, list[Event]] = {ordered_range: [] for ordered_range in in_order}
        ended_range = range(0)
        for chain_index, events in enumerate(chains):
            own_range = next((ordered_range for ordered_range in in_order if len(results) in ordered_range), None)
            self._waiting_events, self._first_row = waiting_by_range.get(own_range, []), len(results)
            self._is_tentative = self.rules >= TENTATIVE_RULES and any(len(results) in rows for rows in tentative)
            # The id of a BUCKET record is never looked up, so it always counts as unused.
            unused_ids = (leg.id for leg in events if leg.kind == Kind.BUCKET or self._find_holder(leg.id) is None)
            if len(results) in ended_range or self.meets_claim(len(results), unused_ids):
                results += self._build_off_route_results(events)
            else:
                results += self._store_as_failed(events) if chain_index in refused_chains else self._apply_chain(events)
            flags = results[-1].flags
            if flags & ResultFlag.OFF_ROUTE or (flags & ResultFlag.DECIDED_ELSEWHERE and own_range in unrouted):
                ended_range = own_range or ended_range
            is_underfunded = results[-1].flags & ResultFlag.SHORT and self.rules >= BUCKET_RULES
            if results[-1].flags & ResultFlag.IN_DOUBT or is_underfunded:
                self._waiting_events += events
        return self._finish_batch(results)

    def apply_settings(self, settings: Settings, timestamp_ns: int) -> ModelBatchResult:
        """Replace the replicated settings, and write the journal row that marks the change."""
        if (problem := check_change(self.settings, settings)) is not None:
            raise ValueError(
                f"the new cluster settings are not a valid change of the current settings: {problem}; report this as "
                "a bug"
            )
        self._start_batch(timestamp_ns)
        return self._adopt_settings(settings)

    def apply_change(self, change: SettingsChange, timestamp_ns: int) -> ModelBatchResult:
        """Apply a log record that changes one setting.

        A marker row is written to the journal only if the settings change.
        """
        self._start_batch(timestamp_ns)
        if isinstance(change, DayEnds):
            self.day_ends = change
            self.realign_velocity_periods()
        if isinstance(change, LimitZone):
            self.zones = with_zone(self.zones, change)
        if isinstance(change, SuspendDeadlines):
            ids = change.split_ids()
            for record in self.remote_reservations:
                if record.event.id in ids and record.is_open and 0 < (record.deadline or 0) <= change.due_ns:
                    record.adjusted_deadline = SUSPENDED_DEADLINE_NS
        settings = None if self.settings is None else apply_settings_change(self.settings, change, self.time)
        if isinstance(change, MoveSlots) and settings is not None:
            if not self.can_apply_cutover(change.cut):
                return self._finish_batch([])
            self.apply_slot_cutover(change.cut)
        return self._finish_batch([]) if settings is None else self._adopt_settings(settings)

    def apply_claims(self, payload: bytes) -> tuple[bytes, list[int]]:
        """Apply the payload of a CLAIMS record. Return the payload for the journal, and each claim's conflict or 0."""
        first_claims, conflicts = [], []
        for offset in range(0, len(payload), CLAIM_BYTES):
            claim = payload[offset : offset + CLAIM_BYTES]
            claimed_id, digest, *field_hashes = _CLAIM.unpack(claim)
            if claimed_id not in self.claims:
                self.claims[claimed_id] = claim
                first_claims.append(claim)
            _, held_digest, *held_hashes = _CLAIM.unpack(self.claims[claimed_id])
            fields = zip(FIELD_CONFLICTS, field_hashes, held_hashes, strict=True)
            different_fields = (conflict for conflict, own, held in fields if own != held)
            conflicts.append(
                0 if digest == held_digest else next(different_fields, Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN)
            )
        return b"".join(first_claims), conflicts

    def can_apply_cutover(self, _: SlotCutover) -> bool:
        """Return whether a resharding cutover can be applied now. Always False here; `CutoverModel` overrides it."""
        return False

    def apply_slot_cutover(self, cutover: SlotCutover) -> None:
        """Apply a resharding cutover. This does nothing here; `CutoverModel` overrides it."""

    def advance_time(self, timestamp_ns: int) -> ModelBatchResult:
        """Advance the group's clock for a log record that changes no other ledger state, such as one that only stores
        transfer descriptions.
        """
        self._start_batch(timestamp_ns)
        return self._finish_batch([])

    def append_marker_rows(self, rows: list[bytes], timestamp_ns: int) -> ModelBatchResult:
        """Advance the group's clock and journal position past packed rows that change no ledger state."""
        self._start_batch(timestamp_ns)
        self._rows += rows
        return self._finish_batch([])

    def _adopt_settings(self, settings: Settings) -> ModelBatchResult:
        old_settings, self.settings = self.settings, record_change_position(self.settings, settings, self.next_position)
        if old_settings is not None and old_settings.days.calendar != settings.days.calendar:
            self.realign_velocity_periods()
        self.slot_owners = list_slot_owners(settings)
        self.ledgers = {ledger.ledger for ledger in settings.ledgers}
        self._rows.append(pack(Event(kind=Kind.SETTINGS, timestamp=self.time, outcome=Outcome.POSTED)))
        return self._finish_batch([])

    def _start_batch(self, timestamp_ns: int) -> None:
        """Start a log record.

        Its time is the header's timestamp, moved forward if necessary to be after the last row.
        """
        self.time = max(timestamp_ns, self.last_timestamp + 1)
        self._rows, self._requested_amounts = [], {}

    def _finish_batch(self, results: list[ModelResult]) -> ModelBatchResult:
        """Advance the time and the journal position past the current log record, and return its result."""
        if not self._rows and self.rules >= IN_DOUBT_RULES:
            self.last_timestamp = self.time
        if self._rows:
            self.last_timestamp = self.time + len(self._rows) - 1
            self.next_position += len(self._rows)
        return ModelBatchResult(self._rows, self._requested_amounts, results, self.time)

    def _expire_due(self) -> None:
        """Expire the reservations that are due at the record's time, ordered by deadline and then by position."""
        while self.deadlines and len(self._rows) < self.expiries_per_record_max:
            deadline, _, record = self.deadlines[0]
            is_current = record.is_open and deadline == record.deadline
            if is_current and deadline > self.time:
                return
            heapq.heappop(self.deadlines)
            if is_current and not record.is_locked:
                self._expire(record)

    def _expire(self, record: StoredRecord) -> None:
        event = record.event
        row = Event(
            id=event.id,
            kind=Kind.EXPIRE,
            debit=event.debit,
            credit=event.credit,
            amount=record.remaining,
            followed=event.id,
            timestamp=self.time + len(self._rows),
            ledger=event.ledger,
            outcome=Outcome.POSTED,
        )
        self._rows.append(pack(row))
        self.end_reservation(record, Outcome.RESERVATION_EXPIRED)

    # ---- One chain or single record ----

    def _apply_chain(self, events: list[Event]) -> list[ModelResult]:
        route = self.check_route(events) if self.rules >= ROUTE_RULES else Route.HERE
        if route is Route.ELSEWHERE:
            return self._build_off_route_results(events)
        coordinator = (
            None if events[0].kind in (Kind.CREATE_ACCOUNT, Kind.BUCKET) else self.find_remote_coordinator(events)
        )
        if coordinator is not None or route is Route.THROUGH_ROUTER:
            group = self.group if coordinator is None else coordinator
            return [ModelResult(NO_POSITION, 0, 0, ResultFlag.DECIDED_ELSEWHERE, group)] * len(events)
        return self._apply_own_chain(events)

    def meets_claim(self, row: int, unused_ids: Iterable[bytes]) -> bool:
        """Return whether the chain at a row is unclaimed, and would take an id that has a claim."""
        return row in self.unclaimed_rows and any(unused_id in self.claims for unused_id in unused_ids)

    def withholds(self, event: Event, refusal: Outcome | None, *, is_participant: bool) -> bool:
        """Return whether the refusal of a leg of the current chain or step may rest on an outdated plan."""
        flags = self.plan_flags.get(self._first_row, 0) if self.rules >= STORED_PAYMENT_RULES else 0
        return refusal is not None and is_outdated(flags, event.kind, refusal, is_participant=is_participant)

    def _find_holder(self, transfer_id: bytes) -> StoredRecord | None:
        return self.bound_ids.get(transfer_id) or self.history.get(transfer_id)

    def find_remote_coordinator(self, events: list[Event]) -> int | None:
        """Return the group that coordinates a chain. Always None here; `StepModel` overrides it."""
        return None

    def _build_off_route_results(self, events: list[Event]) -> list[ModelResult]:
        return [ModelResult(NO_POSITION, 0, 0, ResultFlag.OFF_ROUTE, self.group)] * len(events)

    def _apply_own_chain(self, events: list[Event]) -> list[ModelResult]:
        if events[0].kind == Kind.CREATE_ACCOUNT:
            return [self._apply_create_account(events[0])]
        if events[0].kind == Kind.BUCKET:
            return [self._apply_bucket(events[0])]
        stored_records = [self._find_holder(event.id) for event in events]
        if any(stored_records):
            return self._respond_to_known_ids(events, stored_records)
        if self._waiting_events and any(
            self._is_order_dependent(waiting_event, event) for waiting_event in self._waiting_events for event in events
        ):
            return [ModelResult(0, 0, 0, ResultFlag.IN_DOUBT, self.group)] * len(events)
        return self._apply_new_chain(events)

    def _is_order_dependent(self, *pair: Event) -> bool:
        """Return whether the order of two records can affect their outcomes."""
        ids = [{event.id, event.followed} if event.kind in DEPENDENT_KINDS else {event.id} for event in pair]
        account_ids = [{event.debit, event.credit} if self._uses_credit(event) else {event.debit} for event in pair]
        is_order_sensitive = any(
            event.is_account_command or event.flags & (Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT) for event in pair
        )
        return bool(ids[0] & ids[1]) or any(
            is_order_sensitive or self._is_limited(account_id) for account_id in sorted(account_ids[0] & account_ids[1])
        )

    def _uses_credit(self, event: Event) -> bool:
        return not (event.is_account_command or (is_condition(event) and self.rules >= PAYMENT_RULES))

    def _is_limited(self, account_id: bytes) -> bool:
        is_here = account_id in self.accounts and not is_internal_account(account_id) and not self.is_remote(account_id)
        return is_here and (
            bool(int(self.accounts[account_id].flags) & ANY_LIMIT_FLAGS) or self.accounts[account_id].limits_side(1)
        )

    def _apply_new_chain(self, events: list[Event]) -> list[ModelResult]:
        """Validate and execute a chain of linked transfers atomically. All their ids are new.

        If a transfer is refused, it gets the reason and the others get CHAIN_FAILED. If a transfer depends on an
        undecided cross-group transaction, or a split account's local bucket is underfunded, nothing is stored, because
        a retry may succeed.
        """
        # A single transfer is refused before it has changed anything.
        accounts, originals = self._take_snapshot(events) if len(events) > 1 else ({}, [])
        chain, has_failed, unpaid_amount = RecordedChain(), False, 0
        for event in events:
            amount = None
            if len(events) > 1 and is_variable(event) and not has_failed:
                if not event.flags & Flag.REMAINDER:
                    unpaid_amount = event.amount
                refusal, amount = self.check_variable_leg(event, min(event.amount, unpaid_amount))
                unpaid_amount -= amount
            else:
                refusal = Outcome.CHAIN_FAILED if has_failed else self.check_transfer(event)
            refusal = defer_stop_refusal(self, event, refusal)
            if refusal is None and (self.locks or is_control(self, event)):
                refusal = check_waits(self, event, self.amount_to_move(event) if amount is None else amount)
            if self._is_tentative and isinstance(refusal, Outcome):
                refusal = InDoubt(refusal)
            if isinstance(refusal, Underfunded | InDoubt) or self.withholds(event, refusal, is_participant=False):
                self._restore(accounts, originals)
                self._discard_chain(chain)
                self.chain_totals.clear()
                if not isinstance(refusal, Underfunded | InDoubt):
                    return [ModelResult(NO_POSITION, 0, Outcome.WITHDRAWN, 0, self.group)] * len(events)
                flag = ResultFlag.SHORT if isinstance(refusal, Underfunded) else ResultFlag.IN_DOUBT
                return [ModelResult(len(chain.legs), refusal.reason, 0, flag, self.group)] * len(events)
            record = self._store(event, chain, refusal, amount)
            if refusal is None:
                self.execute(record)
                self.add_to_chain_totals(event, record.accounts, record.moved)
            elif not has_failed:
                has_failed = True
                self._restore(accounts, originals)
                for leg in chain.legs[:-1]:
                    leg.undo(Outcome.CHAIN_FAILED)
        self.chain_totals.clear()
        return self._write_chain(chain)

    def _take_snapshot(
        self, events: list[Event]
    ) -> tuple[dict[bytes, ModelAccount], list[tuple[StoredRecord, StoredRecord]]]:
        """Copy the accounts and original transfers that a chain of linked transfers may change, so that it can be
        rolled back.
        """
        account_ids = {
            entry_id for event in events for entry_id in (event.debit, event.credit) if entry_id in self.accounts
        }
        original_ids = {event.followed for event in events if event.followed in self.history}
        originals = [self.history[entry_id] for entry_id in sorted(original_ids)]
        return self.copy_accounts(account_ids), [(original, original.copy()) for original in originals]

    def _restore(self, accounts: dict[bytes, ModelAccount], originals: list[tuple[StoredRecord, StoredRecord]]) -> None:
        self.accounts.update(accounts)
        for original, copy in originals:
            vars(original).update(vars(copy))

    def _discard_chain(self, chain: RecordedChain) -> None:
        """Remove a provisionally refused chain of linked transfers from the history, so that its ids stay unused for a
        retry.
        """
        for leg in chain.legs:
            leg.undo(Outcome.CHAIN_FAILED)
            del self.history[leg.event.id]
        self.deadlines = [heap_entry for heap_entry in self.deadlines if heap_entry[2].chain is not chain]
        heapq.heapify(self.deadlines)

    def _store(
        self, event: Event, chain: RecordedChain, refusal: Outcome | None, amount: int | None = None
    ) -> StoredRecord:
        """Record the permanent outcome of an id, and assign it the next journal position.

        `amount` is the amount of a variable leg.
        """
        outcome = Outcome.ACCOUNT_UPDATED if event.kind == Kind.UPDATE_ACCOUNT else Outcome.POSTED
        row = len(self._rows) + len(chain.legs)
        moved_amount = event.amount if refusal else self.amount_to_move(event) if amount is None else amount
        record = StoredRecord(event, refusal or outcome, self.next_position + row, self.time + row, chain, moved_amount)
        chain.legs.append(record)
        self.history[event.id] = record
        self.record_prevention(record)
        return record

    def _write_chain(self, chain: RecordedChain) -> list[ModelResult]:
        """Append the journal rows of a chain, and return its results."""
        for leg, record in enumerate(chain.legs):
            if record.moved != record.event.amount:
                self._requested_amounts[len(self._rows)] = record.event.amount
            self._rows.append(pack(record.to_journal_row(leg)))
        return [self._build_result(record) for record in chain.legs]

    def _build_result(self, record: StoredRecord, flags: ResultFlag = ResultFlag.NONE) -> ModelResult:
        return ModelResult(record.position, record.timestamp, record.outcome, flags, self.group)

    def _build_unstored_result(self, outcome: Outcome) -> ModelResult:
        return ModelResult(NO_POSITION, 0, outcome, ResultFlag.NONE, self.group)

    # ---- Known ids ----

    def _respond_to_known_ids(
        self, events: list[Event], stored_records: list[StoredRecord | None]
    ) -> list[ModelResult]:
        """Return the results for a chain of linked transfers in which at least one id was used before.

        An exact retry gets its stored outcomes. Otherwise the known ids are conflicts, and the new ids are stored as
        refused.
        """
        retried_chain = self._find_retried_chain(events, stored_records)
        refused_results = iter(
            self._store_as_failed(
                [event for event, stored_record in zip(events, stored_records, strict=True) if stored_record is None]
            )
        )
        results = []
        for event, stored_record in zip(events, stored_records, strict=True):
            if stored_record is None:
                results.append(next(refused_results))
            elif retried_chain is not None and stored_record.chain is retried_chain:
                results.append(self._build_result(stored_record, ResultFlag.REPLAYED))
            else:
                results.append(
                    self._build_unstored_result(
                        find_id_conflict(event, stored_record) or Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN
                    )
                )
        return results

    def _find_retried_chain(
        self, events: list[Event], stored_records: list[StoredRecord | None]
    ) -> RecordedChain | None:
        """Return the stored chain of linked transfers that this request retries exactly, or None if there is none.

        Only the newest chain that holds one of the ids can qualify, because a chain is stored after any id that it
        conflicted with. That chain's legs must appear in the request in the same order and with the same fields. The
        request may have further legs only if the chain had an id conflict, and so stored only its new ids.
        """
        stored_legs = [stored_record for stored_record in stored_records if stored_record is not None]
        if len(stored_legs) < len(events):
            return None
        chain = max(stored_legs, key=lambda stored_record: stored_record.position).chain
        matching_legs = [
            (event, stored_record)
            for event, stored_record in zip(events, stored_legs, strict=True)
            if stored_record.chain is chain
        ]
        is_same = [stored_record for _, stored_record in matching_legs] == chain.legs and not any(
            find_id_conflict(event, stored_record) for event, stored_record in matching_legs
        )
        return chain if is_same and chain.had_conflict == (len(matching_legs) < len(events)) else None

    def _store_as_failed(self, events: list[Event]) -> list[ModelResult]:
        """Permanently refuse the new transfers of a linked chain that reused an id, each with the outcome
        CHAIN_FAILED.
        """
        chain = RecordedChain(had_conflict=True)
        for event in events:
            self._store(event, chain, Outcome.CHAIN_FAILED)
        return self._write_chain(chain)

    # ---- Account commands ----

    def _apply_bucket(self, event: Event) -> ModelResult:
        """Create or update this group's bucket of a split account.

        The command needs no id, because a refused or redundant command stores nothing.
        """
        refusal = self.check_bucket(event)
        if refusal is not None:
            return self._build_unstored_result(refusal)
        account = self.accounts.get(event.debit)
        if event.amount and not (account is not None and account.is_head):
            return self._build_unstored_result(Outcome.ACCOUNT_UNKNOWN)
        if account is not None and account.is_head and not self._changes_bucket(event, account):
            creation_record = self.accounts[account.partner].created
            return self._build_result(creation_record, ResultFlag.REPLAYED)
        row, chain = len(self._rows), RecordedChain()
        creation_record = StoredRecord(
            event, Outcome.BUCKET_MADE, self.next_position + row, self.time + row, chain, event.amount
        )
        chain.legs.append(creation_record)
        self.execute(creation_record)
        return self._write_chain(chain)[0]

    def _changes_bucket(self, event: Event, head: ModelAccount) -> bool:
        """Return whether a BUCKET command has a newer version than a bucket, or pauses, resumes or ranks the bucket."""
        if event.amount:
            return self.accounts[head.partner].version == 1
        if not self.has_remote_home(event.debit):
            return False
        if head.version != event.timeout_or_version:
            return head.version < event.timeout_or_version
        return bool(event.flags & (RESUMING_FLAG if head.flags & PAUSED_FLAG else PAUSING_FLAG))

    def _apply_create_account(self, event: Event) -> ModelResult:
        """Apply a CREATE_ACCOUNT command. The account's id is the idempotency key, and a refusal stores nothing."""
        if event.id in self.accounts and not self.has_remote_home(event.id) and not is_internal_account(event.id):
            creation_record = self.accounts[event.id].created
            conflict_outcome = find_id_conflict(event, creation_record)
            return (
                self._build_unstored_result(conflict_outcome)
                if conflict_outcome
                else self._build_result(creation_record, ResultFlag.REPLAYED)
            )
        if event.ledger not in self.ledgers:
            return self._build_unstored_result(Outcome.LEDGER_UNKNOWN)
        if self.has_remote_home(event.id):
            return self._build_unstored_result(Outcome.ACCOUNT_IN_ANOTHER_GROUP)
        if is_internal_account(event.id):
            return self._build_unstored_result(Outcome.ACCOUNT_ID_RESERVED)
        row = len(self._rows)
        chain = RecordedChain()
        creation_record = StoredRecord(
            event, Outcome.ACCOUNT_CREATED, self.next_position + row, self.time + row, chain, event.amount
        )
        chain.legs.append(creation_record)
        self.accounts[event.id] = ModelAccount(
            event.ledger, event.code, event.flags & ~SETS_LIMITS_FLAG, event.amount, creation_record
        )
        self.set_limits(self.accounts[event.id], creation_record)
        return self._write_chain(chain)[0]


def find_id_conflict(event: Event, stored: StoredRecord) -> Outcome | None:
    """Return the conflict outcome for the first field that differs from the stored record, or None if all match."""
    for field_name, outcome in CONFLICT_FIELDS:
        if getattr(event, field_name) != getattr(stored.event, field_name):
            is_creation = event.kind == Kind.CREATE_ACCOUNT
            if field_name == "own_flags" and is_creation and event.flags ^ stored.event.flags == SETS_LIMITS_FLAG:
                return Outcome.ID_REUSED_WITH_DIFFERENT_AMOUNT  # Only one has limits. The flag is internal.
            return outcome
    return None


def split_into_chains(events: Iterable[Event]) -> Iterator[list[Event]]:
    """Divide a batch into chains of linked transfers.

    An unlinked transfer or an account command forms a chain of one.
    """
    chain: list[Event] = []
    for event in events:
        if chain and event.is_account_command:
            yield chain
            chain = []
        chain.append(event)
        if not event.is_linked:
            yield chain
            chain = []
    if chain:
        yield chain
