"""Generates small log records of transfers, most of which succeed."""

from itertools import count
from random import Random

import numpy as np

from engine.core.accounts.velocity_limits import with_limits
from engine.core.cross_group.plan import LegGroups, PlannedTransaction, TransactionPlan, build_transaction
from engine.core.cross_group.runs.results import CombinedResults, RunResults
from engine.core.cross_group.states import Step, StepCommand
from engine.core.cross_group.step_record import build_steps, encode_commands, encode_steps
from engine.core.formats.combined_record import attach_texts, can_combine, join_runs
from engine.core.formats.log_record import (
    BUCKET_RULES,
    FORMAT_VERSION,
    ISOLATION_RULES,
    WITHDRAWAL_RULES,
    Caller,
    RecordKind,
    encode_log_record,
)
from engine.core.formats.record_objects import Event, pack, unpack
from engine.core.formats.records import AMOUNT_ALL, KIND_BYTE, RECORD_BYTES, AccountFlag, Flag, Kind
from engine.core.formats.texts import encode_texts
from tests.support.core.histories import HERE, SECOND, name, settings
from tests.support.core.run_requests import Run, Settlement, build_request, encode_run_record
from tests.support.core.step_histories import FAR_ACCOUNTS, OURS
from tests.support.storage.histories import GENESIS_NS, settings_record

ACCOUNTS = HERE[:5]
LOCAL, OUT, IN, REMOTE = LegGroups(OURS, OURS), LegGroups(OURS, 1), LegGroups(1, OURS), LegGroups(1, 2)


