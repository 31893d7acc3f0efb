"""Tests what a caller that is limited to owners may do, and that owners and their grants are permanent."""

import asyncio
import json
from functools import partial
from uuid import UUID

import grpc
import pytest
import pytest_asyncio

import postingengine as client_api
from engine.access.owner_scope import HIDDEN_CONFLICT, OwnerScope
from engine.core.outcomes import Outcome
from engine.core.roles import Policy, Role, decode_roles
from engine.rpc.faults import fault_from_rpc_error, fault_from_status
from engine.rpc.tls.certificates import client_name, router_name
from postingengine import AsyncClient, Client, NotAllowed
from postingengine.sending.connection_policy import POSTS_BEFORE_UPGRADE
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1 import posting_service_pb2 as posting
from postingengine.v1.account_pb2 import AccountUpdate
from postingengine.v1.annotation_pb2 import AnnotateTransfersRequest
from postingengine.v1.event_pb2 import EventKind, KeepPlaceRequest, SubscribeRequest
from postingengine.v1.finding_pb2 import ListAccountsRequest
from postingengine.v1.history_pb2 import GetTransferHistoryRequest
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.clusters.running_node import Node, channel_to
from tests.support.security.owned_cluster import (
    CARD,
    DOLLARS,
    FEES,
    FOREIGN,
    INCOMING,
    MISSING,
    OTHER_CARDS,
    OWN_HOLD,
    OWN_PAYMENT,
    SECRET,
    UNOWNED,
    connect,
    make_id,
    open_client,
    owned_cluster,
    pay,
    run_command,
)
from tests.support.security.secure_cluster import secured, shown_by

pytestmark = pytest.mark.asyncio(loop_scope="module")

DENIED, POSTED = "ROLE_MISSING", Outcome.POSTED


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    async with owned_cluster(tmp_path_factory.mktemp("owners")) as running_cluster:
        yield running_cluster


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cards(cluster):
    async with connect(cluster) as router:
        yield router


async def describe(call):
    """Return the outcome or the reason of each result, or the reason of a failed call."""
    try:
        response = await call
    except grpc.aio.AioRpcError as error:
        return fault_from_rpc_error(error).reason
    results = response if isinstance(response, list) else getattr(response, "results", ())
    return [result.outcome or fault_from_status(result.fault).reason for result in results]


def update(server, name, account, version, **fields):
    change = AccountUpdate(id=make_id(name), account=account, ledger=1, expected_version=version, **fields)
    return describe(server.posting.UpdateAccounts(posting.UpdateAccountsRequest(updates=[change])))


async def read_account(server, account):
    return (await server.posting.GetAccounts(posting.GetAccountsRequest(ids=[account]))).accounts[0].state


async def test_money_may_reach_but_never_leave_an_account_that_is_granted_only_for_credits(cards):
    fee, hold = make_id("fee"), make_id("fee hold")
    batch = [
        (pay(fee, CARD, FEES, 9), POSTED),
        (pay(hold, CARD, FEES, 9, "RESERVE"), POSTED),
        (pay(make_id("capture"), CARD, FEES, 9, "COMMIT", followed=hold), POSTED),
        (pay(make_id("return"), FEES, CARD, 1, "REVERSE", followed=INCOMING), POSTED),
        (pay(make_id("refund"), CARD, FEES, 1, "REVERSE", followed=fee), DENIED),
        (pay(make_id("draw"), FEES, CARD), DENIED),
        (pay(make_id("probe"), CARD, FEES, 9, flags=["TRANSFER_FLAG_BALANCING_CREDIT"]), DENIED),
        (pay(make_id("forced fee"), CARD, FEES, flags=["TRANSFER_FLAG_FORCE"]), DENIED),
        (pay(make_id("forced"), CARD, OTHER_CARDS[1], flags=["TRANSFER_FLAG_FORCE"]), POSTED),
        (pay(make_id("leg 1"), CARD, OTHER_CARDS[1], flags=["TRANSFER_FLAG_LINKED"]), DENIED),
        (pay(make_id("leg 2"), CARD, UNOWNED), DENIED),
    ]
    invalid = pay(make_id("invalid"), CARD, bytes(16))
    *results, invalid_reason = await describe(cards.post(*(transfer for transfer, _ in batch), invalid))
    assert results == [expected for _, expected in batch] and invalid_reason != DENIED


async def test_a_denial_names_the_part_of_the_transfer_that_no_grant_covers(cards):
    results = await cards.post(
        pay(make_id("wrong payer"), FOREIGN.account, CARD),
        pay(make_id("wrong payee"), CARD, FOREIGN.account),
        pay(make_id("wrong hold"), CARD, FEES, 1, "COMMIT", followed=FOREIGN.hold),
    )
    for result, subject in zip(results, ("would leave", "would reach", "the original transfer"), strict=True):
        assert subject in result.fault.message


