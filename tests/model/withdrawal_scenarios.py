"""Scenarios in which any driver may withdraw a transaction at any time, and routers then prepare it again."""

from engine.core.cross_group.plan import ResolvedLeg
from engine.core.formats.records import Flag
from tests.model.chains import ALL, Layout, Leg, Request, plan, request
from tests.model.resolved_scenarios import layout
from tests.model.scenarios import COMMIT, FREE, POSTED, RESERVE, A, B, C, funded, plain
from tests.model.setup import Scenario

ABORTED = (("chain", "CHAIN_ABORTED"),)


def competing_chains() -> Scenario:
    """Build a chain whose money another payment can take while the chain is withdrawn."""
    chain = request("chain", Leg("a", "b", 3), Leg("a", "b", 2), sides=((A, B), (A, B)))
    accounts = {(A, "a"): funded(5), (B, "b"): FREE}
    title = "a withdrawn chain competes with a payment"
    return Scenario(title, accounts, (chain, plain("rival", "a", "b", 4)), must_not=ABORTED, withdrawals_max=2)


def withdrawn_sweep() -> Scenario:
    """Build a single balancing transfer whose amount can change while it is withdrawn."""
    sweep = request("sweep", Leg("a", "b", 9, flags=Flag.BALANCING_DEBIT), sides=((A, B),))
    requests = sweep, plain("payment", "a", "x", 2, (A, A))
    accounts, must_not = {(A, "a"): funded(5), (A, "x"): FREE, (B, "b"): FREE}, (("sweep", "CHAIN_ABORTED"),)
    return Scenario("a sweep is withdrawn", accounts, requests, must_not=must_not, withdrawals_max=2)


def withdrawn_run() -> Scenario:
    """Build a plain post that is withdrawn while its runs are still in flight."""
    accounts, requests = {(A, "a"): funded(5), (B, "b"): FREE}, (plain("t", "a", "b", 4),)
    return Scenario("runs: a post is withdrawn", accounts, requests, calls=(("t",),), withdrawals_max=2)


def withdrawn_reused_id(title: str, other_sides: tuple[int, int]) -> Scenario:
    """Build two different single transfers with one id, either of which can be withdrawn."""
    other_leg = Leg("a", "b", 4) if other_sides == (A, B) else Leg("b", "a", 4)
    layouts = Layout((Leg("a", "b", 3),), plan(((A, B),))), Layout((other_leg,), plan((other_sides,)))
    return Scenario(title, {(A, "a"): funded(5), (B, "b"): funded(4)}, (Request("id", layouts),), withdrawals_max=1)


def two_participants() -> Scenario:
    """Build a chain in which one participant can have withdrawn while the other has prepared again."""
    chain = request("chain", Leg("a", "b", 3), Leg("c", "b", 2), sides=((A, B), (C, B)))
    accounts = {(A, "a"): funded(3), (B, "b"): FREE, (C, "c"): funded(2)}
    return Scenario("a chain is withdrawn from two participants", accounts, (chain,), groups=3, withdrawals_max=2)


def lagging_participant() -> Scenario:
    """Build a chain whose fence is far ahead of the time of one of its two participants."""
    return two_participants()._replace(title="a participant's time lags far behind the fence", lagging_groups=(C,))


def old_participant() -> Scenario:
    """Build a chain whose participant takes the withdrawal for a permanent RELEASE."""
    return competing_chains()._replace(title="a participant cannot withdraw", must_not=(), old_groups=(A,))


def old_coordinator() -> Scenario:
    """Build a chain whose coordinator takes the fence for a permanent ABORT."""
    return two_participants()._replace(title="a coordinator cannot withdraw", old_groups=(B,))


def one_old_participant() -> Scenario:
    """Build a chain that one participant withdraws, and the other releases permanently."""
    return two_participants()._replace(title="one of two participants cannot withdraw", old_groups=(C,))


def refused_chain() -> Scenario:
    """Build a chain that one participant refuses. The caller then reuses the id of a leg in the other participant."""
    chain = request("chain", Leg("a", "b", 3), Leg("c", "b", 4), sides=((A, B), (C, B)))
    reuse = request("chain.1", Leg("a", "x", 1), sides=((A, A),), after=(("chain", "CHAIN_FAILED"),))
    accounts = {(A, "a"): funded(4), (A, "x"): FREE, (B, "b"): FREE, (C, "c"): funded(0)}
    title = "a withdrawn chain that a participant refuses"
    return Scenario(title, accounts, (chain, reuse), groups=3, must_not=(("chain.1", POSTED),), withdrawals_max=1)


