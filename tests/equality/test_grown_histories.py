"""Tests that adding a group changes no statement or past balance of a split account."""

import pytest

from engine.core.formats.records import Kind
from tests.equality.acts import Act, Balance, Batch, Grow, Leg, Line, Opening, Split, Statement
from tests.equality.cluster import Layout
from tests.equality.play import play


@pytest.mark.long
def test_adding_a_group_does_not_change_the_history_of_split_accounts():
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
