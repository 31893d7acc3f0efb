"""Interrupts a request at each of its calls, while its payment changes and its retry takes another router."""

import pytest

from tests.checker.modes import MODES
from tests.checker.scenario import parse_script

ACCOUNTS = """
groups 3
account bank home=0
account promo home=1 limit=debits
account cash home=2 limit=debits
account shop home=2
account fees home=1
post bank promo 5 id=f1 ; post bank cash 50 id=f2
"""
RACES = {
    "commit": ("reserve p amount=12 sources=promo,cash to=shop", "commit y amount=4 of=p keep_rest"),
    "refund": ("pay p amount=10 sources=promo,cash to=shop", "refund y amount=1 of=p"),
    "refund-of-shares": ("pay p amount=10 sources=promo,cash to=fees:share=1,shop:share=1", "refund y amount=1 of=p"),
}
"""A payment, and a change of it that has other legs after another change like it."""


def play(script: str, call_number: int = 0) -> None:
    history = MODES["payments"].check(parse_script(ACCOUNTS + script).at_call(call_number), seed=1)
    assert (history.violation, history.known) == (None, set()), f"{history.violation}\n{history.format()}"


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("call_number", range(8, 13))
@pytest.mark.parametrize("race", RACES)
@pytest.mark.parametrize("setting", ["unique-ids", ""])
def test_an_attempt_that_its_retry_overtakes_gets_the_outcome_of_that_retry(
    setting: str, race: str, call_number: int
) -> None:
    """The first seven calls read the payment, and the later ones claim the id and post the legs."""
    payment, change = RACES[race]
    script = f"""
    {setting}
    payments {payment}
    payments {change} ! delay
    & payments {change.replace(" y ", " rival ")} @other
    & payments {change} @other
    """
    play(script, call_number)


def test_an_adjustment_is_replayed_after_an_earlier_source_was_adjusted_on_its_own() -> None:
    play("""
    payments reserve p amount=12 sources=promo,cash to=shop
    adjust promo shop 4 id=first of=p
    payments adjust x amount=15 of=p expects=11
    adjust promo shop 2 id=second of=p
    payments adjust x amount=15 of=p expects=11 @other
    """)
