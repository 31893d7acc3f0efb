"""Draws random histories of steps in which chains are withdrawn and prepared again."""

from engine.core.cross_group.plan import LegGroups, PlannedTransaction, TransactionPlan, build_transaction, leg_ids
from engine.core.cross_group.states import Step, StepCommand
from engine.core.cross_group.withdrawal import NO_PREPARE_NS
from engine.core.formats.log_record import ISOLATION_RULES
from engine.core.formats.record_objects import Event, pack
from engine.core.formats.records import Flag, Kind
from engine.core.outcomes import Outcome
from tests.support.core.histories import HERE
from tests.support.core.step_histories import FAR_ACCOUNTS, OURS, ResolvedHistory

FENCE_LEAD_NS = 10**8


class WithdrawalHistory(ResolvedHistory):
    """Often withdraws a chain, and names attempts just before, at and after the times that matter."""

    def chain(self) -> PlannedTransaction:
        withdrawn = [order.transaction for order in self.sent if order.attempt_ns and order.step is not Step.DECIDE]
        if withdrawn and self.chance(3):
            chain = self.random.choice(withdrawn[-4:])
            return self.again_laid_out(chain) if self.chance(5) else chain
        if self.chance(3):
            return super().chain()
        ids = list(dict.fromkeys(self._draw_id() for _ in range(self.random.randint(1, 3))))
        far, is_paying = self.far[0], not self.chance(3)
        accounts = (self.random.choice(HERE), FAR_ACCOUNTS[0])[:: 1 if is_paying else -1]
        event = Event(kind=Kind.POST, debit=accounts[0], credit=accounts[1], amount=self.random.randint(1, 9), ledger=1)
        legs = [event._replace(id=leg_id, flags=Flag.LINKED if leg_id != ids[-1] else Flag.NONE) for leg_id in ids]
        side = LegGroups(OURS, far) if is_paying else LegGroups(far, OURS)
        self.chains.append(
            build_transaction(b"".join(map(pack, legs)), TransactionPlan((side,) * len(ids), side.credit))
        )
        self.units.append(legs)
        return self.chains[-1]

    def transfer_id(self) -> bytes:
        bound_ids = sorted(self.steps_model.bound_ids)
        return self.random.choice(bound_ids) if bound_ids and self.chance(10) else super().transfer_id()

    def _draw_id(self) -> bytes:
        """Return a new id, or the id of a leg of a recent chain, which may be prepared, withdrawn or decided."""
        if self.steps_model.bound_ids and self.chance(5):
            return self.random.choice(sorted(self.steps_model.bound_ids))
        if self.chains and self.chance(4):
            return self.random.choice(leg_ids(self.random.choice(self.chains[-4:])))
        return self.random.randbytes(16)

    def order(self, chain: PlannedTransaction) -> StepCommand:
        order, model = super().order(chain), self.steps_model
        logged = model.states.get(chain.transaction_id) or model.fences.get((chain.transaction_id, chain.leg_count > 1))
        attempt_ns = max(1, (logged.timestamp_ns if logged else self.time) + self.random.choice((-1, 0, 0, 1, 1)))
        if order.step is Step.RESERVE:
            return order._replace(is_tentative=self.chance(3))
        if order.step is Step.DECIDE and self.chance(2):
            return order._replace(attempt_ns=0 if self.chance(6) else attempt_ns)
        if order.step in (Step.DECIDE, Step.ABORT):
            return StepCommand(Step.ABORT, OURS, chain, reason=Outcome.CHAIN_ABORTED, attempt_ns=attempt_ns)
        if order.step in (Step.COMMIT, Step.HOLD, Step.RELEASE) and not self.chance(3):
            may_be_late = chain.leg_count > 1 or model.rules >= ISOLATION_RULES  # That needs a second prepare.
            return StepCommand(Step.RELEASE, OURS, chain, attempt_ns=attempt_ns if may_be_late else NO_PREPARE_NS)
        return order


class FarTimeHistory(WithdrawalHistory):
    """Also opens reservations with timeouts, names fences in RESERVEs, and withdraws prepares around those times."""

    def chain(self) -> PlannedTransaction:
        if not self.chance(3):
            return super().chain()
        far, debit = self.far[0], self.random.choice(HERE)
        event = Event(id=self.random.randbytes(16), kind=Kind.RESERVE, debit=debit, credit=FAR_ACCOUNTS[0], amount=1)
        event = event._replace(ledger=1, timeout_or_version=self.random.randint(1, 9))
        self.chains.append(build_transaction(pack(event), TransactionPlan((LegGroups(OURS, far),), far)))
        self.units.append([event])
        return self.chains[-1]

    def order(self, chain: PlannedTransaction) -> StepCommand:
        order = super().order(chain) if self.chance(2) else ResolvedHistory.order(self, chain)
        if order.step is Step.RESERVE and not self.chance(3):
            return order._replace(attempt_ns=(self.time + self.random.choice((-1, 1, 10**8)) * FENCE_LEAD_NS) & ~1)
        named_ns = self.steps_model.named_attempts_ns.get(chain.transaction_id)
        if order.step is Step.RELEASE and order.attempt_ns and named_ns:
            return order._replace(attempt_ns=named_ns + self.random.choice((-2, -1, 0)))
        return order
