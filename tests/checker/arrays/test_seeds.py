"""Runs the checker with arrays for all simple transactions, and checks that it finds each fault planted in them."""

from unittest import mock

import pytest

from router.posting import rounds
from tests.checker.arrays.planted_faults import PLANTED_FAULTS
from tests.checker.modes import MODES, plant
from tests.checker.scenario import Action, parse_script
from tests.support.seeds import seeds

pytestmark = pytest.mark.long

ACCOUNTS = """
groups 3
account bank home=0
account ann home=0 limit=debits
account shop home=1 limit=debits
account fees home=2
account closed home=2 frozen
post bank ann 100 id=in
"""
PURCHASE = "post ann shop 30 id=p1 + post shop fees 2 id=f1"
REVEALING_REQUESTS = {
    "array-decides-after-a-refusal": PURCHASE.replace("30", "300"),
    "array-prepares-one-participant": f"{PURCHASE}\nread shop",
    "array-commits-a-refused-decision": PURCHASE.replace("fees", "closed"),
    "array-forgets-reported-amounts": "reserve ann shop 30 id=h1\ncommit ann shop 20 id=c1 of=h1\nread ann",
}
GATE_ACTIONS = (Action.KILL, Action.LOSE_RESPONSE)


def find_violation(mode, scenario, seed=1):
    return MODES[f"array-{mode}"].check(scenario, seed).violation


@pytest.mark.parametrize("mode", ["contention", "interleavings", "placements", "retries", "routes", "tiny-contention"])
@pytest.mark.parametrize("seed", seeds(1, 20, first=3))
def test_transactions_in_arrays_get_the_responses_of_one_group(mode, seed):
    assert find_violation(mode, MODES[mode].generate(seed), seed) is None


@pytest.mark.parametrize(
    "action", [pytest.param(action, marks=[pytest.mark.extra_seed] * (action not in GATE_ACTIONS)) for action in Action]
)
def test_payments_with_a_fee_stay_atomic_if_their_array_is_interrupted_at_any_call(action):
    others = "post bank shop 9 id=p2 + post shop closed 1 id=f2 ; post bank shop 5 id=p3 + post shop fees 1 id=f3"
    script = f"{ACCOUNTS}{PURCHASE} ; {others} ! {action}\n& {PURCHASE} @other\n& read ann,shop,fees"
    assert find_violation("interleavings", parse_script(script)) is None


@pytest.mark.parametrize(
    "action", [pytest.param(action, marks=[pytest.mark.extra_seed] * (action not in GATE_ACTIONS)) for action in Action]
)
def test_competing_refunds_stay_atomic_if_their_rounds_are_interrupted_at_any_call(action):
    first, second = (f"reverse shop fees 2 id=rf{n} of=f1 + reverse ann shop 30 id=rp{n} of=p1" for n in (1, 2))
    script = f"{ACCOUNTS}{PURCHASE}\n{first} ! {action}\n& {second} @other\n& {first} @other\n& read ann,shop,fees"
    with mock.patch.object(rounds, "record_originals", wraps=rounds.record_originals) as record_originals:
        assert find_violation("interleavings", parse_script(script)) is None
    assert record_originals.called


@pytest.mark.parametrize("name", PLANTED_FAULTS)
def test_checker_finds_a_planted_fault_in_the_arrays(name):
    scenario = parse_script(ACCOUNTS + REVEALING_REQUESTS[name])
    with plant(name):
        assert "fits no serial order" in str(find_violation("contention", scenario))
    assert find_violation("contention", scenario) is None
