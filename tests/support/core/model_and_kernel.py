"""Runs the reference model and the compiled kernel on the same history, and compares them after every record."""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from random import Random
from struct import Struct

import numpy as np

from engine.core.apply.batch import (
    advance_position,
    allocate_work_arrays,
    apply_change,
    apply_settings,
    apply_staged_batch,
    clamp_record_time,
    expire_reservations,
    stage_batch,
)
from engine.core.apply.batch_io import BatchResult, ReservationEnd, StepBatchResult
from engine.core.apply.replay import replay_rows, replay_steps
from engine.core.checks.validation import Fault, faults_of
from engine.core.cross_group.apply_steps import apply_staged_steps, stage_steps
from engine.core.cross_group.joined_steps import decode_joined_steps
from engine.core.cross_group.model.runs import ModelRunResult, RunModel
from engine.core.cross_group.model.steps import TRACKED_RESERVATIONS_MAX, ModelStepResult, StepModel
from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.runs.apply import StagedRuns, allocate_run_arrays, apply_staged_runs
from engine.core.cross_group.runs.request import RunRequest
from engine.core.cross_group.states import State, Step
from engine.core.cross_group.step_record import StepRecord, encode_steps
from engine.core.cross_group.step_responses import IN_DOUBT, SHORT, build_step_responses
from engine.core.formats.log_record import (
    FORMAT_VERSION,
    IN_ORDER,
    PEAK_NEED_RULES,
    RUN_RULES,
    STORED_PAYMENT_RULES,
    TENTATIVE,
    UNROUTED,
)
from engine.core.formats.record_objects import Event, pack, unpack
from engine.core.formats.records import RECORD_DTYPE, RECORD_WORDS, AccountFlag, Flag, Kind, Words, as_words
from engine.core.ledger_state import LedgerState
from engine.core.model.model import Model, ModelBatchResult
from engine.core.model.rules import BALANCE_BOUND
from engine.core.model.state import StoredRecord
from engine.core.outcomes import Outcome, ResultFlag, took_effect
from engine.core.placement import hash_id, legacy_hash
from engine.core.settings import Settings
from engine.core.settings_change import SettingsChange
from engine.core.split.apply_marks import attach_marks
from engine.core.split.marks import AccountMark, decode_marks, encode_marks
from tests.support.core.fake_store import KnownIds
from tests.support.core.histories import BALANCING, History, settings
from tests.support.core.run_requests import list_positions

LOW = (1 << 64) - 1
ACCOUNT_WORDS = Struct("<14Q")
"""The layout of an account table row after its id."""


