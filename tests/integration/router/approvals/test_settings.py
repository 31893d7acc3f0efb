"""Proposals of roles and unlocks, and the ways in which one administrator could try to act alone."""

import json
from unittest.mock import Mock

import grpc
import pytest

from engine.core.roles import decode_roles
from engine.rpc.faults import fault_from_rpc_error
from engine.rpc.tls.certificates import router_name
from engine.upgrade_gate.levels import LEVEL_13
from engine.upgrade_gate.log_gate import UpgradeGate
from postingengine import Fault, ProposalState, Unlock
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1.admin_service_pb2 import ChangeRolesRequest
from postingengine.v1.admin_service_pb2_grpc import AdminServiceStub
from tests.support.clusters.running_node import channel_to
from tests.support.security.approval_cluster import approval_cluster, grant, name_caller
from tests.support.security.owned_cluster import connect, run_command
from tests.support.security.secure_cluster import shown_by

pytestmark = pytest.mark.long


@pytest.fixture
async def bank(tmp_path):
    async with approval_cluster(tmp_path) as running:
        yield running


async def change(bank, **fields):
    proposal = await bank.maker.propose(ChangeRolesRequest(**fields))
    assert (await bank.checker.approve(proposal.id, proposal.digest)).outcomes == ("APPLIED",)
    return proposal


async def describe_to_router(bank, group, **fields):
    config = bank.cluster.config
    async with channel_to(
        config.groups[group].replicas[0].grpc, shown_by(config, router_name(0)).credentials
    ) as channel:
        return await AdminServiceStub(channel).DescribeCluster(admin.DescribeClusterRequest(**fields))


async def list_roles(bank, caller):
    """Return a caller's roles, which must be the same in both groups."""
    descriptions = [await describe_to_router(bank, group) for group in (0, 1)]
    (roles,) = {decode_roles(description.roles) for description in descriptions}
    return {str(item.role) for item in roles.select_callers([name_caller(caller)]).grants}


async def find_denial(bank, caller, request, address=""):
    async with connect(bank.cluster, caller, address) as node:
        with pytest.raises(grpc.aio.AioRpcError) as error:
            await node.admin.ChangeRoles(request)
    return fault_from_rpc_error(error.value)


async def test_no_single_caller_can_widen_rights_or_end_the_rule(bank):
    switch = ChangeRolesRequest(grant=[grant("operator", "admin:needs-approval")])
    assert "only through a proposal" in (await find_denial(bank, "operator", switch)).message
    proposal = await bank.operator.propose(switch)
    await bank.checker.approve(proposal.id, proposal.digest)
    assert await list_roles(bank, "operator") & {"admin", "admin:needs-approval"} == {"admin:needs-approval"}
    requests = [
        ChangeRolesRequest(grant=[admin.RoleGrant(role="admin")]),
        ChangeRolesRequest(grant=[admin.RoleGrant(role="approve")]),
        ChangeRolesRequest(policy="off"),
    ]
    for policy in ("enforced", "off"):  # Without enforcement, only the check of the coordinator remains.
        if policy == "off":
            await change(bank, policy="off")
            requests[-1].policy = "trial"
        for address in ("", *(group.replicas[0].grpc for group in bank.cluster.config.groups)):
            for request in requests:
                assert (await find_denial(bank, "operator", request, address)).reason == "APPROVAL_REQUIRED"
                assert (await find_denial(bank, "checker", request, address)).reason == "ROLE_MISSING"
    own = await bank.operator.propose(requests[1])
    with pytest.raises(Fault, match="cannot approve your own proposal"):
        await bank.operator.approve(own.id, own.digest)
    with pytest.raises(Fault, match="lacks the role admin"):
        await bank.checker.propose(requests[0])


