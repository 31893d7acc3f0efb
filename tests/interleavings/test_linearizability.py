"""Tests the search for a valid order on histories that are written by hand."""

from tests.interleavings.caller import items_of
from tests.interleavings.history import History, Request, Step
from tests.interleavings.known_differences import KnownDifference, Mismatch
from tests.interleavings.linearizability import explain
from tests.interleavings.scenario import parse_script

Observation = tuple[str, float, float, str]
"""A script line, the times of its start and its end, and its responses."""

ACCOUNTS: list[Observation] = [
    ("account pool limit=debits", 0, 0.1, "ACCOUNT_CREATED"),
    ("account ann", 0, 0.1, "ACCOUNT_CREATED"),
]
DEPOSIT: Observation = ("post ann pool 5 id=in", 1, 3, "POSTED")
FALSE_REFUSAL = KnownDifference("false refusal", response=lambda mismatch: mismatch.expected == "POSTED")


def history_of(*observations: Observation) -> History:
    observed = [*ACCOUNTS, *observations]
    history = History(parse_script("\n".join(line for line, *_ in observed)))
    for operation, (_, start_s, end_s, responses) in zip(history.scenario.operations, observed, strict=True):
        request = Request(operation, start_s, end_s)
        items = zip(items_of(operation.command), responses.split(" ; "), strict=True)
        request.steps = [Step(request, index, *item, end_s) for index, item in enumerate(items)]
        history.requests.append(request)
    return history


def test_linearizability_checker_accepts_either_order_of_concurrent_requests() -> None:
    for response in ("POSTED", "INSUFFICIENT_FUNDS"):
        assert explain(history_of(DEPOSIT, ("post pool ann 5 id=out", 2, 4, response)), ()) == set()


def test_linearizability_checker_rejects_a_request_that_misses_an_earlier_completed_write() -> None:
    mismatch = explain(history_of(DEPOSIT, ("post pool ann 5 id=out", 4, 5, "INSUFFICIENT_FUNDS")), ())
    assert isinstance(mismatch, Mismatch)
    assert (str(mismatch.step), mismatch.expected) == ("post pool ann 5 id=out", "POSTED")


def test_linearizability_checker_rejects_an_old_value_read_after_a_new_one() -> None:
    old, new = "posted 0/0, available 0", "posted 0/5, available 5"
    assert explain(history_of(DEPOSIT, ("read pool", 1, 1.5, old), ("read pool", 2, 2.5, new)), ()) == set()
    backwards = history_of(DEPOSIT, ("read pool", 1, 1.5, new), ("read pool", 2, 2.5, old))
    assert isinstance(explain(backwards, ()), Mismatch)


def test_linearizability_checker_rejects_reordering_of_interdependent_transfers_in_a_batch() -> None:
    funding = ("post ann pool 5 id=in ; post pool ann 5 id=out", 1, 2, "POSTED ; INSUFFICIENT_FUNDS")
    assert isinstance(explain(history_of(funding), ()), Mismatch)
    competing = ("post pool ann 5 id=a ; post pool ann 4 id=b", 4, 5, "INSUFFICIENT_FUNDS ; POSTED")
    assert isinstance(explain(history_of(DEPOSIT, competing), ()), Mismatch)


def test_independent_transfers_of_a_batch_may_become_visible_in_any_order() -> None:
    deposits = ("post ann pool 5 id=a ; post ann pool 4 id=b", 1, 4, "POSTED ; POSTED")
    assert explain(history_of(deposits, ("read pool", 2, 3, "posted 0/4, available 4")), ()) == set()


def test_linearizability_checker_still_reports_lost_money_after_a_tolerated_anomaly() -> None:
    refused: Observation = ("post pool ann 5 id=out", 4, 5, "INSUFFICIENT_FUNDS")
    allowed = (FALSE_REFUSAL,)
    assert explain(history_of(DEPOSIT, refused, ("read pool", 6, 7, "posted 0/5, available 5")), allowed) == {
        FALSE_REFUSAL
    }
    lost_money = history_of(DEPOSIT, refused, ("read pool", 6, 7, "posted 5/5, available 0"))
    assert isinstance(explain(lost_money, allowed), Mismatch)
