"""Tests that the model, the kernel and a restarting store agree on locks and on withdrawals of single transfers."""

from collections import Counter
from copy import copy
from random import Random

import numpy as np
import pytest

from engine.core.conditions import AVAILABLE, CONDITION_CODE_MIN, CONDITION_FLAGS, NEGATIVE
from engine.core.cross_group.model.steps import ModelStepResult
from engine.core.cross_group.plan import LegGroups, PlannedTransaction, TransactionPlan, build_transaction
from engine.core.cross_group.states import Step, StepCommand
from engine.core.cross_group.step_record import StepRecord, build_steps
from engine.core.cross_group.step_responses import IN_DOUBT
from engine.core.formats.log_record import CONTROL_RULES, ISOLATION_RULES, ROUTE_RULES
from engine.core.formats.record_objects import Event, pack
from engine.core.formats.records import AccountFlag, Flag, Kind
from engine.core.kernel.arrays import BALANCE_LOCK_COUNT, LOCK_COLUMNS, SETTLING, TESTED
from engine.core.outcomes import Outcome
from engine.storage.verify.verify import verify
from tests.support.core.control_histories import AdjustingControlHistory
from tests.support.core.histories import HERE
from tests.support.core.step_histories import FAR_ACCOUNTS, OURS, StepHistory, run_step_history
from tests.support.core.velocity_limit_histories import Limited
from tests.support.core.withdrawal_histories import WithdrawalHistory
from tests.support.storage.histories import ROOMY, scratch_folder
from tests.support.storage.stored_twins import StoredTwins

RECORDS = 24
SITUATIONS = (
    *("RELEASE plain WITHDRAWN", "ABORT plain WITHDRAWN", "single transfer fenced", "restarted with locks"),
    *(f"lock column {column}" for column in range(LOCK_COLUMNS) if column not in (TESTED, TESTED + 1)),
)


class BalancingHistory(StepHistory):
    """Often prepares a sweep, a payment from two sources, a reservation or the end of a reservation."""

    def chain(self) -> PlannedTransaction:
        if self.chance(2):
            return super().chain()
        legs, sides = self._draw_payment() if self.chance(2) else self._draw_reservation()
        self.chains.append(build_transaction(b"".join(map(pack, legs)), TransactionPlan(tuple(sides), self.far[0])))
        self.units.append(legs)
        return self.chains[-1]

    def _draw_reservation(self) -> tuple[list[Event], list[LegGroups]]:
        event = Event(id=self.random.randbytes(16), kind=Kind.RESERVE, amount=5, ledger=1)
        if holds := [record for record in self.model.history.values() if record.is_open and record.placement]:
            hold, kind = self.random.choice(holds), self.random.choice((Kind.COMMIT, Kind.RELEASE, Kind.ADJUST))
            event = event._replace(debit=hold.event.debit, credit=hold.event.credit, followed=hold.event.id)
            return [event._replace(kind=kind, amount=0 if kind == Kind.RELEASE else 3)], [hold.placement.side]
        debit, credit = self.random.sample(HERE, 2)
        return [event._replace(debit=debit, credit=credit)], [LegGroups(OURS, OURS)]

    def _draw_payment(self) -> tuple[list[Event], list[LegGroups]]:
        flags = self.random.choice((Flag.BALANCING_DEBIT, Flag.BALANCING_CREDIT))
        payment = Event(kind=Kind.POST, amount=self.random.choice((1, 20, 5000)), ledger=1)
        legs, sides = list[Event](), list[LegGroups]()
        for leg_flags in (flags,) if self.chance(2) else (flags | Flag.LINKED, Flag.REMAINDER):
            direction = -1 if leg_flags != flags and (leg_flags & Flag.BALANCING_CREDIT or self.chance(2)) else 1
            debit, credit = (self.random.choice(HERE), FAR_ACCOUNTS[0])[::direction]
            legs.append(payment._replace(id=self.random.randbytes(16), debit=debit, credit=credit, flags=leg_flags))
            sides.append(LegGroups(*(OURS, self.far[0])[::direction]))
        return legs, sides


class ConditionalHistory(BalancingHistory):
    """Often puts conditions before a local chain or a cross-group payment."""

    def _draw_condition(self, account_id: bytes, other: bytes) -> Event:
        account, code = self.model.accounts.get(account_id), CONDITION_CODE_MIN + self.random.randrange(NEGATIVE)
        bound = self.random.choice((-1, 0, 0, 1))
        if account is not None:
            bound += (
                account.available_to_debit() if code & AVAILABLE else account.credits.posted - account.debits.posted
            )
        condition = Event(self.random.randbytes(16), Kind.POST, account_id, other, min(abs(bound), (1 << 127) - 1))
        return condition._replace(ledger=1, flags=CONDITION_FLAGS | Flag.LINKED, code=code + NEGATIVE * (bound < 0))

    def unit(self) -> list[Event]:
        if self.chance(2):
            return super().unit()
        payment = Event(self.random.randbytes(16), Kind.POST, *self.random.sample(HERE, 2), 3, ledger=1)
        return [self._draw_condition(*self.random.sample(HERE, 2)), payment]

    def _draw_payment(self) -> tuple[list[Event], list[LegGroups]]:
        direction, account = self.random.choice((1, 1, -1)), self.random.choice(HERE)
        sides = LegGroups(*(OURS, self.far[0])[::direction])
        condition = self._draw_condition(*(account, FAR_ACCOUNTS[0])[::direction])
        payment = Event(self.random.randbytes(16), Kind.POST, condition.debit, condition.credit, 2, ledger=1)
        return [condition, payment], [sides, sides]