async def test_no_single_caller_pays_out_or_renames_a_ledger_after_the_last_administrator_needs_approval(bank):
    async def run(caller, *arguments, exit_code=0):
        return await run_command(bank.cluster, caller, *arguments, exit_code=exit_code)

    await bank.change_roles(grant=[grant("operator", "force"), grant("shop", "force", 1), grant("teller", "force")])
    await run("operator", "ledgers", "rename", "USD", "USX")
    switch = await bank.operator.propose(ChangeRolesRequest(grant=[grant("operator", "admin:needs-approval")]))
    changes = {(row["action"], row["role"]) for row in (await bank.checker.proposal(switch.id)).dry_run}
    assert changes >= {("revoke", "post"), ("grant", "post:needs-approval"), ("revoke", "force")}
    await bank.checker.approve(switch.id, switch.digest)
    assert (await list_roles(bank, "operator")).isdisjoint({"post", "force", "accounts"})
    with pytest.raises(Fault, match="second caller's approval"):
        await bank.operator.post(bank.payer, bank.payee, 1, ledger="EUR")
    assert "warning: client/shop can move money alone with force" in await run("operator", "roles", "list")

    assert "--propose" in await run("operator", "ledgers", "rename", "EUR", "XXX", exit_code=1)
    assert "lacks the role operate" in await run("maker", "ledgers", "rename", "EUR", "XXX", "--propose", exit_code=1)
    renames = []
    for old, new in (("EUR", "XXX"), ("XXX", "EUR")):
        await run("operator", "ledgers", "rename", old, new, "--propose")
        assert f"rename of {old} to {new}" in await run("checker", "proposals", "list")
        renames += await bank.checker.proposals()
        for proposal in reversed(renames):  # The first approval must not run again.
            assert (await bank.checker.approve(proposal.id, proposal.digest)).outcomes == ("APPLIED",)
        assert {(await describe_to_router(bank, group)).ledgers[0].code for group in (0, 1)} == {new}

    await change(bank, grant=[grant("operator", "post"), grant("shop", "admin:needs-approval")])
    assert "post" in await list_roles(bank, "operator") - await list_roles(bank, "shop")


async def test_an_old_approval_cannot_repeat_a_change_of_roles(bank):
    granted = await change(bank, grant=[grant("shop", "force")])
    assert "force" in await list_roles(bank, "shop")
    await change(bank, revoke=[grant("shop", "force")])
    await bank.maker.propose(ChangeRolesRequest(grant=[grant("shop", "force")]), id=granted.id)
    assert (await bank.checker.approve(granted.id, granted.digest)).state is ProposalState.DONE
    assert "force" not in await list_roles(bank, "shop")
    history = (await bank.cluster.node.admin.ReadSettings(admin.ReadSettingsRequest())).history
    assert history[-1].changed_by == f"{name_caller('maker')} approved by {name_caller('checker')}"


async def test_open_proposals_of_roles_survive_each_other_but_not_a_direct_change(bank):
    first, second, third = [
        await bank.maker.propose(ChangeRolesRequest(grant=[grant("shop", role)]))
        for role in ("force", "audit", "unlock")
    ]
    for proposal in (second, first):
        assert (await bank.checker.approve(proposal.id, proposal.digest)).state is ProposalState.DONE
    await bank.change_roles(revoke=[grant("shop", "force")])
    assert (await bank.maker.proposal(third.id)).state is ProposalState.EXPIRED
    assert await list_roles(bank, "shop") == {"read", "post", "audit"}


async def test_no_change_can_lock_everybody_out(bank):
    await change(bank, revoke=[grant("operator", "admin"), grant("both", "approve")])
    for revoked, message in (
        (grant("maker", "admin"), "cannot revoke your own admin role"),
        (grant("checker", "approve"), "no other caller has the role approve"),
    ):
        with pytest.raises(Fault, match=message):
            await bank.maker.propose(ChangeRolesRequest(revoke=[revoked]))
    typo = ChangeRolesRequest(grant=[grant("chekcer", "approve")], revoke=[grant("checker", "approve")])
    proposal = await bank.maker.propose(typo)
    with pytest.raises(Fault, match="the end of your own role approve"):
        await bank.checker.approve(proposal.id, proposal.digest)
    assert (await bank.checker.proposal(proposal.id)).state is ProposalState.OPEN


async def test_an_approved_unlock_runs_once(bank):
    await bank.operator.lock_period("2026-06-30")
    with pytest.raises(Fault, match="second caller's approval"):
        await bank.maker.unlock_period("2026-06-01")
    proposal = await bank.maker.propose(Unlock("2026-06-01"))
    await bank.checker.approve(proposal.id, proposal.digest)
    settings = await bank.operator.book_settings()
    assert (settings.locked_through, settings.missing) == ("2026-05-31", ())
    await bank.operator.lock_period("2026-06-30")
    await bank.checker.approve(proposal.id, proposal.digest)
    assert (await bank.operator.book_settings()).locked_through == "2026-06-30"


