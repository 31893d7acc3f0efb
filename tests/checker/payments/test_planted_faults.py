"""Checks that each planted fault breaks a short script, and that the script passes without it."""

import pytest

from tests.checker.modes import plant
from tests.checker.payments.scripts import CALL_NUMBERS, check, play

HOLD = "payments reserve p amount=12 sources=promo,cash to=shop"
BASKET = "payments reserve p amount=30 sources=cash to=shop:amount=20,bank:amount=10 fees=shop:fees:10:1"
SCRIPTS = {
    "commit-fills-legs-in-their-order": (
        "must give the destinations",
        """
        account loan home=2 limit=credits
        post loan bank 3 id=debt
        payments reserve p amount=10 sources=cash to=loan:debt,fees:cap=2,shop
        payments commit c amount=5 of=p
        """,
    ),
    "balancing-divides-the-stated-amount": (
        "does not divide the amount that it has moved",
        "payments pay p amount=100 sources=promo to=fees:percent=20,shop flags=BALANCING_DEBIT",
    ),
    "outdated-legs-are-refused": (
        "must be posted, but it got INSUFFICIENT_FUNDS",
        """
        payments pay p amount=100 sources=cash to=fees:percent=20,shop flags=BALANCING_DEBIT ! stop
        & post cash bank 30 id=spend @other
        """,
    ),
    "recovery-refuses-outdated-legs": (
        "got ['refused']",
        """
        payments reserve p amount=12 sources=promo,cash to=bank
        payments commit c amount=6 of=p ! kill
        & commit promo bank 4 id=direct of=p flags=KEEP_REST @other
        & expire
        """,
    ),
    "new-legs-claim-their-ids": (
        "conflicts with its own attempt",
        f"""
        unique-ids
        {HOLD}
        payments commit c amount=6 of=p ! stop
        & commit promo shop 4 id=direct of=p flags=KEEP_REST @other
        """,
    ),
    "open-plans-are-ignored": (
        "must give the destinations",
        """
        payments reserve p amount=12 sources=cash to=fees:share=1,shop:share=1
        payments commit a amount=1 of=p keep_rest ! delay
        & payments commit b amount=1 of=p keep_rest @other
        """,
    ),
    "plans-are-not-stored": (
        "request is late",
        f"""
        unique-ids
        {HOLD}
        payments commit y amount=4 of=p keep_rest ! kill
        & payments commit b amount=4 of=p keep_rest @other
        """,
    ),
    "retry-ignores-its-first-attempt": (
        "an attempt with other legs has taken the id",
        f"""
        {HOLD}
        payments commit a amount=4 of=p keep_rest ; refund r amount=2 of=p ; commit b amount=4 of=p
        payments refund r amount=2 of=p @other
        """,
    ),
    "request-overtakes-one-without-outcome": (
        "must be posted, but it got RESERVATION_ALREADY_RELEASED",
        f"""
        overload 50
        {HOLD}
        payments commit c amount=3 of=p keep_rest ; release r of=p
        | read shop
        """,
    ),
    "prevention-releases-one-leg": (
        "must not leave 7 reserved",
        f"""
        payments release r of=p prevent=promo,shop ! delay
        & {HOLD} @other
        """,
    ),
    "hold-misses-its-prevention": (
        "outcome of a prevented hold",
        """
        payments release r of=p prevent=cash,fees
        payments reserve p amount=10 sources=cash to=fees:percent=2,shop
        """,
    ),
    "extension-covers-one-source": (
        "must extend every source",
        f"""
        {HOLD} timeout=1000
        payments adjust x amount=12 of=p timeout=2000
        expire
        payments commit c amount=12 of=p
        """,
    ),
    "leg-id-names-every-destination": (
        "must be rejected",
        """
        payments pay p amount=10 sources=cash to=fees:share=1,shop:share=1
        payments refund r amount=4 of=p leg=1
        """,
    ),
    "routers-finish-no-plans": (
        "plan stays open",
        f"""
        unique-ids
        {HOLD}
        payments commit c amount=4 of=p keep_rest description=late @once ! kill
        """,
    ),
    "each-refund-rounds-by-itself": (
        "must reverse",
        """
        payments pay p amount=10 sources=cash to=fees:share=1,shop:share=1
        payments refund a amount=1 of=p ; refund b amount=1 of=p
        """,
    ),
    "payment-reports-its-first-leg": (
        "conflicts with its own attempt",
        "payments pay p amount=99 sources=promo,cash to=shop",
    ),
    "read-omits-refunds-of-commits": (
        "payment fits no serial order",
        f"{HOLD} ; commit c amount=4 of=p ; refund r amount=2 of=p",
    ),
    "partial-commit-omits-the-fixed-fee": ("must divide the amount of shop", f"{BASKET} ; commit c of=p named=shop:10"),
    "refund-returns-kept-fees": (
        "must have the destinations pay the kept fees",
        f"{BASKET} ; commit c amount=all of=p ; refund r of=p named=shop:10:keep",
    ),
    "ended-destination-blocks-the-others": (
        "must be posted",
        f"{BASKET} ; release x of=p named=bank:all ; commit c amount=all of=p",
    ),
    "read-omits-the-fees-of-a-destination": ("payment fits no serial order", BASKET),
}
"""For each fault, a part of its violation and the script."""
SEEDS = {"request-overtakes-one-without-outcome": range(1, 9)}
"""The seeds for the scripts that need a certain random rejection, which about half of all seeds cause."""
OTHER_CALL_NUMBERS = {
    "prevention-releases-one-leg": range(1, 9),
    "recovery-refuses-outdated-legs": range(9, 14),
    "routers-finish-no-plans": range(14, 18),
}
"""A prevention has other calls than a commit. A third group and a description add calls before the last step."""


def list_runs(name: str) -> list[tuple[str, int, int]]:
    """Return the script of a fault with each position of its interruption, and with each of its seeds."""
    script = SCRIPTS[name][1]
    numbers = OTHER_CALL_NUMBERS.get(name, CALL_NUMBERS) if "!" in script else [0]
    return [(script, number, seed) for number in numbers for seed in SEEDS.get(name, [1])]


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("name", SCRIPTS)
def test_script_passes(name: str) -> None:
    for run in list_runs(name):
        play(*run)


@pytest.mark.long
@pytest.mark.full_run
@pytest.mark.parametrize("name", SCRIPTS)
def test_script_finds_a_planted_fault(name: str) -> None:
    with plant(name):
        assert any(SCRIPTS[name][0] in str(check(*run).violation) for run in list_runs(name))
