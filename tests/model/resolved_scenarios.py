"""Scenarios with resolved plans, in which another transfer or an expiry competes for a chain's original transfers."""

from engine.core.cross_group.plan import ResolvedLeg
from engine.core.formats.records import Flag
from tests.model.chains import ALL, Layout, Leg, Request, plan, request
from tests.model.scenarios import COMMIT, FREE, POSTED, RELEASE, RESERVE, REVERSE, A, B, C, funded, plain
from tests.model.setup import Scenario


def layout(legs: tuple[Leg, ...], sides: tuple[tuple[int, int], ...], group: int, *resolved: ResolvedLeg) -> Layout:
    """Build a layout whose resolved plan `group` coordinates."""
    return Layout(legs, plan(sides, group)._replace(resolved=resolved))


def two_reservations() -> Scenario:
    """Build a chain that commits a reservation of group A under group B, while A may release or expire it."""
    near = request("near", Leg("a", "x", 5, RESERVE, timeout_s=9), sides=((A, A),))
    far = request("far", Leg("a", "b", 3, RESERVE), sides=((A, B),))
    legs = (Leg("a", "x", 4, COMMIT, follows="near"), Leg("a", "b", ALL, COMMIT, follows="far"))
    resolved = layout(legs, ((A, A), (A, B)), B, ResolvedLeg(0, A, 4, 1), ResolvedLeg(1, B, 3, 0))
    chain = Request("chain", (resolved,), after=(("near", POSTED), ("far", POSTED)))
    release = request("release", Leg("a", "x", 0, RELEASE, follows="near"), sides=((A, A),), after=(("near", POSTED),))
    accounts = {(A, "a"): funded(8), (A, "x"): FREE, (B, "b"): FREE}
    return Scenario("two reservations of two coordinators in one chain", accounts, (near, far, chain, release))


def two_reversals() -> Scenario:
    """Build a chain that reverses a transfer whose coordinator C books no leg, while another reversal competes."""
    first = request("first", Leg("a", "x", 4), Leg("a", "c", 1), sides=((A, A), (A, C)))
    legs = (Leg("a", "x", 4, REVERSE, follows="first"), Leg("a", "b", 3, REVERSE, follows="second"))
    resolved = layout(legs, ((A, A), (A, B)), B, ResolvedLeg(0, C, 4, 0), ResolvedLeg(1, B, 3, 0))
    after = (("first", POSTED), ("second", POSTED))
    rival = request("rival", legs[0]._replace(amount=1), sides=((A, A),), decider=C, after=after)
    return Scenario(
        "two reversals of two coordinators in one chain",
        {(A, "a"): funded(8), (A, "x"): FREE, (B, "b"): FREE, (C, "c"): FREE},
        (first, plain("second", "a", "b", 3), Request("chain", (resolved,), after=after), rival),
        groups=3,
    )


def all_that_is_left() -> Scenario:
    """Build a chain that commits all that is left and spends it, planned before or after a partial commit."""
    reservation = request("held", Leg("a", "b", 8, RESERVE), sides=((A, B),))
    after = (("held", POSTED),)
    part = request("part", Leg("a", "b", 3, COMMIT, Flag.KEEP_REST, follows="held"), sides=((A, B),), after=after)
    legs = (Leg("a", "b", ALL, COMMIT, follows="held"), Leg("b", "x", 5))
    layouts = tuple(layout(legs, ((A, B), (B, A)), B, ResolvedLeg(0, B, left, 0)) for left in (8, 5))
    return Scenario(
        "all that is left of a reservation, committed in a chain",
        {(A, "a"): funded(8), (A, "x"): FREE, (B, "b"): funded(0)},
        (reservation, part, Request("chain", layouts, after=after)),
    )


def holding() -> tuple[Scenario, ...]:
    """Return the scenarios in which all invariants must hold."""
    return two_reservations(), two_reversals(), all_that_is_left()
