"""Tests that adjustments of reservations give the same results on any number of groups, and on split accounts."""

from dataclasses import replace

import pytest

from engine.core.records import Flag, Kind
from tests.equality.acts import Chain, Leg
from tests.equality.comparing import first_difference
from tests.equality.histories import STEP_S, Writer
from tests.equality.split_histories import SplitWriter
from tests.support.seeds import seeds

ACTS = 16


class AdjustingWriter(Writer):
    """Generates histories in which most transfers open, adjust or commit the same few reservations."""

    def _chain(self) -> Chain:
        reservations = [leg for leg in self._legs if leg.kind is Kind.RESERVE][-2:]
        choice = self.rng.random()
        if choice < 0.25:
            return super()._chain()
        if choice < 0.4 or not reservations:
            debit, credit = self._pair()
            leg = Leg(Kind.RESERVE, debit, credit, self.rng.randint(1, 9), self._name("t"), ledger=self._ledger(debit))
        else:
            original = self.rng.choice(reservations)
            leg = replace(original, id=self._name("t"), of=original.id, flags=Flag.NONE, timeout=0, day=0)
            if choice < 0.55:
                flags = self.rng.choice((Flag.NONE, Flag.KEEP_REST, Flag.KEEP_REST))
                leg = replace(leg, kind=Kind.COMMIT, amount=self.rng.randint(1, 9), flags=flags)
            else:
                leg = replace(leg, kind=Kind.ADJUST, amount=self.rng.randint(1, 30), timeout=self.rng.choice((0, 0, 2)))
                self._ends.add(self._steps + round(leg.timeout / STEP_S))
        self._legs.append(leg)
        return (leg,)


class AdjustingSplitWriter(AdjustingWriter, SplitWriter):
    """Generates such histories on split accounts."""


@pytest.mark.parametrize("writer", [AdjustingWriter, AdjustingSplitWriter])
@pytest.mark.parametrize("seed", seeds(1, 12, first=3))
def test_adjustments_do_not_depend_on_where_accounts_live(seed, writer):
    difference = first_difference(seed, ACTS, writer)
    assert difference is None, str(difference)
