"""Scenarios in which routers send runs and settlements, while ordinary steps remain possible at every moment."""

from tests.model import scenarios
from tests.model.chains import Layout, Leg, Request, plan, request
from tests.model.scenarios import FREE, POSTED, REVERSE, A, B, C, funded, owing, plain
from tests.model.setup import Scenario


def with_calls(scenario: Scenario, *calls: tuple[str, ...]) -> Scenario:
    """Return a scenario whose routers also send these calls as runs."""
    return scenario._replace(title=f"runs: {scenario.title}", calls=calls)


def scarce_funds() -> Scenario:
    """Build one run in which the debit group must skip one of two transfers."""
    requests = (plain("t1", "a", "b", 6), plain("t2", "a", "b", 7))
    return with_calls(Scenario("funds for one of two", {(A, "a"): funded(10), (B, "b"): FREE}, requests), ("t1", "t2"))


def refused_credit() -> Scenario:
    """Build one run in which the credit group must skip one of two transfers."""
    requests = (plain("t1", "a", "b", 6), plain("t2", "a", "b", 3))
    accounts = {(A, "a"): funded(10), (B, "b"): owing(7)}
    return with_calls(Scenario("room for one of two credits", accounts, requests), ("t1", "t2"))


def neighboring_calls() -> Scenario:
    """Build two calls whose RESERVE rows are adjacent, so that a wrong position names the other call's transfer."""
    requests = (plain("big", "a", "b", 11), plain("t1", "a", "b", 6), plain("t2", "a", "c", 3, (A, C)))
    accounts = {(A, "a"): funded(10), (B, "b"): FREE, (C, "c"): owing(0)}
    return with_calls(Scenario("two calls, two coordinators", accounts, requests, groups=3), ("big", "t1"), ("t2",))


def repeated_id() -> Scenario:
    layouts = tuple(Layout((Leg("a", "b", amount),), plan(((A, B),))) for amount in (5, 4))
    accounts = {(A, "a"): funded(9), (B, "b"): FREE}
    return with_calls(Scenario("one id twice in a run", accounts, (Request("id", layouts),)), ("id/0", "id/1"))


def restored_cluster() -> Scenario:
    """Build a restore after which a transfer that will be refused takes the position of a settled transfer."""
    requests = (plain("t1", "a", "b", 6), plain("t2", "a", "c", 3))
    accounts = {(A, "a"): funded(6), (B, "b"): FREE, (B, "c"): owing(0)}
    return with_calls(
        Scenario("a settlement outlives a restore", accounts, requests, may_restore=True), ("t1",), ("t2",)
    )


def reversed_before_settlement() -> Scenario:
    reversal = request("back", Leg("a", "b", 8, REVERSE, follows="t"), sides=((A, B),), after=(("t", POSTED),))
    accounts, requests = {(A, "a"): funded(8), (B, "b"): funded(0)}, (plain("t", "a", "b", 8), reversal)
    must_not = (("back", scenarios.MISSING), ("back", scenarios.INSUFFICIENT))
    return with_calls(Scenario("a reversal overtakes the settlement", accounts, requests, must_not=must_not), ("t",))


def holding() -> tuple[Scenario, ...]:
    """Return the scenarios with runs in which all invariants must hold."""
    both_layouts = ("id/0",), ("id/1",)
    return (
        scarce_funds(),
        refused_credit(),
        neighboring_calls(),
        repeated_id(),
        restored_cluster(),
        reversed_before_settlement(),
        with_calls(scenarios.wide_body_meets_plain_one(), ("id/1",)),
        with_calls(scenarios.same_decider_other_body(), *both_layouts),
        with_calls(scenarios.other_decider_other_body(), *both_layouts),
        with_calls(scenarios.bodies_swap_roles(), *both_layouts),
        with_calls(scenarios.crossing_deciders(), ("id/0",)),
        with_calls(scenarios.leg_tried_alone(), ("leg",)),
        *(with_calls(scenarios.served_by_one_group(alone), ("id/0",)) for alone in (A, B)),
    )
