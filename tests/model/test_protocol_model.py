"""Checks that the cross-group protocol is correct in every reachable state and that every injected bug is found."""

from collections.abc import Callable

import pytest

from tests.model import resolved_scenarios, run_scenarios, splits, variable_scenarios, withdrawal_scenarios
from tests.model.cost import costs
from tests.model.cuts import Rules as CutRules
from tests.model.cuts import explore_cuts
from tests.model.explore import explore
from tests.model.faults import Fault, planted
from tests.model.rules import Rules
from tests.model.scenarios import holding
from tests.model.setup import Scenario
from tests.model.sums import FAULTY_READINGS, READINGS, Sum, explore_sum

ALWAYS_REFUSED = {"three legs over three groups, 7 where 8 are needed"}


def title_of(one: Scenario | Fault) -> str:
    return one.title


@pytest.mark.quick_cases(27)
@pytest.mark.parametrize(
    "scenario",
    [
        *holding(),
        *splits.holding(),
        *run_scenarios.holding(),
        *resolved_scenarios.holding(),
        *variable_scenarios.holding(),
        *withdrawal_scenarios.holding(),
    ],
    ids=title_of,
)
def test_cross_group_protocol_invariants_hold_in_every_reachable_state(scenario: Scenario) -> None:
    found = explore(scenario)
    assert not found.violation, "\n".join((found.violation, *found.trace))
    # Guard against a vacuous pass: every request gets a response in some state, and some request is posted.
    assert all(found.answers[one.name] for one in scenario.requests)
    posted = any("POSTED" in outcome for outcomes in found.answers.values() for outcome in outcomes)
    assert posted or scenario.title in ALWAYS_REFUSED or scenario.title.endswith("refuses")
    if scenario.calls:  # Runs add states, but no outcome that ordinary steps could not give.
        without_runs = explore(scenario._replace(calls=()))
        assert found.answers == without_runs.answers and found.states > without_runs.states


@pytest.mark.parametrize("fault", planted(), ids=title_of)
def test_planted_bugs_are_found(fault: Fault) -> None:
    found = explore(fault.scenario)
    assert found.violation.startswith(fault.invariant), f"found: {found.violation or 'nothing'}"
    assert found.trace


def test_model_checker_has_an_injected_bug_for_every_cross_group_protocol_rule() -> None:
    assert {fault.rule for fault in planted()} - {""} == set(Rules._fields)


def test_model_checker_is_deterministic() -> None:
    fault = planted()[0]
    assert explore(fault.scenario) == explore(fault.scenario)


def test_each_cross_group_transaction_type_logs_the_expected_number_of_records_per_group() -> None:
    assert {cost.title: cost.records for cost in costs()} == {
        "plain transfer, posted": (2, 1),
        "plain transfer, refused by its debtor": (1, 1),
        "hold": (2, 1),
        "COMMIT of a hold": (2, 1),
        "REVERSE of a plain transfer": (2, 1),
        "three legs over three groups, posted": (2, 1, 2),
        "three legs over three groups, refused": (1, 1, 2),
    }


def test_cutover_rules_prevent_stale_placement_use_and_each_rule_is_necessary() -> None:
    found = explore_cuts(CutRules())
    assert not found.trace and found.cuts
    for rule in CutRules._fields:
        assert explore_cuts(CutRules()._replace(**{rule: False})).trace, rule


@pytest.mark.parametrize("reading", READINGS)
def test_reading_every_group_twice_yields_a_correct_split_account_balance(reading: Callable[[Sum], str]) -> None:
    assert not explore_sum(reading).violation


@pytest.mark.parametrize("reading", FAULTY_READINGS)
def test_model_checker_finds_violations_in_weaker_ways_to_sum_a_split_balance(reading: Callable[[Sum], str]) -> None:
    found = explore_sum(reading)
    assert found.violation
    assert found.trace
