"""Tests that adding a group in the middle of a random history changes no response."""

import pytest

from engine.core.records import Kind
from tests.equality.acts import Act, Balance, Batch, Grow, Leg, Line, Opening, Split, Statement
from tests.equality.cluster import Layout
from tests.equality.grown_histories import grown_difference
from tests.equality.play import play
from tests.support.seeds import seeds

ACTS = 30


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(2, 20, first=1))
def test_a_group_that_is_added_changes_no_answer(seed):
    found = grown_difference(seed, ACTS, groups=1 + seed % 2)
    assert found is None, str(found)


@pytest.mark.long
@pytest.mark.parametrize("sources", [(0, 0), (0, 1)], ids=["the-first-again", "the-new-one"])
@pytest.mark.parametrize("seed", seeds(1, 6, first=2))
def test_nor_does_one_that_splits_it_again(seed, sources):
    found = grown_difference(seed, ACTS, groups=1, sources=sources)
    assert found is None, str(found)


@pytest.mark.long
def test_the_past_of_split_accounts_is_told_once():
    names = "bcdefghi"

    def pay(time: int) -> list[Act]:
        legs = [Leg(Kind.POST, payer, name, time, f"{payer}{name}{time}") for payer in "az" for name in names]
        return [Batch(((leg,),)) for leg in legs]

    asked: list[Act] = [
        *(Statement(name, by) for name in names for by in ("booked", "value")),
        *(Balance(name, f"zi{time}") for name in names for time in (1, 2, 3, 4)),
    ]
    acts = [*map(Opening, f"az{names}"), *pay(1), *map(Split, names[:4]), *pay(2), Grow(), *pay(3), *asked]
    acts += [*map(Split, names[4:]), *pay(4), *asked]  # of these some have moved
    lines, layout = [Line(act) for act in acts], Layout(2, tuple((name, at % 2) for at, name in enumerate(names)))
    assert play(lines, layout._replace(grows=(0,))) == play(lines, layout)
