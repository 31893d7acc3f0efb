"""Tests the search for a valid order on histories with given responses."""

from dataclasses import replace

import pytest

from engine.rpc.faults import Reason, unavailable
from tests.checker.history import History, Request, Step, items_of
from tests.checker.order import check_order
from tests.checker.scenario import parse_script
from tests.checker.violations import Violation

Observation = tuple[str, float, float, str]
"""A script line, the times of its start and its end, and its responses."""

ACCOUNTS: list[Observation] = [
    ("account pool limit=debits", 0, 0.1, "ACCOUNT_CREATED"),
    ("account ann", 0, 0.1, "ACCOUNT_CREATED"),
]
DEPOSIT: Observation = ("post ann pool 5 id=in", 1, 3, "POSTED")

NOT_LOGGED = "not logged"
REJECTED: Observation = ("post ann pool 5 id=in", 1, 2, NOT_LOGGED)
CONFLICT: Observation = ("post ann pool 4 id=in", 3, 4, "ID_REUSED_WITH_DIFFERENT_AMOUNT")


def check(*observations: Observation, unique_ids: bool = False) -> History:
    observed = [*ACCOUNTS, *observations]
    history = History(replace(parse_script("\n".join(line for line, *_ in observed)), unique_ids=unique_ids))
    for operation, (_, start_s, end_s, responses) in zip(history.scenario.operations, observed, strict=True):
        items = zip(items_of(operation.command), responses.split(" ; "), strict=True)
        steps = [Step(item, start_s, end_s, response) for item, response in items]
        request = Request(operation, start_s, end_s, steps)
        if responses == NOT_LOGGED:
            request.steps, request.faults = [Step(steps[0].item)], [unavailable(Reason.NOT_READY, NOT_LOGGED)]
        history.requests.append(request)
    check_order(history)
    return history


def test_concurrent_requests_may_take_effect_in_either_order() -> None:
    for response in ("POSTED", "INSUFFICIENT_FUNDS"):
        assert not check(DEPOSIT, ("post pool ann 5 id=out", 2, 4, response)).known


def test_request_must_see_a_write_that_has_just_ended() -> None:
    with pytest.raises(Violation, match=r"id=out.*responds \['POSTED'\]"):
        check(DEPOSIT, ("post pool ann 5 id=out", 3, 5, "INSUFFICIENT_FUNDS"))


@pytest.mark.parametrize(
    ("read", "new"),
    [
        ("read ann", "ann v1 posted 5/0"),
        ("transfer in", "in POSTED moved 5"),
        ("statement ann", "in-5"),
        ("totals 1", "ann 5/0; pool 0/5"),
    ],
)
def test_old_balance_must_not_be_read_after_any_read_has_shown_the_write(read: str, new: str) -> None:
    old = "pool v1 posted 0/0, available 0"
    assert not check(DEPOSIT, ("read pool", 1, 1.5, old), (read, 2, 2.5, new)).known
    with pytest.raises(Violation, match="read fits no serial order"):
        check(DEPOSIT, (read, 1, 1.5, new), ("read pool", 2, 2.5, old))


def test_interdependent_transfers_of_a_batch_must_keep_their_order() -> None:
    with pytest.raises(Violation):
        check(("post ann pool 5 id=in ; post pool ann 5 id=out", 1, 2, "POSTED ; INSUFFICIENT_FUNDS"))
    with pytest.raises(Violation):
        check(DEPOSIT, ("post pool ann 5 id=a ; post pool ann 4 id=b", 4, 5, "INSUFFICIENT_FUNDS ; POSTED"))


def test_independent_transfers_of_a_batch_may_become_visible_in_any_order() -> None:
    deposits = ("post ann pool 5 id=a ; post ann pool 4 id=b", 1, 4, "POSTED ; POSTED")
    assert not check(deposits, ("read pool", 2, 3, "pool v1 posted 0/4, available 4")).known


def test_known_difference_does_not_hide_lost_money() -> None:
    astray: Observation = ("reverse pool ann 5 id=back of=in", 4, 5, "FOLLOWED_MISSING")
    history = check(DEPOSIT, astray, ("read pool", 6, 7, "pool v1 posted 0/5, available 5"))
    assert history.known == {"what-is-followed-is-far-away"}
    with pytest.raises(Violation, match="read fits no serial order"):
        check(DEPOSIT, astray, ("read pool", 6, 7, "pool v1 posted 5/5, available 0"))


def test_failed_attempt_may_claim_its_id_without_storing_its_transfer() -> None:
    lookup: Observation = ("transfer in", 5, 6, "no answer: TRANSFER_NOT_FOUND")
    assert not check(REJECTED, CONFLICT, lookup, ("post ann pool 5 id=in", 7, 8, "POSTED"), unique_ids=True).known
    assert not check(REJECTED, ("post ann pool 4 id=in", 3, 4, "POSTED"), unique_ids=True).known


def test_chain_that_loses_a_claim_has_its_other_ids_refused() -> None:
    chain: Observation = ("post ann pool 4 id=in + post ann pool 1 id=fee", 3, 4, "refused")
    assert not check(REJECTED, chain, ("transfer fee", 5, 6, "fee refused"), unique_ids=True).known


@pytest.mark.parametrize(
    ("observations", "unique_ids"),
    [
        pytest.param([REJECTED, CONFLICT], False, id="ids are not claimed"),
        pytest.param([CONFLICT, ("post ann pool 5 id=in", 5, 6, NOT_LOGGED)], True, id="the attempt starts later"),
        pytest.param([REJECTED, (*CONFLICT[:3], "ID_REUSED_WITH_DIFFERENT_CODE")], True, id="another field differs"),
        pytest.param([REJECTED, CONFLICT, ("post ann pool 3 id=in", 5, 6, "POSTED")], True, id="the claim is lost"),
    ],
)
def test_conflict_needs_an_earlier_and_permanent_claim(observations: list[Observation], unique_ids: bool) -> None:
    with pytest.raises(Violation, match="write fits no serial order"):
        check(*observations, unique_ids=unique_ids)