async def test_events_with_balances_omit_only_the_balances_of_other_owners(cluster):
    async with open_client(cluster, AsyncClient) as client:
        async for event in client.events(0, accounts=[UUID(bytes=CARD)], balances=True):
            if event.id == UUID(bytes=INCOMING):
                break
    assert event.debit_balance is None and event.credit_balance is not None


async def test_a_grant_for_an_owner_in_one_ledger_allows_nothing_in_another(cluster):
    async with connect(cluster, "other") as other:
        for ledger in (1, 2):
            assert await describe(other.post(pay(make_id("ledger"), CARD, OTHER_CARDS[0], ledger=ledger))) == DENIED


async def test_originals_of_dependent_transfers_are_confirmed_without_a_lookup_by_message(cards, monkeypatch):
    holds = [pay(make_id(f"hold {index}"), CARD, card, 5, "RESERVE") for index, card in enumerate(OTHER_CARDS)]
    assert set(await describe(cards.post(*holds))) == {POSTED}
    monkeypatch.delattr(OwnerScope, "look_up_transfers")
    commits = [pay(b"c" + hold.id[1:], CARD, hold.credit_account, 5, "COMMIT", followed=hold.id) for hold in holds]
    assert set(await describe(cards.post(*commits))) == {POSTED}


async def test_a_conflict_names_its_field_only_for_the_callers_own_transfer(cards):
    sides = CARD, OTHER_CARDS[0]
    results = await cards.post(pay(FOREIGN.payment, *sides), pay(FOREIGN.hold, *sides), pay(OWN_HOLD, *sides))
    assert [(result.outcome, result.timestamp, result.group) for result in results[:2]] == [(HIDDEN_CONFLICT, 0, 0)] * 2
    assert results[2].outcome not in (0, POSTED, HIDDEN_CONFLICT)


async def test_balances_are_shown_only_for_the_callers_own_accounts(cards):
    transfers = [pay(make_id("receipt 1"), CARD, OTHER_CARDS[3], 4), pay(make_id("receipt 2"), CARD, FEES)]
    request = posting.PostTransfersRequest(transfers=transfers, with_balances=True)
    own, fee = (await cards.posting.PostTransfers(request)).results
    assert own.balances.HasField("credit_balance") and not fee.balances.HasField("credit_balance")
    assert fault_from_status(fee.balances.fault).reason == DENIED
    own_request, fee_request = (posting.GetTransferBalancesRequest(ids=[transfer.id]) for transfer in transfers)
    assert (await cards.posting.GetTransferBalances(own_request)).balances == [own.balances]
    assert await describe(cards.posting.GetTransferBalances(fee_request)) == DENIED
    events = (await cards.posting.GetTransferHistory(GetTransferHistoryRequest(id=transfers[1].id))).events
    assert any(event.HasField("debit_balance") for event in events)
    assert not any(event.HasField("credit_balance") or event.block_hash for event in events)


async def test_an_owner_is_set_once_and_survives_redaction(cluster, cards):
    account, operator = make_id("late"), cluster.node
    await operator.make_accounts(account)
    assert await describe(operator.make_accounts(account, owner="cards", name="taken")) == ["OWNER_DIFFERS"]
    assert await describe(cards.make_accounts(account, owner="cards", name="taken")) == [DENIED]
    assert await update(cards, "claim", account, 1, owner="cards") == DENIED
    assert not (await read_account(operator, account)).account.name
    assert await update(operator, "ahead", account, 2, owner="bank") == ["REQUEST_INVALID"]
    assert await update(operator, "invalid", account, 1, owner="a, b") == ["TEXT_INVALID"]
    for _ in range(2):
        assert await update(operator, "set", account, 1, owner="cards") == [Outcome.ACCOUNT_UPDATED]
    assert await update(operator, "change", account, 2, owner="bank", frozen=True) == ["OWNER_DIFFERS"]
    assert await update(cards, "redact", account, 2, closed=True, redact=True) == [Outcome.ACCOUNT_UPDATED]
    state = await read_account(cards, account)
    assert (state.account.owner, state.version, state.redacted) == ("cards", 3, True)


async def test_creating_another_owners_account_again_describes_none_of_its_fields(cards):
    for fields in ({}, {"code": 7}, {"ledger": 2}):
        assert await describe(cards.make_accounts(FOREIGN.account, FEES, owner="cards", **fields)) == [DENIED] * 2
    assert await describe(cards.make_accounts(CARD, owner="cards", code=7)) == [Outcome.ID_REUSED_WITH_DIFFERENT_CODE]


