"""Interrupts a request at each of its calls, while its payment changes and its retry takes another router."""

import pytest

from router.cross_group import coordinator_choice
from router.cross_group.planning import PlanningSession
from tests.checker import caller
from tests.checker.modes import plant
from tests.checker.payments.scripts import CALL_NUMBERS, check, play

RACES = {
    "commit": ("reserve p amount=12 sources=promo,cash to=shop", "commit y amount=4 of=p keep_rest"),
    "refund": ("pay p amount=10 sources=promo,cash to=shop", "refund y amount=1 of=p"),
    "refund-of-shares": ("pay p amount=10 sources=promo,cash to=fees:share=1,shop:share=1", "refund y amount=1 of=p"),
}
"""A payment, and a change of it that has other legs after another change like it."""


def build_race(race: str, setting: str, action: str) -> str:
    payment, change = RACES[race]
    return f"""
    {setting}
    payments {payment}
    payments {change} ! {action}
    & payments {change.replace(" y ", " rival ")} @other
    & payments {change} @other
    """


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("call_number", CALL_NUMBERS)
@pytest.mark.parametrize("race", RACES)
@pytest.mark.parametrize(("setting", "action"), [("unique-ids", "delay"), ("", "delay"), ("unique-ids", "kill")])
def test_an_attempt_that_its_retry_overtakes_gets_the_outcome_of_that_retry(
    setting: str, action: str, race: str, call_number: int
) -> None:
    play(build_race(race, setting, action), call_number)


@pytest.mark.long
@pytest.mark.parametrize("race", RACES)
def test_the_call_numbers_cover_every_step_of_a_request(race: str) -> None:
    histories = [check(build_race(race, "unique-ids", "delay"), number) for number in CALL_NUMBERS]
    calls = [request.interrupted_call for history in histories for request in history.requests]
    assert {call.split()[-1] for call in calls if call} >= {"ReadPayments", "LogPayments", "ClaimIds", "Step"}


@pytest.mark.long
@pytest.mark.full_run
def test_the_races_need_stored_plans() -> None:
    with plant("plans-are-not-stored"):
        assert any(check(build_race("commit", "unique-ids", "kill"), number).violation for number in CALL_NUMBERS)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("call_number", range(4, 8))
def test_a_release_waits_for_a_group_that_has_only_prepared_the_hold(call_number: int) -> None:
    script = """
    payments reserve p amount=12 sources=promo,cash,bank to=shop ! delay
    & payments commit c amount=1 of=p keep_rest @other
    & payments release r of=p @other
    """
    play(script, call_number)


def test_a_forced_commit_divides_its_excess_like_a_payment_or_is_rejected() -> None:
    play("""
    payments reserve p amount=4 sources=cash to=fees:cap=6,shop
    payments commit a amount=9 of=p flags=FORCE ; commit b amount=6 of=p flags=FORCE
    payments reserve q amount=10 sources=cash to=fees:percent=2,shop ; commit c amount=50 of=q flags=FORCE
    """)


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("call_number", range(4, 9))
@pytest.mark.parametrize("action", ["delay", "kill", "deliver-late", "lose-response"])
@pytest.mark.parametrize("start", ["pay p sources=promo,cash", "reserve p sources=cash,bank description=sweep"])
def test_one_group_divides_what_a_concurrent_transfer_has_left(start: str, action: str, call_number: int) -> None:
    payment = f"payments {start} amount=100 to=fees:percent=20,shop flags=BALANCING_DEBIT"
    play(f"groups 1\n{payment} ! {action}\n& post cash shop 30 id=spend @other\n& {payment} @other", call_number)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("setting", "call_number"), [("unique-ids", 7), ("unique-ids", 10), ("", 4), ("", 7)])
def test_a_retry_without_its_attempt_number_keeps_the_coordinator_that_a_new_limit_would_change(
    monkeypatch: pytest.MonkeyPatch, setting: str, call_number: int
) -> None:
    def send_as_first_attempt(cluster, router, request, *times_s, send=caller.send):
        if hasattr(request, "attempt"):
            request.attempt = 0
        return send(cluster, router, request, *times_s)

    monkeypatch.setattr(caller, "send", send_as_first_attempt)
    payment = "payments pay p amount=10 sources=gift,card to=bank:share=1,shop:share=1"
    script = f"""
    {setting}
    account gift home=1
    account card home=1
    post bank gift 3 id=f3
    {payment} ! delay
    & update bank id=limit version=1 most_in=50/-/- @other
    & {payment} @other
    """
    play(script, call_number)


SIMULTANEOUS_ATTEMPTS = {
    "a new limit": """
    account gift home=1
    account card home=1
    post bank gift 3 id=f3
    payments reserve p amount=10 sources=gift,card to=bank:share=1,shop:share=1 ! delay
    & update bank id=limit version=1 most_in=4/-/- @other
    & payments reserve p amount=10 sources=gift,card to=bank:share=1,shop:share=1 @other
    payments release r of=p
    """,
    "less money": """
    payments pay p amount=100 sources=cash to=fees:percent=90,shop flags=BALANCING_DEBIT ! delay
    & post cash bank 48 id=spend @other
    & payments pay p amount=100 sources=cash to=fees:percent=90,shop flags=BALANCING_DEBIT @other
    """,
}
"""Two attempts of a payment, and a change between them that would give the second another coordinator."""


@pytest.mark.quick_cases(4)
@pytest.mark.parametrize("call_number", range(3, 14))
@pytest.mark.parametrize("name", SIMULTANEOUS_ATTEMPTS)
def test_simultaneous_attempts_share_a_coordinator(
    monkeypatch: pytest.MonkeyPatch, name: str, call_number: int
) -> None:
    monkeypatch.setattr(PlanningSession, "_must_query_first", lambda *_, **__: False)  # Neither finds the other.
    assert "CHAIN_ABORTED" not in play(SIMULTANEOUS_ATTEMPTS[name], call_number).format()


def test_a_payment_whose_attempts_block_each_other_is_read_as_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    # The attempts have no first group in common, as if each group had a source, and neither finds the other.
    monkeypatch.setattr(coordinator_choice, "_find_first_source", lambda _: None)
    monkeypatch.setattr(PlanningSession, "_must_query_first", lambda *_, **__: False)
    *_, retry, release = play(SIMULTANEOUS_ATTEMPTS["a new limit"], 4).format().splitlines()
    assert "CHAIN_ABORTED" in retry and "FOLLOWED_MISSING" in release


def test_a_split_account_pays_a_balancing_payment_with_shares() -> None:
    play("""
    split bank
    post shop bank 100 id=deposit
    payments pay p amount=100 sources=bank to=fees:share=1,shop:share=1 flags=BALANCING_DEBIT
    """)


def test_an_adjustment_is_replayed_after_an_earlier_source_was_adjusted_on_its_own() -> None:
    play("""
    payments reserve p amount=12 sources=promo,cash to=shop
    adjust promo shop 4 id=first of=p
    payments adjust x amount=15 of=p expects=11
    adjust promo shop 2 id=second of=p
    payments adjust x amount=15 of=p expects=11 @other
    """)