class Twins:
    """The model and the kernel of one group. Each record is applied to both, and the results are compared."""

    def __init__(self, *, expiries_per_record_max: int = 1 << 16) -> None:
        self.model = RunModel(0, expiries_per_record_max=expiries_per_record_max)
        self.ledger_state = LedgerState(
            0, accounts=1, reservations=1, transactions=1, expiries_per_record_max=expiries_per_record_max
        )
        self.replayed = LedgerState(0, accounts=1, reservations=1, transactions=1)
        self.known = KnownIds()
        self.rules = FORMAT_VERSION
        """The format version of the records that are applied next."""
        self.list_marks: Callable[[], Sequence[AccountMark]] = tuple
        """Returns the account marks of the next record, which needs format version 12 if there are any."""
        self.outcomes: Counter[int] = Counter()
        self.faults: Counter[int] = Counter()
        self.events: Counter[str] = Counter()
        """Counts of the situations covered so far, derived from the journal rows and the results."""

    def settings(self, changed: Settings, timestamp_ns: int) -> None:
        answer = self.model.apply_settings(changed, timestamp_ns)
        applied = apply_settings(self.ledger_state, changed, timestamp_ns)
        apply_settings(self.replayed, changed, applied.timestamp_ns)
        self._compare(answer, applied)

    def change(self, change: SettingsChange, timestamp_ns: int) -> None:
        answer = self.model.apply_change(change, timestamp_ns)
        applied = apply_change(self.ledger_state, change, timestamp_ns)
        apply_change(self.replayed, change, applied.timestamp_ns)
        self._compare(answer, applied)

    def apply(self, events: list[Event], timestamp_ns: int) -> ModelBatchResult:
        """Apply the valid events to model and kernel, and compare results and state."""
        batch = as_words(b"".join(map(pack, events)))
        faults = faults_of(batch)
        self.faults.update(faults.tolist())
        sent_by_routers = batch.view(RECORD_DTYPE).reshape(-1)["kind"] == Kind.BUCKET
        return self._apply(batch[(faults == Fault.NONE) | sent_by_routers].copy(), timestamp_ns)

    def apply_in_order(
        self,
        events: list[Event],
        timestamp_ns: int,
        runs: Sequence[range],
        tentative: Sequence[range] = (),
        unrouted: Sequence[range] = (),
    ) -> ModelBatchResult:
        """Apply valid events, keeping those within each of `runs` in order. Runs may be `tentative` or `unrouted`."""
        return self._apply(as_words(b"".join(map(pack, events))).copy(), timestamp_ns, runs, tentative, unrouted)

    def apply_unchecked(self, events: list[Event], timestamp_ns: int) -> list[int]:
        """Apply the events without validation; return the outcomes."""
        answer = self._apply(as_words(b"".join(map(pack, events))).copy(), timestamp_ns)
        return [result.outcome for result in answer.results]

    def _apply(
        self,
        batch: Words,
        timestamp_ns: int,
        runs: Sequence[range] = (),
        tentative: Sequence[range] = (),
        unrouted: Sequence[range] = (),
    ) -> ModelBatchResult:
        self.model.rules = self.rules
        marks = self._set_marks()
        answer = self.model.apply(batch.tobytes(), timestamp_ns, runs, tentative, unrouted)
        in_order = np.array(
            [
                (run.start, len(run), IN_ORDER | TENTATIVE * (run in tentative) | UNROUTED * (run in unrouted))
                for run in runs
            ]
            or self._list_plan_ranges(),
            np.uint64,
        ).reshape(-1, 3)
        applied = apply_staged_batch(
            self.ledger_state,
            attach_marks(self.ledger_state, stage_batch(batch, self.known.known(batch), in_order), marks),
            timestamp_ns,
            self.rules,
        )
        self._replay(applied, b"", FORMAT_VERSION)
        self.outcomes.update(result.outcome for result in answer.results)
        self.events.update(told(answer))
        self._compare(answer, applied)
        return answer

    def _list_plan_ranges(self) -> list[tuple[int, int, int]]:
        return [(row, 1, flags) for row, flags in self.model.plan_flags.items()]

    def _replay(self, applied: BatchResult | StepBatchResult, payload: bytes, rules: int) -> None:
        if not len(applied.rows):
            advance_position(self.replayed, applied.rows, applied.timestamp_ns, rules)
        elif payload:
            steps = decode_joined_steps(applied.rows, [payload], np.array([len(applied.rows)]))
            replay_steps(self.replayed, steps, applied.timestamp_ns, rules, applied.origins)
        else:
            replay_rows(self.replayed, applied.rows, applied.timestamp_ns, applied.origins)

    def _set_marks(self) -> bytes:
        encoded_marks = encode_marks(self.list_marks())
        self.model.set_marks(decode_marks(encoded_marks))
        return encoded_marks

    def apply_steps(self, record: StepRecord, timestamp_ns: int, rules: int | None = None) -> ModelStepResult:
        """Apply one STEPS record to both, and compare everything."""
        self.model.rules = rules = rules or self.rules
        self.known.binds_shape = rules < STORED_PAYMENT_RULES
        marks = self._set_marks()
        answer = self.model.apply_steps(record, timestamp_ns)
        mine, known = record._replace(rows=record.rows.copy()), self.known.known(record.rows, record)
        # Covers both paths: with the payload, as on a replica, and without.
        payload = encode_steps(mine) if record.compact or len(record.rows) % 2 else b""
        staged = stage_steps(mine, known, payload)
        ranges = np.array(self._list_plan_ranges(), np.uint64).reshape(-1, 3)
        staged = staged._replace(work=staged.work._replace(ordered_ranges=ranges))
        applied = apply_staged_steps(
            self.ledger_state, attach_marks(self.ledger_state, staged, marks), timestamp_ns, rules
        )
        self._replay(applied, applied.extra, rules)
        self.known.add(applied)
        self.events.update(told_of_steps(record, answer))
        compare_answers(record, answer, applied)
        assert applied.extra == answer.extra
        self._compare_rows(answer, applied)
        return answer

    def apply_runs(self, request: RunRequest, timestamp_ns: int) -> ModelRunResult:
        """Apply one record of runs and settlements to both, and compare everything."""
        expected, journal = self.model.apply_runs(request, timestamp_ns), self.known.rows
        named_rows = [
            journal[position].words if position < len(journal) else np.zeros(RECORD_WORDS, np.uint64)
            for position in list_positions(request)
        ]
        batch = np.vstack([request.rows, *named_rows])
        work, state = allocate_work_arrays(batch, self.known.known(batch), 0), self.ledger_state
        staged, time_ns = (
            StagedRuns(request, work, allocate_run_arrays(len(batch))),
            clamp_record_time(state, timestamp_ns),
        )
        applied = apply_staged_runs(state, staged, time_ns, expire_reservations(state, time_ns))
        self._replay(applied.batch, applied.extra, RUN_RULES)
        self.known.add(applied.batch, applied.extra)
        is_skipped = [reason is not None for reason in expected.skip_reasons]
        left_no_row = [False] * len(batch) if applied.is_skipped is None else applied.is_skipped.tolist()
        assert left_no_row == is_skipped, (left_no_row, expected.skip_reasons)
        assert applied.results.skipped.tolist() == np.flatnonzero(is_skipped[: len(request.rows)]).tolist()
        assert applied.results.first_position == expected.first_position
        expiry_count = len(expected.rows) - is_skipped.count(False)
        assert applied.results.first_timestamp_ns == expected.timestamp_ns + expiry_count
        ranges = applied.settled_ranges.tolist()
        assert [first + offset for first, count in ranges for offset in range(count)] == expected.settled_positions
        assert applied.extra == expected.extra
        self._compare_rows(ModelBatchResult(expected.rows, {}, [], expected.timestamp_ns), applied.batch)
        return expected

    def restore(self) -> None:
        """Save the kernel's ledger state and restore it, as a restart would."""
        chunks = [self.ledger_state.account_chunk(0)[:3].copy(), self.ledger_state.account_chunk(0)[3:].copy()]
        bound = self.ledger_state.expiries_per_record_max
        scalars, reservations, open_chains = (
            self.ledger_state.scalars(),
            self.ledger_state.open_reservations(),
            self.ledger_state.open_transactions(),
        )
        allowances, day_ends = self.ledger_state.velocity_rows(), self.ledger_state.day_ends
        zones = self.ledger_state.zones
        self.ledger_state = LedgerState.restore(
            0,
            self.ledger_state.settings,
            scalars,
            chunks,
            reservations,
            open_chains,
            velocity_rows=allowances,
            control_rows=self.ledger_state.control_rows(),
        )
        self.ledger_state.restore_locks({state.position: state for state in self.model.states.values()}.__getitem__)
        self.ledger_state.expiries_per_record_max, self.ledger_state.day_ends, self.ledger_state.zones = (
            bound,
            day_ends,
            zones,
        )

    def _compare(self, answer: ModelBatchResult, applied: BatchResult) -> None:
        self.known.add(applied)
        assert [tuple(result) for result in applied.results.tolist()] == [
            (r.position, r.timestamp, int(r.outcome), int(r.flags), r.group) for r in answer.results
        ]
        self._compare_rows(answer, applied)

    def _compare_rows(self, answer: ModelBatchResult | ModelStepResult, applied: BatchResult | StepBatchResult) -> None:
        assert applied.timestamp_ns == answer.timestamp_ns
        assert applied.rows.tobytes() == b"".join(answer.rows)
        amounts = [int(low) | int(high) << 64 for low, high in applied.requested_amount]
        assert dict(zip(applied.requested_index.tolist(), amounts, strict=True)) == answer.requested_amounts
        accounts, chains = account_rows(self.model), sorted(chain_rows(self.model))
        reservations = by_position(reservation_rows(self.model))
        for ledger_state in (self.ledger_state, self.replayed):
            assert ledger_state.account_rows().tobytes() == accounts
            assert ledger_state.velocity_rows().tolist() == self.model.velocity_rows()
            assert ledger_state.control_rows().tolist() == self.model.control_rows()
            assert by_position(ledger_state.open_reservations()) == reservations
            assert sorted(ledger_state.open_transactions().tolist()) == chains
            assert (ledger_state.last_timestamp_ns, ledger_state.next_position) == (
                self.model.last_timestamp,
                self.model.next_position,
            )