async def test_a_grant_for_a_whole_ledger_keeps_its_meaning_next_to_a_grant_for_an_owner(cluster):
    async with connect(cluster, "mixed") as mixed:
        response = await mixed.posting.GetAccounts(posting.GetAccountsRequest(ids=[DOLLARS, CARD, FEES]))
        assert [result.HasField("state") for result in response.accounts] == [True, True, False]
        for owners, expected in (([], DOLLARS), (["cards"], CARD)):
            page = await mixed.posting.ListAccounts(ListAccountsRequest(owners=owners))
            assert expected in (ids := {result.state.account.id for result in page.accounts}) and FEES not in ids


async def test_subscriptions_are_private_and_stream_the_named_accounts(cluster, cards):
    request = KeepPlaceRequest(subscription="books", action="SUBSCRIPTION_ACTION_TAKE", instance=make_id("one"))
    await cards.posting.KeepPlace(request)
    request.instance = make_id("two")
    await cluster.node.posting.KeepPlace(request)
    assert await describe(cards.posting.KeepPlace(request)) == "SUBSCRIPTION_TAKEN"
    changes = [
        {"id": make_id("note"), "transfer": FOREIGN.hold, "set": {"case": SECRET}},
        {"id": make_id("redaction"), "transfer": FOREIGN.hold, "redact": True},
    ]
    await cluster.node.posting.AnnotateTransfers(AnnotateTransfersRequest(changes=changes))
    payments = [pay(make_id(f"last {group}"), CARD, card) for group, card in enumerate(OTHER_CARDS)]
    await cards.post(*payments)
    request = SubscribeRequest(accounts=[CARD], from_time=0, kinds=EventKind.values()[1:], with_refusals=True)
    stream, received = cards.posting.Subscribe(request, timeout=30), b""
    while not all(id in received for id in (OWN_PAYMENT, *(payment.id for payment in payments))):
        received += (await stream.read()).SerializeToString()
    assert SECRET.encode() not in received
    stream.cancel()


async def test_a_limited_caller_sees_only_the_reports_of_its_own_relays(cluster, cards):
    for caller, problem in ((cards, "own problem"), (cluster.node, SECRET)):
        request = KeepPlaceRequest(subscription="hook", action="SUBSCRIPTION_ACTION_REPORT", instance=make_id("one"))
        request.report.problem = problem
        await caller.posting.KeepPlace(request)

    async def list_problems(caller):
        groups = (await caller.admin.DescribeCluster(admin.DescribeClusterRequest())).groups
        return {(entry.subscription, entry.problem) for group in groups for entry in group.consumers if entry.problem}

    assert await list_problems(cards) == {("hook", "own problem")}
    assert {problem for _, problem in await list_problems(cluster.node)} == {"own problem", SECRET}


async def test_gathered_calls_of_a_limited_caller_are_checked_one_by_one(cards):
    payees = [OTHER_CARDS[4], FOREIGN.account] * 10
    calls = (cards.post(pay(make_id(f"gathered {index}"), CARD, payee)) for index, payee in enumerate(payees))
    assert await asyncio.gather(*map(describe, calls)) == [[POSTED], DENIED] * 10


async def test_the_policy_trial_serves_and_counts_what_it_would_deny(cluster, cards):
    denied = cluster.router._rules.access.denied
    await cluster.node.admin.ChangeRoles(admin.ChangeRolesRequest(policy="trial"))
    try:
        assert await describe(cards.post(pay(make_id("trial 1"), CARD, FEES))) == [POSTED]
        assert (await read_account(cards, CARD)).version
        assert not [policy for _, policy in denied if policy is Policy.TRIAL]
        assert await describe(cards.post(pay(make_id("trial 2"), UNOWNED, CARD))) == [POSTED]
        assert (await read_account(cards, FEES)).account.owner == "fees"
        assert (denied[Role.POST, Policy.TRIAL], denied[Role.READ, Policy.TRIAL]) == (1, 1)
    finally:
        await cluster.node.admin.ChangeRoles(admin.ChangeRolesRequest(policy="enforced"))


async def test_a_node_sends_a_router_only_the_roles_that_it_is_missing(cluster):
    address = cluster.config.groups[0].replicas[0].grpc
    async with channel_to(address, shown_by(cluster.config, router_name(0)).credentials) as channel:
        describe_cluster = Node(address, channel).admin.DescribeCluster
        unversioned = await describe_cluster(admin.DescribeClusterRequest())
        roles = decode_roles((await describe_cluster(admin.DescribeClusterRequest(known_roles_version=-1))).roles)
        current = await describe_cluster(admin.DescribeClusterRequest(known_roles_version=roles.version))
    assert decode_roles(unversioned.roles) == roles and roles.grant_count
    assert not current.roles and decode_roles(current.roles_summary).version == roles.version