def reused_id() -> Scenario:
    """Build a chain whose participant coordinates a single transfer with the same id."""
    chain = Layout((Leg("a", "b", 3), Leg("a", "b", 2)), plan(((A, B), (A, B))))
    single = Layout((Leg("b", "a", 4),), plan(((B, A),)))
    accounts = {(A, "a"): funded(5), (B, "b"): funded(4)}
    title = "a withdrawn chain shares its id with a transfer"
    return Scenario(title, accounts, (Request("chain", (chain, single)),), withdrawals_max=1)


def other_coordinator() -> Scenario:
    """Build a chain that two routers send with opposite roles for its groups."""
    legs, sides = (Leg("a", "b", 3), Leg("a", "b", 2)), ((A, B), (A, B))
    chain = Request("chain", (Layout(legs, plan(sides, B)), Layout(legs, plan(sides, A))))
    accounts = {(A, "a"): funded(5), (B, "b"): FREE}
    return Scenario("a withdrawn chain is retried with another coordinator", accounts, (chain,), withdrawals_max=1)


def other_shape() -> Scenario:
    """Build a request whose plans are a chain and a single transfer, under one coordinator."""
    chain = Layout((Leg("a", "b", 3), Leg("a", "b", 2)), plan(((A, B), (A, B))))
    request = Request("chain", (chain, Layout((Leg("a", "b", 4),), plan(((A, B),)))))
    title, accounts = "a withdrawn chain is planned again as a single transfer", {(A, "a"): funded(9), (B, "b"): FREE}
    return Scenario(title, accounts, (request,), withdrawals_max=2, may_be_replanned=True)


def blocking_plans() -> Scenario:
    """Build a request with two plans, of which each can be prepared in one of two participants."""
    sides = plan(((A, B), (C, B)))
    layouts = tuple(Layout((Leg("a", "b", amount), Leg("c", "b", 2)), sides) for amount in (3, 1))
    title, accounts = (
        "two plans of a request block each other",
        {(A, "a"): funded(4), (B, "b"): FREE, (C, "c"): funded(4)},
    )
    return Scenario(title, accounts, (Request("chain", layouts),), groups=3, withdrawals_max=1, may_be_replanned=True)


def changed_remainder() -> Scenario:
    """Build a chain that commits all that is left and spends it, and is planned again after a partial commit."""
    reservation = request("held", Leg("a", "b", 8, RESERVE), sides=((A, B),))
    after = (("held", POSTED),)
    part = request("part", Leg("a", "b", 3, COMMIT, Flag.KEEP_REST, follows="held"), sides=((A, B),), after=after)
    legs = (Leg("a", "b", ALL, COMMIT, follows="held"), Leg("b", "x", 5))
    layouts = tuple(layout(legs, ((A, B), (B, A)), B, ResolvedLeg(0, B, left, 0)) for left in (8, 5))
    return Scenario(
        "a chain is planned again after a partial commit",
        {(A, "a"): funded(8), (A, "x"): FREE, (B, "b"): funded(0)},
        (reservation, part, Request("chain", layouts, after=after)),
        must_not=ABORTED,
        withdrawals_max=1,
    )


def holding() -> tuple[Scenario, ...]:
    """Return the scenarios in which all invariants must hold."""
    old_releases = old_participant(), old_coordinator(), one_old_participant()
    bound_ids = refused_chain(), reused_id(), other_coordinator(), other_shape(), blocking_plans()
    single_transfers = (
        withdrawn_sweep(),
        withdrawn_run(),
        withdrawn_reused_id("withdrawn transfers share an id and a coordinator", (A, B)),
        withdrawn_reused_id("withdrawn transfers share an id and swap roles", (B, A)),
        withdrawn_sweep()._replace(title="a sweep's participant cannot withdraw", must_not=(), old_groups=(A,)),
        withdrawn_sweep()._replace(title="a sweep's coordinator cannot withdraw", must_not=(), old_groups=(B,)),
    )
    chains = competing_chains(), two_participants(), lagging_participant(), changed_remainder()
    return *chains, *bound_ids, *old_releases, *single_transfers