async def test_every_proposing_command_takes_effect_after_its_approval(bank):
    async def run(caller, *arguments, exit_code=0):
        return await run_command(bank.cluster, caller, *arguments, exit_code=exit_code)

    await bank.operator.lock_period("2026-06-30")
    hold = "--id", "name:hold"
    for command, shown in (
        (("accounts", "create", "name:a", "--ledger", "EUR"), "new accounts"),
        (("accounts", "create", "name:b", "--ledger", "EUR"), "new accounts"),
        (("post", "name:a", "name:b", "12.50", "--force"), "name:b"),
        (("pay", "5", "--from", "name:a", "--to", "name:b", "--reserve", *hold), "reserve"),
        (("commit", "name:hold", "3"), "3.00"),
        (("refund", "1", "name:hold"), "refund.payment"),
        (("accounts", "update", "name:a", "--freeze"), "frozen"),
        (("period", "unlock", "2026-06-01"), "2026-06-01"),
        (("roles", "grant", "client/shop", "force", "--needs-approval"), "force:needs-approval"),
        (("roles", "revoke", "client/shop", "force"), "client/shop"),
    ):
        assert "--propose" in await run("maker", *command, exit_code=1)
        await run("maker", *command, "--propose", "--reason", "month end")
        (listed,) = json.loads(await run("checker", "proposals", "list", "--json"))
        details = await run("checker", "proposals", "show", listed["proposal"])
        assert shown in details and "month end" in details
        assert ("would now have this effect" in details) == (command[0] not in ("accounts", "period"))
        assert "is done" in await run("checker", *details.rpartition("posting-engine")[2].split())
    assert json.loads(await run("maker", "balance", "name:b", "--json"))[0]["balance"] == 1450
    for command in (("post", "name:b", "name:a", "1"), ("pay", "1", "--from", "name:b", "--to", "name:a")):
        await run("maker", *command, "--if", "name:b:balance>=20", "--if", "name:a:available<=-0.5", "--propose")
        (listed,) = json.loads(await run("checker", "proposals", "list", "--json"))
        if command[0] == "pay":
            (item,) = listed["items"]
            assert (item["conditions[0].at_least"], item["conditions[1].at_most"]) == ("20.00", "-0.50")
        else:
            effects = [item.get("effect", "").partition("account's ")[2] for item in listed["items"]]
            assert effects == ["balance is at least 20.00", "available balance is at most -0.50", ""]
        refusal = await run("checker", "proposals", "approve", listed["proposal"], listed["digest"], exit_code=1)
        assert "is refused: CONDITION_FAILED" in refusal
    await run("maker", "pay", "5", "--from", "name:a", "--to", "name:b", "--reserve", *hold, "--propose")
    (listed,) = json.loads(await run("checker", "proposals", "list", "--json"))
    assert "POSTED (replayed)" in await run("checker", "proposals", "approve", listed["proposal"], listed["digest"])
    assert "lacks the role" in await run("checker", "post", "name:a", "name:b", "1", "--propose", exit_code=1)
    await run("maker", "post", "name:a", "name:b", "1", "--propose")
    (listed,) = json.loads(await run("checker", "proposals", "list", "--json"))
    refusal = await run("checker", "proposals", "approve", listed["proposal"], listed["digest"], exit_code=1)
    assert "is refused: DEBIT_ACCOUNT_FROZEN" in refusal
    assert "client/operator can change roles alone" in await run("maker", "roles", "list")


async def test_a_reversible_upgrade_logs_nothing_that_the_previous_release_cannot_read(bank, monkeypatch):
    pinned = UpgradeGate(0, Mock(), float)  # The cluster's own gates stay open, because its journals are new.
    monkeypatch.setattr(pinned, "is_pinned_below", lambda level: level == LEVEL_13)
    monkeypatch.setattr(UpgradeGate, "find_fault", staticmethod(pinned.find_fault))
    threshold = "roles", "grant", "client/teller", "post", "--needs-approval", "--ledger", "EUR", "--above", "1"
    for command in (threshold, ("ledgers", "rename", "EUR", "XXX", "--propose")):
        assert "upgrade --finalize" in await run_command(bank.cluster, "operator", *command, exit_code=1)
    assert not decode_roles((await describe_to_router(bank, 0)).roles).thresholds
    proposal = await bank.maker.propose(Unlock("2026-06-01"))
    with pytest.raises(Fault, match="upgrade --finalize"):
        await bank.checker.reject(proposal.id, proposal.digest, reason="too early")
    rejected = await bank.checker.reject(proposal.id, proposal.digest)
    assert (rejected.state, rejected.items) == (ProposalState.REJECTED, ())