async def test_the_asyncio_client_searches_and_adds_up_only_the_callers_accounts(cluster):
    async with open_client(cluster, AsyncClient) as client:
        assert (await client.create_account(client_api.Account(make_id("async"), "EUR", owner="cards"))).posted
        states = [state async for state in client.find_accounts(page_accounts=3)]
        assert {state.owner for state in states} == {"cards"} and len(states) > len(OTHER_CARDS)
        for by in ("account", "ledger"):
            (total,) = (await client.totals(by=by)).ledgers.values()
            assert (total.accounts, total.balance) == (len(states), sum(state.balance.posted for state in states))
        for account in (FOREIGN.account, MISSING.account):
            with pytest.raises(NotAllowed):
                await client.accounts([CARD, account])


@pytest.mark.long
async def test_both_clients_keep_posting_after_leaders_refuse_their_direct_connections(cluster):
    def post_blocking():
        with open_client(cluster, Client) as client:
            for index in range(count):
                assert client.post(OTHER_CARDS[5], OTHER_CARDS[index % 5], 1, ledger="EUR").posted
                assert client.account(CARD).owner == "cards"

    count = 4 * POSTS_BEFORE_UPGRADE
    await asyncio.to_thread(post_blocking)
    async with open_client(cluster, AsyncClient) as client:
        for index in range(count):
            assert (await client.post(OTHER_CARDS[5], OTHER_CARDS[index % 5], 1, ledger="EUR")).posted


@pytest.mark.long
async def test_commands_set_owners_grant_roles_for_them_and_serve_a_limited_caller(cluster):
    run = partial(run_command, cluster)
    card, fees = str(UUID(bytes=CARD)), str(UUID(bytes=FEES))
    await run("operator", "accounts", "create", "name:till", "--ledger", "EUR")
    await run("operator", "accounts", "update", "name:till", "--owner", "cards")
    await run("cards", "accounts", "create", "name:drawer", "--ledger", "EUR", "--owner", "cards")
    await run("cards", "post", "name:till", "name:drawer", "1", "--ledger", "EUR")
    await run("cards", "post", "name:till", fees, "1", "--ledger", "EUR", "--id", "name:till-fee")
    for command in (("transfer", "name:till-fee"), ("statement", card), ("transfers", "--account", card), ("totals",)):
        assert "SECRET" not in await run("cards", *command)
    events = await run("cards", "events", "--account", "name:till")
    assert str(client_api.id_of_name("till-fee")) in events and "SECRET" not in events
    await run("cards", "post", "name:till", "name:drawer", "2", "--ledger", "EUR", "--id", "name:sale")
    for before in ("0", "1"):
        await run("cards", "refund", "1", "name:sale", "--refunded-before", before, "--id", f"name:refund-{before}")
    assert "owner cards" in await run("cards", "accounts", "show", "name:till")
    assert "owner: cards" in await run("cards", "accounts", "history", "name:till")
    listed = json.loads(await run("operator", "accounts", "list", "--owner", "fees", "--json"))
    assert [(account["id"], account["owner"]) for account in listed] == [(fees, "fees")]
    grant = "client/new", "post", "--owner", "fees"
    await run("operator", "roles", "grant", *grant, "--credit-only", "--ledger", "EUR")
    assert "post for credits to owner fees in ledger 1" in await run("operator", "roles", "list")
    assert "--ledger 1 --credit-only" in await run("operator", "roles", "revoke", *grant, exit_code=1)
    await run("operator", "roles", "revoke", *grant, "--credit-only", "--ledger", "EUR")
    assert "limits nothing" in await run(
        "operator", "roles", "grant", "client/operator", "read", "--owner", "fees", exit_code=1
    )


@pytest.mark.long
async def test_the_role_manage_survives_a_restart(tmp_path):
    config = secured(two_groups(tmp_path), tmp_path)
    credentials, grant = shown_by(config, client_name("shop")).credentials, admin.OwnerGrant(role="manage", owner="a")
    change = admin.ChangeRolesRequest(grant=[admin.RoleGrant(role="admin")], grant_for_owners=[grant])
    async with running(config, credentials) as cluster:
        (account,) = cluster.accounts(1)
        await cluster.node.make_accounts(account, owner="a")
        await cluster.node.admin.ChangeRoles(change)
    async with running(config, credentials) as cluster:
        assert (await read_account(cluster.node, account)).account.owner == "a"
        (stored,) = (await cluster.node.admin.ChangeRoles(admin.ChangeRolesRequest())).owner_grants
        assert (stored.role, stored.owner) == ("manage", "a")