def compare_answers(record: StepRecord, answer: ModelStepResult, applied: StepBatchResult) -> None:
    """Compare the model's and the kernel's step results. Results of ignored steps are completed later by storage."""
    assert applied.changed.tolist() == [one.logged is not None for one in answer.responses]
    steps = record.steps["step"].tolist()
    words = [  # Storage, not the kernel, reports the amounts that remain after an EXPIRE.
        one._replace(logged=one.logged._replace(amounts=(), given_back=()))
        if one.logged and step == Step.EXPIRE
        else one
        for one, step in zip(answer.responses, steps, strict=True)
    ]
    expected = build_step_responses(words)
    expected.entries["position"][~applied.changed] = np.array(answer.positions, np.uint64)[~applied.changed]
    found = applied.responses
    assert found.entries.tolist() == expected.entries.tolist()
    assert found.amounts.tolist() == expected.amounts.tolist()
    assert (found.reservations.tolist(), found.transactions) == ([], b"")


def told_of_steps(record: StepRecord, answer: ModelStepResult) -> Iterator[str]:
    """Yield coverage labels for a STEPS record: the state that each step reached, or why it had no effect."""
    for entry, one in zip(record.steps, answer.responses, strict=True):
        step = Step(int(entry["step"])).name
        if one.logged is None:
            yield f"{step} {'short' if one.flags & SHORT else 'in doubt' if one.flags & IN_DOUBT else 'ignored'}"
        else:
            size = "plain" if one.logged.transaction.leg_count == 1 else "chain"
            yield f"{step} {size} {one.logged.state.name}"
            yield from (f"{step} said {Outcome(one.logged.reason).name}" for _ in range(bool(one.logged.reason)))
    for row in map(next, map(unpack, answer.rows)):
        if row.leg >> 13 and took_effect(row.outcome):
            yield f"{Kind(row.kind).name} by {Step(row.leg >> 13).name}"