class OvertakingHistory(AdjustingControlHistory):
    """Often updates an account that has prepared legs, or forces a payment on it."""

    def _list_busy_accounts(self) -> list[bytes]:
        return [account for account in HERE if any(self.model.in_doubt.get(account, ()))]

    def unit(self) -> list[Event]:
        if not (busy := self._list_busy_accounts()) or self.chance(4):
            return super().unit()
        name, event = self.random.choice(busy), Event(id=self.random.randbytes(16), ledger=1)
        if self.chance(2):
            debit, credit = self.random.sample(
                [name, self.random.choice([other for other in HERE if other != name])], 2
            )
            amount, flags = self.random.choice((1, 5, 50)), self.random.choice((0, Flag.FORCE))
            return [event._replace(kind=Kind.POST, debit=debit, credit=credit, amount=amount, flags=flags)]
        account = self.model.accounts[name]
        update = event._replace(kind=Kind.UPDATE_ACCOUNT, debit=name, timeout_or_version=account.version)
        update = update._replace(amount=account.overdraft, flags=AccountFlag.FROZEN * self.chance(3))
        return [self._add_controls(update, self.random.choice((None, None, 20)))]

    def step(self) -> StepRecord:
        if self.chance(3):
            return super().step()
        event = Event(kind=Kind.POST, id=self.random.randbytes(16), amount=self.random.choice((1, 5)), ledger=1)
        direction, account = self.random.choice((1, -1)), self.random.choice(self._list_busy_accounts() + list(HERE))
        debit, credit = (account, FAR_ACCOUNTS[0])[::direction]
        legs = [event._replace(debit=debit, credit=credit, flags=Flag.FORCE * self.chance(3))]
        plan = TransactionPlan((LegGroups(*(OURS, self.far[0])[::direction]),), self.far[0])
        self.chains.append(build_transaction(pack(legs[0]), plan))
        self.units.append(legs)
        return build_steps([StepCommand(Step.RESERVE, OURS, self.chains[-1])], [0])


HISTORY_TYPES = [
    type(f"Balancing{base.__name__}", (BalancingHistory, base), {})
    for base in (WithdrawalHistory, AdjustingControlHistory, StepHistory, Limited)
]


class LockTwins(StoredTwins):
    """Also compares the locks after each record of steps and after each restart."""

    def apply_steps(self, record: StepRecord, timestamp_ns: int, rules: int | None = None) -> ModelStepResult:
        result = super().apply_steps(record, timestamp_ns, self._random.choice((CONTROL_RULES, *[self.rules] * 7)))
        responses = self.responses.entries
        reasons = responses["reason"][responses["flags"] & IN_DOUBT != 0]
        self.events["step waits for prepared legs"] += Outcome.DEBIT_ACCOUNT_FROZEN in reasons
        is_single_decision = (record.steps["legs"] == 1) & (record.steps["step"] == Step.DECIDE)
        self.events["single transfer fenced"] += (
            Outcome.WITHDRAWN in self.responses.entries["reason"][is_single_decision]
        )
        self.events["condition failed"] += any(
            stored.outcome == Outcome.CONDITION_FAILED for stored in self.model.history.values()
        )
        self.events.update(f"lock column {column}" for _, column in self.model.locks)
        self.compare_locks()
        return result

    def restore(self) -> None:
        super().restore()
        self.events["restarted with locks"] += bool(self.model.locks)
        self.compare_locks()

    def compare_locks(self) -> None:
        for tables in (self.ledger_state.tables, self.machine.ledger_state.tables):
            cells = np.argwhere(tables.locks).tolist()
            locks = {(tables.accounts[row, :2].tobytes(), column): tables.locks[row, column] for row, column in cells}
            assert locks == self.model.locks
            assert tables.counters[BALANCE_LOCK_COUNT] == tables.locks[:, :SETTLING].sum()


def play_history(seed: int, history_type: type[StepHistory], rules: int) -> Counter[str]:
    """Play a history on a store that crashes and restarts, and then verify the store from its first block."""
    random = Random(seed)
    with scratch_folder() as scratch:
        twins = LockTwins(scratch / "data", ROOMY, copy(random))
        try:
            run_step_history(random, RECORDS, history_type, rules, twins)
            twins.restore()
            twins.machine.close()
        finally:
            twins.release()
        assert verify(scratch / "data").head.hash == twins.machine.state_hash
    return twins.events


@pytest.mark.long
def test_model_kernel_and_store_agree_on_locks_and_withdrawn_single_transfers() -> None:
    events = sum(
        (play_history(seed, HISTORY_TYPES[seed % 4], ISOLATION_RULES) for seed in (*range(20), 68)), Counter[str]()
    )
    assert [situation for situation in SITUATIONS if not events[situation]] == []


@pytest.mark.long
def test_model_kernel_and_store_agree_on_controls_that_wait_for_prepared_legs() -> None:
    events = sum((play_history(seed, OvertakingHistory, ROUTE_RULES) for seed in range(8)), Counter[str]())
    assert events["step waits for prepared legs"]


@pytest.mark.long
def test_model_kernel_and_store_agree_on_conditions() -> None:
    types = [
        type(base.__name__, (ConditionalHistory, base), {}) for base in (WithdrawalHistory, AdjustingControlHistory)
    ]
    events = sum((play_history(seed, types[seed % 2], ROUTE_RULES + 1) for seed in range(12)), Counter[str]())
    assert events["condition failed"] and events["restarted with locks"]
