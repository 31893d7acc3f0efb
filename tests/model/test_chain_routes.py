"""Checks that a chain and its refunds have one outcome, although the chain has two possible routes."""

import pytest

from engine.core.cross_group.driver import ROUTER_CONTEXT, build_reserve_step
from engine.core.cross_group.states import State
from tests.model.chain_route_scenarios import holding, sale
from tests.model.driving import recovery_worker, router
from tests.model.explore import explore
from tests.model.original_search import SearchRules, is_wrongly_refused, list_reachable_worlds
from tests.model.route_visibility import VisibilityRules, list_violations
from tests.model.scenarios import A, C
from tests.model.setup import Scenario
from tests.model.world import Event, World


@pytest.mark.parametrize("scenario", holding(), ids=lambda scenario: scenario.title)
def test_chain_has_one_outcome_on_both_routes(scenario: Scenario) -> None:
    exploration = explore(scenario)
    assert not exploration.violation, "\n".join((exploration.violation, *exploration.trace))
    assert exploration.answers["sale"]


@pytest.mark.parametrize("cash", [4, 5])
def test_superseded_prepare_is_released_before_its_deadline_and_without_a_second_decision(cash: int) -> None:
    world = World(sale(cash=cash))
    ((in_homes, on_buckets),) = world.setup.chains
    state = world.after(world.start, Event(A, 0, build_reserve_step(in_homes, A, ROUTER_CONTEXT)))
    state, _ = router(world, state, 0, on_buckets)
    groups = recovery_worker(world, state, A, overdue=False).groups
    (loser,) = groups[A].states
    assert loser is not None and loser.state is State.RELEASED
    assert groups[C].states == (None,)


def test_refund_between_split_accounts_has_one_true_outcome() -> None:
    worlds = list_reachable_worlds(SearchRules())
    assert not any(map(is_wrongly_refused, worlds))
    assert any(world.is_posted for world in worlds) and any(world.is_refused for world in worlds)


@pytest.mark.parametrize("rule", SearchRules._fields)
def test_search_for_originals_needs_each_rule(rule: str) -> None:
    assert any(map(is_wrongly_refused, list_reachable_worlds(SearchRules()._replace(**{rule: False}))))


def test_reads_agree_with_the_response_to_a_chain_that_took_both_routes() -> None:
    assert not list_violations(VisibilityRules())


@pytest.mark.parametrize(
    ("rule", "violation"), [("defers_retries", "missing credit"), ("rejects_outdated_chains", "false refusal")]
)
def test_reads_of_a_chain_with_two_routes_need_each_rule(rule: str, violation: str) -> None:
    assert list_violations(VisibilityRules()._replace(**{rule: False})) == {violation}
