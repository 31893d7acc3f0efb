"""Random histories in which reservations are often adjusted, locally and across groups."""

from engine.core.cross_group.plan import PlannedTransaction
from engine.core.formats.log_record import PAYMENT_RULES
from engine.core.formats.record_objects import Event
from engine.core.formats.records import AMOUNT_ALL, Flag, Kind
from engine.core.scheme_options import EXPECTS_TOTAL, split_totals
from tests.support.core.step_histories import StepHistory
from tests.support.core.velocity_limit_histories import Limited


class Adjusting(StepHistory):
    """Replaces a third of the transfers with reservations, and another third with adjustments of reservations."""

    def transfer(self) -> Event:
        event = super().transfer()
        reservations = [record for record in self.model.history.values() if record.event.kind == Kind.RESERVE]
        if reservations and self.chance(2.5):
            open_reservations = [record for record in reservations if record.is_open]
            original = self.random.choice(open_reservations if open_reservations and self.chance(1.2) else reservations)
            if self.chance(4):
                kind, amount, timeout_s = Kind.COMMIT, self.random.randint(1, 5), 0
                flags = self.random.choice((Flag.NONE, Flag.KEEP_REST, Flag.KEEP_REST))
            else:
                kind, flags, amount, timeout_s = Kind.ADJUST, 0, self.amount(), self.random.choice((0, 0, 1, 9, 60))
            if self.model.rules >= PAYMENT_RULES:
                flags |= Flag.FORCE * self.chance(5)
                if kind == Kind.ADJUST and max(amount, original.total) < 1 << 63 and self.chance(3):
                    flags, amount = flags | EXPECTS_TOTAL, amount | original.total + self.chance(4) << 64
            return original.event._replace(
                id=event.id,
                kind=kind,
                flags=flags,
                amount=amount,
                followed=event.id[::-1] if self.chance(40) else original.event.id,
                timeout_or_version=timeout_s,
            )
        if event.kind == Kind.POST and self.chance(1.5):
            return event._replace(kind=Kind.RESERVE, flags=0, timeout_or_version=self.random.choice((0, 9, 60)))
        return event

    def of_hold(self, chain: PlannedTransaction, leg: int, amount: int) -> int:
        """Return the signed change for an adjustment, as its coordinator would decide it."""
        event = self.event_of(chain, leg)
        original = self.steps_model.history.get(event.followed)
        if event.kind != Kind.ADJUST or original is None or self.chance(20):
            return super().of_hold(chain, leg, amount)
        return (split_totals(event)[0] - original.total) & AMOUNT_ALL


class AdjustingWithLimits(Adjusting, Limited):
    """Adjusts reservations on accounts with velocity limits."""