def told(answer: ModelBatchResult) -> Iterator[str]:
    """Yield coverage labels for a record, such as the kinds that took effect or were rolled back in a chain."""
    rows = [next(unpack(row)) for row in answer.rows]
    for row in rows:
        if took_effect(row.outcome):
            yield f"{Kind(row.kind).name} took effect"
            if row.flags & BALANCING and row.kind == Kind.POST:
                yield "balancing moved nothing" if row.amount == 0 else "balancing moved something"
    for chain in chains(rows):
        reasons = [leg for leg, row in enumerate(chain) if row.outcome != Outcome.CHAIN_FAILED]
        if not took_effect(chain[0].outcome):
            yield from (f"{Kind(row.kind).name} taken back" for row in chain[: reasons[0] if reasons else 0])
        elif len(chain) > 1:
            yield "chain took effect"
        if not reasons:
            yield "chain burned"
    for result in answer.results:
        if result.flags & ResultFlag.DECIDED_ELSEWHERE:
            yield "decided elsewhere"
        if result.flags & ResultFlag.SHORT:
            yield f"short of {Outcome(result.timestamp).name}"
        if result.flags & ResultFlag.IN_DOUBT:
            yield f"in doubt of {Outcome(result.timestamp).name}"
        if result.flags & ResultFlag.REPLAYED:
            yield f"{Outcome(result.outcome).name} replayed"


def chains(rows: list[Event]) -> Iterator[list[Event]]:
    """Split stored rows into chains, each of which begins at leg 0."""
    starts = [at for at, row in enumerate(rows) if row.leg == 0] + [len(rows)]
    for start, end in pairwise(starts):
        yield rows[start:end]


def account_rows(model: Model) -> bytes:
    """Return the model's accounts in the layout of the kernel's account table."""
    numbers, rows = row_numbers(model), []
    for account_id, account in model.accounts.items():
        amounts = (
            *account.counters,
            account.returned_total if account.flags & AccountFlag.SHARE else account.overdraft,
        )
        created = account.created
        partner = numbers[account.partner] + 1 if account.partner else account.velocity_pair_number
        words = [part for amount in amounts for part in (amount & LOW, amount >> 64)]
        words += [created.timestamp, account.ledger | account.version << 32]
        words += [account.code | account.flags << 16 | partner << 32, created.position]
        rows.append(account_id + ACCOUNT_WORDS.pack(*words))
    return b"".join(rows)