class SmallTraffic:
    """Mixes in a few retries, reused ids, refusals, withdrawals, expiries and steps that contradict their prepares."""

    def __init__(self, seed: int) -> None:
        self._random, self._numbers, self._time_ns = Random(seed), count(1_000_000), GENESIS_NS
        self._open, self._settlements, self._reserved_count = list[PlannedTransaction](), list[Settlement](), 0
        self._local_originals, self._planned_originals = list[bytes](), list[PlannedTransaction]()

    def list_first_records(self, *, has_limits: bool = False) -> list[bytes]:
        flags = [AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, 0, 0, 0, 0]
        commands = [Event(key, Kind.CREATE_ACCOUNT, ledger=1, flags=flags.pop()) for key in ACCOUNTS]
        rows = [pack(with_limits(command, [10**6] * 6) if has_limits else command) for command in commands]
        return [settings_record(settings(), self._time_ns), self._encode(RecordKind.EVENTS, b"".join(rows))]

    def list_flow(self, side: LegGroups, kind: Kind) -> list[bytes]:
        """Return the records of a transfer of 100, and then of its release, or its commit or reversal of 90."""
        (original,) = unpack(self._transfer(side, Kind.POST if kind == Kind.REVERSE else Kind.RESERVE))
        original, amount = original._replace(amount=100, flags=Flag.FORCE), 0 if kind == Kind.RELEASE else 90
        dependent = Event(
            name(next(self._numbers)), kind, original.debit, original.credit, amount, original.id, ledger=1
        )
        if side == LOCAL:
            return [
                self._encode(RecordKind.EVENTS, self._transfer(side) + pack(event)) for event in (original, dependent)
            ]
        records = []
        for event, returned in (original, 0), (dependent, 0 if kind == Kind.REVERSE else 100 - amount):
            chain = build_transaction(pack(event), TransactionPlan((side,), side.credit))
            final = StepCommand(Step.HOLD if chain.reservation_legs else Step.COMMIT, OURS, chain, (), (returned,))
            first = StepCommand(Step.DECIDE if side == IN else Step.RESERVE, OURS, chain)
            for command in [first] if side == IN else [first, final]:
                records.append(self._encode(RecordKind.STEPS, *encode_commands([command], [self._time_ns])))
        return records

    def next_record(self) -> bytes:
        self._time_ns += self._random.choice((0, 1000, SECOND // 10))
        builders = self._steps, self._runs, self._local, self._local_dependents, self._texts, self._combined
        record = self._random.choices(builders, (12, 3, 2, 2, 1, 3))[0]()
        return attach_texts(record, self._draw_text()) if can_combine(record) and self._is_rare() else record

    def note_results(self, results: object) -> None:
        """Take the results of the latest record, from which later records settle its runs."""
        results = results.runs if isinstance(results, CombinedResults) else results
        if isinstance(results, RunResults) and (length := self._reserved_count - len(results.skipped)) > 0:
            self._settlements.append(Settlement(*results[:2], self._time_ns, length))

    def _is_rare(self) -> bool:
        return not self._random.randrange(25)

    def _encode(self, kind: RecordKind, rows: bytes, extra: bytes = b"") -> bytes:
        version = self._random.choice((FORMAT_VERSION, BUCKET_RULES, WITHDRAWAL_RULES, ISOLATION_RULES))
        flags = self._random.choice(((), (True,), (True, True))) if kind == RecordKind.EVENTS else ()
        callers = [Caller(0, len(rows) // RECORD_BYTES, "cards", self._time_ns, 1, *flags)]
        return encode_log_record(kind, rows, timestamp_ns=self._time_ns, callers=callers, extra=extra, version=version)

    def _transfer(self, side: LegGroups, kind: Kind = Kind.POST, flags: Flag = Flag.NONE) -> bytes:
        debit, credit = self._random.sample(ACCOUNTS, 2)
        accounts = debit if side.debit == OURS else FAR_ACCOUNTS[0], credit if side.credit == OURS else FAR_ACCOUNTS[1]
        timeout_s, amount = self._random.choice((0, 3)) * (kind == Kind.RESERVE), self._random.randint(1, 20)
        transfer = Event(name(next(self._numbers)), kind, *accounts, amount, ledger=1, flags=flags)
        return pack(transfer._replace(timeout_or_version=timeout_s))

    def _chain(self, sides: list[LegGroups]) -> bytes:
        if self._is_rare():  # The chain reuses the ids of the previous transfers.
            self._numbers = count(next(self._numbers) - self._random.randint(1, 2))
        if len(sides) == 1 and self._is_rare():
            return self._transfer(sides[0], flags=Flag.BALANCING_DEBIT)
        flags = [Flag.LINKED] * (len(sides) - 1) + [Flag.NONE]
        kinds = self._random.choices((Kind.POST, Kind.RESERVE), (3, 2), k=len(sides))
        return b"".join(map(self._transfer, sides, kinds, flags, strict=True))

    def _dependents(self, originals: bytes) -> bytes:
        """Return a chain that commits, releases or reverses each leg of `originals`."""
        rows = []
        for original in unpack(originals):
            kind = Kind.REVERSE
            if (original.kind == Kind.RESERVE) != self._is_rare():
                kind = self._random.choice((Kind.COMMIT, Kind.COMMIT, Kind.RELEASE))
            amounts = [1, original.amount % 32 or 1] + [AMOUNT_ALL] * (len(originals) == RECORD_BYTES)
            amount, flags = self._random.choice(amounts) * (kind != Kind.RELEASE), original.flags & Flag.LINKED
            flags |= self._random.choice((Flag.NONE, Flag.KEEP_REST)) * (kind == Kind.COMMIT)
            fields = kind, original.debit, original.credit, amount, original.id
            rows.append(pack(Event(name(next(self._numbers)), *fields, ledger=1, flags=flags)))
        return b"".join(rows)

    def _local_dependents(self) -> bytes:
        candidates = [chain.rows for chain in self._planned_originals] if self._is_rare() else self._local_originals
        if not candidates:
            return self._local()
        originals = [self._random.choice(candidates[-4:])] * self._random.choice((1, 2))
        return self._encode(RecordKind.EVENTS, b"".join(map(self._dependents, originals)))

    def _local(self) -> bytes:
        lengths = self._random.choices((1, 2, 3, 120), (9, 9, 9, 1), k=self._random.randint(1, 4))
        chains = [self._chain([LOCAL] * length) for length in lengths]
        self._local_originals += chains
        return self._encode(RecordKind.EVENTS, b"".join(chains))

    def _texts(self) -> bytes:
        return self._encode(RecordKind.TEXTS, b"", self._draw_text())

    def _draw_text(self) -> bytes:
        return encode_texts([(name(next(self._numbers)), b"\1Coffee")])

    def _combined(self) -> bytes:
        return join_runs(self._local(), self._runs())

    def _runs(self) -> bytes:
        self._reserved_count, parts = self._random.choice((0, 1, 3, 20)), list[Run | Settlement]()
        if self._reserved_count:
            parts.append(Run(Step.RESERVE, *OUT, [self._transfer(OUT) for _ in range(self._reserved_count)]))
        while self._settlements and self._random.randrange(3):
            parts.append(self._settlements[0] if self._is_rare() else self._settlements.pop(0))
        if not parts or self._random.randrange(2):
            parts.append(Run(Step.DECIDE, *IN, [self._transfer(IN) for _ in range(3)] * (1 + self._is_rare())))
        return encode_run_record(build_request(*parts), self._time_ns)

    def _steps(self) -> bytes:
        commands = [self._step() for _ in range(self._random.choice((1, 1, 2, 4)))]
        record = build_steps(commands, [self._time_ns] * len(commands))._replace(compact=not self._is_rare())
        if commands[-1].step is Step.COMMIT and not self._random.randrange(6):
            word, bit = self._random.choice(((0, 1), (6, 32), (10, 1), (15, 1 << 48)))  # id, amount, reference, leg
            record.rows[-1, word] ^= np.uint64(bit)
        return self._encode(RecordKind.STEPS, record.rows.tobytes(), encode_steps(record))

    def _step(self) -> StepCommand:
        if self._random.randrange(6) < len(self._open):
            chain = self._open[0] if self._is_rare() else self._open.pop(0)
            if self._random.randrange(4):
                amounts = tuple(1 if amount == AMOUNT_ALL else amount for amount in chain.requested_amounts)
                step = Step.HOLD if chain.reservation_legs else Step.COMMIT
                return StepCommand(step, OURS, chain, amounts, self._draw_returns(chain))
            return StepCommand(Step.RELEASE, OURS, chain, attempt_ns=self._random.choice((0, self._time_ns + SECOND)))
        chain = self._plan_dependents() if self._planned_originals and self._random.randrange(2) else self._plan()
        if chain.coordinator == OURS:
            return StepCommand(Step.DECIDE, OURS, chain)
        self._open.append(chain)
        return StepCommand(Step.RESERVE, OURS, chain)

    def _draw_returns(self, chain: PlannedTransaction) -> tuple[int, ...]:
        kinds = chain.rows[KIND_BYTE::RECORD_BYTES]
        return tuple(self._random.randrange(2) * (kind in (Kind.COMMIT, Kind.RELEASE)) for kind in kinds)

    def _plan(self) -> PlannedTransaction:
        sides = self._random.choices((LOCAL, OUT, IN, REMOTE), k=self._random.choice((0, 0, 1, 3)))
        sides.append(self._random.choice((OUT, OUT, IN)))
        chain = build_transaction(self._chain(sides), TransactionPlan(tuple(sides), sides[-1].credit))
        self._planned_originals.append(chain)
        return chain

    def _plan_dependents(self) -> PlannedTransaction:
        original = self._random.choice(self._planned_originals[-6:])
        sides, coordinator, _ = original.plan
        if self._is_rare():
            sides = tuple(LegGroups(side.credit, side.debit) for side in sides)
        plan = TransactionPlan(sides, 2 if self._is_rare() else coordinator)
        return build_transaction(self._dependents(original.rows), plan)