def row_numbers(model: Model) -> dict[bytes, int]:
    """Return the row of each account in the table."""
    return {account_id: row for row, account_id in enumerate(model.accounts)}


def reservation_rows(model: Model) -> Words:
    """Return the model's open reservations in the kernel's layout."""
    return np.array([reservation_row(model, old) for old in stored_by(model) if old.is_open], np.uint64).reshape(
        -1, RECORD_WORDS
    )


def reservation_row(model: Model, old: StoredRecord) -> list[int]:
    """Return the table row of one open reservation, either local or cross-group."""
    event, numbers = old.event, row_numbers(model)
    words = [int(word) for word in np.frombuffer(event.id + event.debit + event.credit, "<u8")]
    amount = old.total | old.is_being_adjusted << 127
    words += [old.remaining & LOW, old.remaining >> 64, amount & LOW, amount >> 64]
    deadline = (old.deadline or 0) | old.is_locked << 63
    if old.reservation_start is None or old.placement is None:
        words += [deadline, old.timestamp, old.position]
        return [*words, numbers[event.debit] | numbers[event.credit] << 32, event.ledger, 1]
    words += [deadline, old.reservation_start.timestamp, old.reservation_start.position]
    rows = LOW if old.accounts is None else numbers[old.accounts[0]] | numbers[old.accounts[1]] << 32
    other = old.placement.side.credit if old.placement.side.debit == model.group else old.placement.side.debit
    groups = old.placement.coordinator + 1 << 32 | other + 1 << 48
    return [*words, rows, event.ledger | groups, 1 if old.ended is None else 1 + ENDED[old.ended]]


ENDED = {
    Outcome.RESERVATION_ALREADY_COMMITTED: ReservationEnd.COMMITTED,
    Outcome.RESERVATION_ALREADY_RELEASED: ReservationEnd.RELEASED,
    Outcome.RESERVATION_EXPIRED: ReservationEnd.EXPIRED,
}


def stored_by(model: Model) -> list[StoredRecord]:
    return list(model.history.values())


def chain_rows(model: StepModel) -> list[list[int]]:
    """Return the model's prepared cross-group transactions in the kernel's layout."""
    numbers, rows = row_numbers(model), []
    for logged in model.states.values():
        if logged.state is State.RESERVED:
            chain, accounts = logged.transaction, model.history[logged.transaction.transaction_id].accounts
            words = [int(part) for part in np.frombuffer(chain.transaction_id + chain.digest, "<u8")]
            amount = logged.amounts[0] if chain.leg_count == 1 else 0
            words += [amount & LOW, amount >> 64, logged.position, chain.leg_count | chain.coordinator << 16]
            one = accounts is not None and chain.leg_count == 1
            both = numbers[accounts[0]] | numbers[accounts[1]] << 32 if one and accounts else 0
            body = body_kept(model, chain)
            rules = model.prepare_versions[chain.transaction_id]
            if rules == RUN_RULES:  # A run stores neither a digest nor a hash of the fields.
                words[2:4], body = (0, 0), 0
            holds = holds_noted(model, chain) if rules >= PEAK_NEED_RULES else [0, 0, 0]
            words += [model.abort_deadlines_ns[chain.transaction_id], logged.timestamp_ns, both, body, *holds]
            if named_ns := model.named_attempts_ns.get(chain.transaction_id):
                words[13 if chain.leg_count == 1 else 4] = named_ns
            rows.append([*words, rules if rules >= PEAK_NEED_RULES else 1])
    return rows


def holds_noted(model: StepModel, chain: PlannedTransaction) -> list[int]:
    """Hash the ids of the reservations that a transaction commits or releases, as the kernel records them."""
    words = [np.frombuffer(name, "<u8") for name in model.list_settled_reservations(chain)]
    hashes = [int(hash_id(low, high, np.uint64(model.settings.hash_seed))) or 1 for low, high in words]
    return (
        [*hashes[:2], (1 << 64) - 1]
        if len(hashes) > TRACKED_RESERVATIONS_MAX
        else (hashes + [0] * TRACKED_RESERVATIONS_MAX)[:TRACKED_RESERVATIONS_MAX]
    )


def body_kept(model: StepModel, chain: PlannedTransaction) -> int:
    """Hash the fields and groups of a single fixed-amount POST as the kernel does. Return 0 for other transactions."""
    words = np.frombuffer(chain.rows, "<u8").tolist()
    meta, (debit, credit) = words[15] & 0xFFFF_FFFF, chain.plan.sides[0]
    if chain.leg_count > 1 or meta >> 16 & 0xFF != Kind.POST or meta >> 24 & BALANCING:
        return 0
    parts = [*zip(words[0:12:2], words[1:12:2], strict=True), (words[12], words[14]), (meta, debit | credit << 16)]
    hashed = model.settings.hash_seed
    for low, high in parts:
        hashed = int(legacy_hash(np.uint64(low), np.uint64(high), np.uint64(hashed)))
    return hashed or 1


def by_position(rows: Words) -> list[list[int]]:
    """Sort reservations by journal position, because their order in the table is arbitrary."""
    ordered: list[list[int]] = rows[np.argsort(rows[:, 12])].tolist()
    return ordered


def check_books(model: Model) -> None:
    """Check that each ledger's posted and reserved amounts sum to zero (I1), modulo 2^128 as transit accounts wrap."""
    for ledger in model.ledgers:
        ledger_state = [account for account in model.accounts.values() if account.ledger == ledger]
        assert sum(a.debits.posted - a.credits.posted for a in ledger_state) % (1 << 128) == 0
        assert sum(a.debits.reserved - a.credits.reserved for a in ledger_state) % (1 << 128) == 0


def check_invariants(model: Model) -> None:
    """Check invariants I1, I5 and I7 (docs/internals/invariants.md), because agreement of model and kernel does not
    prove them.
    """
    check_books(model)
    held: Counter[tuple[str, bytes]] = Counter()
    for old in model.history.values():
        if old.is_open:
            held["debit", old.event.debit] += old.remaining
            held["credit", old.event.credit] += old.remaining
    forced = {
        name
        for old in model.history.values()
        if old.event.flags & Flag.FORCE and not old.event.is_account_command
        for name in (old.event.debit, old.event.credit)
    }
    for name, account in model.accounts.items():
        assert account.debits.reserved == held["debit", name]
        assert account.credits.reserved == held["credit", name]
        assert max(account.debits.used, account.credits.used) < BALANCE_BOUND
        headroom = model.headroom(account)
        assert {name, account.partner} & forced or headroom is None or headroom >= 0
        assert not account.partner or model.accounts[account.partner].partner == name


class Given:
    """Checks that each bucket's cumulative totals never decrease from one record to the next.

    The proof that all buckets together have insufficient funds relies on this property.
    """

    def __init__(self) -> None:
        self.before: dict[bytes, tuple[int, ...]] = {}

    def check(self, model: Model) -> None:
        for name, account in model.accounts.items():
            if account.flags & AccountFlag.BUCKET:
                back = model.accounts[account.partner].returned_total
                now = back, account.debits.used + back, account.credits.used + back
                grown = [
                    (new - old) % (1 << 128) for new, old in zip(now, self.before.get(name, (0, 0, 0)), strict=True)
                ]
                most = 3 << 126  # One record can return nearly 2^127 and spend more on top of that.
                assert max(grown) < most, "what was given, and given back, only grows"
                self.before[name] = now


def run_history(random: Random, records: int, *, with_locks: bool = False) -> Twins:
    """Run one random history on model and kernel. Raises AssertionError at the first difference."""
    twins = Twins(expiries_per_record_max=random.choice((1, 2, 1 << 16)))
    history = History(random, twins.model)
    twins.settings(settings(), history.next_time())
    twins.apply(history.opening(), history.next_time())
    given = Given()
    for number in range(records):
        twins.apply(history.batch(), history.next_time())
        check_invariants(twins.model)
        given.check(twins.model)
        if history.chance(30):
            twins.settings(history.settings(number, with_locks=with_locks), history.next_time())
        if history.chance(8):
            twins.restore()
    return twins
