"""A caller that is limited to an owner tries every RPC, route and page on another owner's data, at every port.

Each attempt is made twice: with the other owner's ids and texts, and with unused ones. Both must get the same response,
no response may contain the other owner's data, and no attempt may add a journal row.
"""

import asyncio
import re
from contextlib import asynccontextmanager
from uuid import UUID

import grpc
import httpx
import pytest
import pytest_asyncio
from google.protobuf.json_format import MessageToDict

from apps.console.application import Console
from apps.gateway.application import OPERATIONS, Gateway
from apps.gateway.monitoring import Readiness
from apps.gateway.sessions import SessionPool
from engine.access.owner_rules import OWNER_RULES
from engine.rpc.faults import fault_from_rpc_error, fault_from_status
from engine.rpc.tcp_transport import frames
from engine.rpc.tcp_transport.caller_connections import CLIENT_GREETING_GROUP
from engine.rpc.tls.certificates import client_name
from postingengine import AsyncClient, token_credentials
from postingengine.common.read_frames import METHOD_NUMBERS, READS_MAGIC, STREAM_READS, encode_requests
from postingengine.common.spelling import format_id
from postingengine.common.wire import leader_greeting_number
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1 import event_pb2, finding_pb2, history_pb2, totals_pb2
from postingengine.v1 import posting_service_pb2 as posting
from postingengine.v1.account_pb2 import Account, AccountUpdate
from postingengine.v1.annotation_pb2 import AnnotateTransfersRequest
from postingengine.v1.payment_pb2 import GetPaymentRequest, PostPaymentsRequest
from tests.support.apps.console_server import console
from tests.support.clusters.running_node import CLUSTER_ID
from tests.support.security.owned_cluster import (
    CARD,
    CARDS,
    FEES,
    FOREIGN,
    HIDDEN_AMOUNT,
    INCOMING,
    MISSING,
    OTHER_CARDS,
    OWN_PAYMENT,
    SECRET,
    connect,
    make_id,
    owned_cluster,
    pay,
)
from tests.support.security.public_calls import CALLS
from tests.support.security.roles import NODES_ONLY
from tests.support.security.secure_cluster import shown_by
from tests.support.security.senders import Decision, classify_post, classify_read, exchange_frames
from tests.support.security.tokens import token

pytestmark = [pytest.mark.long, pytest.mark.asyncio(loop_scope="module")]

METHODS = {
    method.name: method
    for file in (posting, admin)
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
NEW = make_id("new")
OPERATOR_RPCS = (
    *("ListOpen", "Audit", "ReportHeat", "TransferLeadership", "ChangeReplicas", "AddLedger", "RouteChains"),
    "AcceptTime",
    *("RenameLedger", "CloseDay", "ReportDay", "SumEntries", "ChangeCalendar", "ReadSettings", "MarkTime"),
    *("ReadJournal", "NoteBackup"),
    *("SetChart", "LockPeriod", "UnlockPeriod", "Propose", "DecideProposal", "ListProposals"),
)
LEAKS = re.compile(f"{SECRET}|{SECRET.encode().hex()}|{SECRET.encode().hex()[:8]}-|76,?543\\.?21", re.IGNORECASE)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    async with owned_cluster(tmp_path_factory.mktemp("owners")) as running:
        yield running


@asynccontextmanager
async def requiring_no_change(cluster):
    while any(group.open_chains for group in (await cluster.node.admin.Audit(admin.AuditRequest())).groups):
        await asyncio.sleep(0.05)
    before = await cluster.journal_rows()
    yield
    assert await cluster.journal_rows() == before


def list_forbidden_posts(target):
    account, partner, own = target.account, target.partner, (CARD, OTHER_CARDS[0])
    yield [pay(NEW, account, CARD)]
    yield [pay(NEW, CARD, account)]
    yield [pay(NEW, account, partner, kind="RESERVE", flags=["TRANSFER_FLAG_FORCE"])]
    yield [pay(target.payment, account, partner, HIDDEN_AMOUNT)]  # This would be a replay or a conflict.
    yield [pay(NEW, *own, flags=["TRANSFER_FLAG_LINKED"]), pay(make_id("new leg"), account, CARD)]
    for sides in ((account, partner), own):
        yield [pay(NEW, *sides, kind="REVERSE", followed=target.payment)]
        for kind in ("COMMIT", "RELEASE", "ADJUST"):
            yield [pay(NEW, *sides, int(kind != "RELEASE"), kind, followed=target.hold)]


def list_denied_requests(target):
    """Yield the requests that a router must deny."""
    account, owner = target.account, "bank" if target is FOREIGN else "none"
    for transfers in list_forbidden_posts(target):
        for is_shared in (False, True):
            yield "PostTransfers", (batch := posting.PostTransfersRequest(transfers=transfers, shared=is_shared))
        yield "StreamTransfers", posting.StreamTransfersRequest(batch=batch, timeout_ms=30_000)
    for new_owner in ("", owner):
        yield "CreateAccounts", posting.CreateAccountsRequest(accounts=[Account(id=account, ledger=1, owner=new_owner)])
    update = AccountUpdate(id=NEW, account=account, ledger=1, expected_version=1, frozen=True, owner="cards")
    yield "UpdateAccounts", posting.UpdateAccountsRequest(updates=[update])
    for id in (account, target.partner):
        yield "GetAccounts", posting.GetAccountsRequest(ids=[id], only_balances=True, with_buckets=True)
        yield "ListEntries", posting.ListEntriesRequest(account=id)
        yield "GetBalanceAt", posting.GetBalanceAtRequest(account=id, time=1 << 62)
        yield "ListAccountChanges", history_pb2.ListAccountChangesRequest(account=id)
        yield "ListTransfers", finding_pb2.ListTransfersRequest(account=id, open_holds=True)
    yield "GetTransfers", posting.GetTransfersRequest(ids=[target.payment, target.hold], account=CARD)
    yield "GetTransferHistory", history_pb2.GetTransferHistoryRequest(id=target.payment)
    yield "GetChain", posting.GetChainRequest(id=target.payment)
    yield "GetPayment", GetPaymentRequest(id=format_id(target.payment))
    spending = {"sources": [format_id(account)], "destinations": [{"account": format_id(CARD)}]}
    for fields in (
        {"ledger": "1", "amount": "0.01", "pay": spending},
        {"amount": "all", "refund": {"payment": format_id(target.payment)}},
        {"amount": "all", "commit": {"payment": format_id(target.hold)}},
    ):
        for is_dry_run in (False, True):
            yield "PostPayments", PostPaymentsRequest(payments=[{"id": format_id(NEW), **fields}], dry_run=is_dry_run)
    yield "GetTransferBalances", posting.GetTransferBalancesRequest(ids=[target.payment])
    yield "ListTransfers", finding_pb2.ListTransfersRequest(owners=["cards", owner])
    yield "ListAccounts", finding_pb2.ListAccountsRequest(owners=["cards", owner])
    yield "GetTotals", totals_pb2.GetTotalsRequest(owners=[owner], ledger=1)
    for filters in ({"owners": ["cards", owner]}, {"accounts": [account]}, {"accounts": [CARD, account]}):
        yield "Subscribe", event_pb2.SubscribeRequest(from_time=0, ledgers=[1], **filters)
    for change in ({"set": {"dispute": "open"}}, {"redact": True}):
        yield "AnnotateTransfers", AnnotateTransfersRequest(changes=[{"id": NEW, "transfer": target.payment, **change}])
    yield "AnnotateTransfers", AnnotateTransfersRequest(changes=[{"id": NEW, "transfer": INCOMING, "redact": True}])
    yield "SplitAccount", admin.SplitAccountRequest(account=account, buckets=2)
    yield "MergeAccount", admin.MergeAccountRequest(account=target.partner)
    yield "ChangeRoles", admin.ChangeRolesRequest(grant_for_owners=[admin.OwnerGrant(role="read", owner=owner)])
    for rpc in OPERATOR_RPCS:
        yield rpc, CALLS[f"AdminService/{rpc}"][0]


def list_served_requests(target):
    """Yield the requests that a router must serve as if the other owner's data did not exist."""
    text = target.text
    filters = {"name": f"wallet:{text}"}, {"name": f"*{text}"}, {"reference_text": text}, {"metadata": {"tag": text}}
    for search in (*filters, {"balance_min": {"low": HIDDEN_AMOUNT // 2}}):
        yield "ListAccounts", finding_pb2.ListAccountsRequest(page_size=1, **search)
    for with_accounts in (False, True):
        yield "GetTotals", totals_pb2.GetTotalsRequest(name=f"wallet:{text}", with_accounts=with_accounts)
    yield "ListTransfers", finding_pb2.ListTransfersRequest(account=CARD, reference_text=text, with_refusals=True)
    yield "ListTransfers", finding_pb2.ListTransfersRequest(reference_text=text)
    yield "ListTransfers", finding_pb2.ListTransfersRequest(metadata={"tag": text}, ledger=1)
    yield "ListTransfers", finding_pb2.ListTransfersRequest(annotations={"tag": text})
    yield "ListTransfers", finding_pb2.ListTransfersRequest(flags=["TRANSFER_FLAG_FORCE"])
    yield "GetAccounts", posting.GetAccountsRequest(ids=[CARD, target.account])
    yield "GetTransfers", posting.GetTransfersRequest(ids=[OWN_PAYMENT, target.payment])
    yield "GetTransferHistory", history_pb2.GetTransferHistoryRequest(id=OWN_PAYMENT)
    yield "KeepPlace", event_pb2.KeepPlaceRequest(subscription=text, action="SUBSCRIPTION_ACTION_FORGET", instance=NEW)
    yield "MakeIds", posting.MakeIdsRequest(near=target.account, count=1)
    yield "ListLedgers", posting.ListLedgersRequest()
    yield "ReadDays", admin.ReadDaysRequest()
    yield "ReadBookSettings", admin.ReadBookSettingsRequest()
    yield "DescribeCluster", admin.DescribeClusterRequest()


def find_path(rpc):
    return f"/{METHODS[rpc].containing_service.full_name}/{rpc}"


async def send(server, rpc, request):
    """Return the first response of an RPC of any shape, or its fault."""
    call = server.channel.unary_stream(find_path(rpc))(request.SerializeToString(), timeout=30)
    try:
        data = await call.read()
    except grpc.aio.AioRpcError as error:
        return fault_from_rpc_error(error)
    finally:
        call.cancel()
    assert SECRET.encode() not in data, rpc
    response = METHODS[rpc].output_type._concrete_class.FromString(data)
    return fault_from_status(response.fault) if rpc == "StreamTransfers" and response.HasField("fault") else response


def without_clocks(value):
    if isinstance(value, dict):
        skipped = ("readAt", "time", "ids", "replicas", "routerCapacities")
        return {key: without_clocks(item) for key, item in value.items() if key not in skipped}
    return list(map(without_clocks, value)) if isinstance(value, list) else value


async def test_every_rpc_has_an_attempt_and_only_the_expected_rpcs_have_a_rule():
    assert {rpc for rpc, _ in (*list_denied_requests(FOREIGN), *list_served_requests(FOREIGN))} == set(METHODS)
    without_rule = {rpc for rpc in METHODS if find_path(rpc) not in OWNER_RULES}
    assert without_rule == {*OPERATOR_RPCS, "SplitAccount", "MergeAccount", "ChangeRoles"}


async def test_router_gives_the_same_response_for_another_owners_data_as_for_unused_ids(cluster):
    cursor = event_pb2.KeepPlaceRequest(subscription=SECRET, action=1, instance=NEW, places=[{"group": 0}])
    await cluster.node.posting.KeepPlace(cursor)
    async with requiring_no_change(cluster), connect(cluster) as router:
        for (rpc, foreign), (_, missing) in zip(*map(list_denied_requests, (FOREIGN, MISSING)), strict=True):
            fault = await send(router, rpc, foreign)
            assert fault == await send(router, rpc, missing), foreign
            assert fault.reason == ("CALL_UNKNOWN" if f"AdminService/{rpc}" in NODES_ONLY else "ROLE_MISSING"), foreign
        for (rpc, foreign), (_, missing) in zip(*map(list_served_requests, (FOREIGN, MISSING)), strict=True):
            first, second = [
                without_clocks(MessageToDict(await send(router, rpc, sent))) for sent in (foreign, missing)
            ]
            assert first == second, foreign
    assert (await cluster.node.posting.KeepPlace(cursor)).places
    # No denial has claimed the id.
    assert await cluster.post(pay(NEW, OTHER_CARDS[1], OTHER_CARDS[2], 77)) == [1]


async def test_nodes_serve_no_rpc_and_name_the_router(cluster):
    requests = [*list_denied_requests(FOREIGN), *list_served_requests(FOREIGN)]
    async with requiring_no_change(cluster):
        for group in cluster.config.groups:
            async with connect(cluster, address=group.replicas[0].grpc) as node:
                for rpc, request in requests:
                    if (fault := await send(node, rpc, request)).reason != "CALL_UNKNOWN":
                        assert fault.reason == ("ROUTER_REQUIRED" if find_path(rpc) in OWNER_RULES else "ROLE_MISSING")
                        assert fault.reason == "ROLE_MISSING" or cluster.node.address in fault.message


async def test_binary_connections_to_routers_and_leaders_serve_nothing_of_another_owner(cluster):
    ports = [(cluster.config.routers[0].link, CLIENT_GREETING_GROUP)]
    ports += [(group.replicas[0].callers, leader_greeting_number(group.group, 1)) for group in cluster.config.groups]

    async def exchange(caller, address, number, rpc, request):
        greeting, message, classify = (
            frames.encode_greeting(CLUSTER_ID, number),
            request.SerializeToString(),
            classify_post,
        )
        if rpc != "StreamTransfers":
            greeting, classify = READS_MAGIC + greeting[len(READS_MAGIC) :], classify_read
            message = encode_requests(METHOD_NUMBERS[find_path(rpc)], 1, [30], [message])
        files = shown_by(cluster.config, client_name(caller))
        response = await asyncio.to_thread(exchange_frames, address, files, greeting, message)
        return classify(response) if isinstance(response, bytes) else response

    framed = [
        pair
        for pair in list_denied_requests(FOREIGN)
        if pair[0] == "StreamTransfers" or find_path(pair[0]) in METHOD_NUMBERS
    ]
    assert {find_path(rpc) for rpc, _ in framed} >= set(METHOD_NUMBERS) and STREAM_READS in OWNER_RULES
    async with requiring_no_change(cluster):
        for address, number in ports:
            expected = Decision.ROLE_MISSING if number == CLIENT_GREETING_GROUP else Decision.CLOSED
            for rpc, request in framed:
                assert await exchange("cards", address, number, rpc, request) == expected, (address, request)
            lookup = posting.GetAccountsRequest(ids=[CARD])
            assert await exchange("operator", address, number, "GetAccounts", lookup) != expected


def list_http_requests(target):
    """Return each route's path parameter and its queries or bodies."""
    account, partner, payment, hold, card, new = (str(UUID(bytes=id)) for id in (*target[:4], CARD, make_id("http")))
    sides = {"debit": account, "credit": card, "ledger": "EUR"}
    leg = {"id": new, "amount": "1", **sides}
    own_sides = {"debit": card, "credit": str(UUID(bytes=OTHER_CARDS[0])), "ledger": "EUR"}
    dependents = [{"id": new, **fields} for fields in ({}, own_sides, sides | {"credit": partner})]
    owner, with_amount = "bank" if target is FOREIGN else "none", [body | {"amount": "1"} for body in dependents]
    requests = {
        "POST /v1/accounts": ("", {"id": account, "ledger": "EUR", "owner": owner}),
        "POST /v1/accounts/batches": ("", {"accounts": [{"id": account, "ledger": "EUR"}]}),
        "GET /v1/accounts": ("", {"name": f"wallet:{target.text}"}, {"reference": target.text}, {"owner": owner}),
        "GET /v1/accounts/{account}": (account, {}, {"consistency": "partial"}),
        "POST /v1/accounts/{account}/updates": (
            account,
            {"id": new, "expected_version": 1, "frozen": True},
            {"id": new, "expected_version": 1, "frozen": True, "ledger": "EUR", "overdraft_limit": "0"},
        ),
        "GET /v1/accounts/{account}/statement": (account, {}),
        "GET /v1/accounts/{account}/history": (account, {}),
        "GET /v1/accounts/{account}/balance": (account, {"at": "2026-01-01T00:00:00Z"}),
        "GET /v1/ledgers": ("", {}),
        "GET /v1/totals": (
            "",
            {"name": f"wallet:{target.text}"},
            {"owner": owner},
            {"owner": owner, "with_statements": "true", "metadata_key": "order"},
        ),
        "GET /v1/books": ("", {}),
        "POST /v1/books/chart": ("", {"chart": []}),
        "POST /v1/books/lock": ("", {"date": "2026-01-01"}),
        "POST /v1/books/unlock": ("", {"date": "2026-01-01"}),
        "POST /v1/proposals": (
            "",
            {"id": new, "path": "/v1/transfers", "body": leg},
            {"id": new, "path": f"/v1/holds/{hold}/commit", "body": {"id": new}},
        ),
        "GET /v1/proposals": ("", {}),
        "GET /v1/proposals/{proposal}": (payment, {}),
        "POST /v1/proposals/{proposal}/approve": (payment, {"digest": "0" * 32}),
        "POST /v1/proposals/{proposal}/reject": (payment, {"digest": "0" * 32}),
        "GET /v1/days": ("", {}),
        "POST /v1/days/{day}/close": ("2026-01-01", {}),
        "GET /v1/days/{day}/report": ("2026-01-01", {}),
        "POST /v1/payments": (
            "",
            {"id": new, "sources": [card, account], "credit": own_sides["credit"], "amount": "1", "ledger": "EUR"},
        ),
        "POST /v1/allocations": (
            "",
            {
                "id": new,
                "debit": card,
                "destinations": [{"credit": own_sides["credit"], "cap": "0.50"}, {"credit": account}],
                "amount": "1",
                "ledger": "EUR",
            },
        ),
        "POST /v1/payments/{payment}/commit": (hold, {"id": new}),
        "POST /v1/payments/{payment}/release": (hold, {"id": new}),
        "POST /v1/payments/{payment}/adjust": (hold, with_amount[0]),
        "POST /v1/payments/{payment}/refunds": (payment, with_amount[0]),
        "POST /v1/transfers": ("", leg, leg | {"balances": True}),
        "POST /v1/transfers/{transfer}/reversals": (payment, *with_amount),
        "POST /v1/transfers/{transfer}/refunds": (payment, with_amount[0]),
        "POST /v1/transfers/{transfer}/annotations": (payment, {"id": new, "set": {"dispute": "open"}}),
        "POST /v1/transfers/{transfer}/redaction": (payment, {"id": new}),
        "POST /v1/holds": ("", leg),
        "POST /v1/holds/{hold}/commit": (hold, *with_amount),
        "POST /v1/holds/{hold}/release": (hold, *dependents),
        "POST /v1/holds/{hold}/adjust": (hold, *with_amount),
        "POST /v1/chains": ("", {"transfers": [leg | own_sides | {"id": "name:first"}, leg]}),
        "POST /v1/batches": ("", {"transfers": [leg]}),
        "POST /v1/splits": (
            "",
            {"id": new, "debit": account, "amount": "1", "ledger": "EUR", "parts": [{"credit": card, "share": "1"}]},
        ),
        "GET /v1/transfers": ("", {"account": account}, {"reference": target.text}, {"owner": owner}),
        "GET /v1/transfers/{transfer}": (payment, {}),
        "GET /v1/transfers/{transfer}/history": (payment, {}),
        "GET /v1/transfers/{transfer}/chain": (payment, {}),
        "GET /v1/holds": ("", {"account": account}),
        "GET /v1/holds/{hold}": (hold, {}),
        "GET /v1/events": ("", {"owner": owner}, {"account": account, "from": "2020-01-01T00:00:00Z"}),
        "GET /v1/payments/{payment}": (payment, {}),
        "GET /v1/payments": ("", {"account": account}, {"reference": target.text}),
        "GET /v1/accounts/{account}/statement/lines": (account, {}),
    }
    dry_runs = [f"POST {operation.path}" for operation in OPERATIONS if "/dry-runs/" in operation.path]
    requests |= {route: requests[route.replace("/dry-runs", "")] for route in dry_runs}
    return requests | {"POST /v1/dry-runs/holds/{hold}/adjust": (hold, with_amount[0])}


@asynccontextmanager
async def gateway(cluster):
    ca, address = shown_by(cluster.config, client_name("cards")).ca, cluster.config.routers[0].tokens
    sessions = SessionPool(
        lambda signed, _: AsyncClient(address, credentials=token_credentials(signed, ca)),
        needs_tokens=True,
        sessions_max=2,
    )
    application = Gateway(sessions, Readiness([address], lambda: None), ())
    headers = {"Authorization": f"Bearer {token(sub=CARDS)}"}
    try:
        async with httpx.AsyncClient(
            transport=httpx.ASGITransport(application), base_url="http://gateway.example", headers=headers
        ) as http:
            yield http
    finally:
        await sessions.close()


async def test_every_http_route_gives_the_same_response_for_another_owners_data_as_for_unused_ids(cluster):
    assert set(list_http_requests(FOREIGN)) == {f"{operation.method} {operation.path}" for operation in OPERATIONS}
    responses, served = {FOREIGN: [], MISSING: []}, set()
    async with requiring_no_change(cluster), gateway(cluster) as http:
        for target, texts in responses.items():
            for route, (parameter, *inputs) in list_http_requests(target).items():
                method, path = re.sub(r"\{\w+\}", parameter, route).split()
                for fields in inputs:
                    response = await http.request(method, path, **{"params" if method == "GET" else "json": fields})
                    assert response.status_code in (200, 403) and not LEAKS.search(response.text), (
                        route,
                        response.text,
                    )
                    texts.append((route, response.status_code, re.sub(r'"at":"[^"]*"', "", response.text)))
                    served |= {route} if response.is_success else set()
    assert responses[FOREIGN] == responses[MISSING]
    lists = ("accounts", "transfers", "payments", "ledgers", "totals", "days", "books")
    assert served - {"POST /v1/batches"} == {f"GET /v1/{name}" for name in lists}


async def test_a_limited_caller_opens_an_account_pays_a_fee_and_refunds_a_payment_over_http(cluster):
    card, fees = str(UUID(bytes=CARD)), str(UUID(bytes=FEES))
    async with gateway(cluster) as http:
        payment = {"debit": card, "credit": "name:web", "amount": "2", "ledger": "EUR"}
        for path, body in (
            ("accounts", {"id": "name:web", "ledger": "EUR", "owner": "cards"}),
            ("transfers", payment | {"id": "name:web-1", "balances": True}),
            ("transfers", payment | {"id": "name:web-2", "credit": fees}),
            ("transfers/name:web-1/reversals", {"id": "name:web-3", "amount": "0.50"}),
            ("transfers/name:web-1/refunds", {"id": "name:web-4", "amount": "0.50", "refunded_before": "0.50"}),
        ):
            assert (response := await http.post(f"/v1/{path}", json=body)).status_code == 201, response.text
        (account,) = (await http.get("/v1/accounts", params={"name": "web", "owner": "cards"})).json()["data"]
        assert (account["owner"], account["balance"]) == ("cards", "1.00")
        assert (await http.get("/v1/accounts/name:web/history")).json()["data"][0]["changes"]["owner"] == "cards"


async def test_no_console_page_shows_another_owners_data(cluster, monkeypatch):
    routes, build = [], Console.application
    monkeypatch.setattr(Console, "application", lambda self: routes.extend((app := build(self)).routes) or app)
    folder = shown_by(cluster.config, client_name("cards")).ca.parent.parent
    async with requiring_no_change(cluster), console(folder) as served:
        operator, browser = (
            served.shown(shown_by(cluster.config, client_name(name)).context) for name in ("operator", "cards")
        )
        await operator.until(f"/account/{UUID(bytes=FOREIGN.account)}", SECRET)
        # The stream at /events repeats the sections of /now.
        paths = [route.path for route in routes if route.path not in ("/static", "/events")]
        assert len(paths) > 15
        for path in paths:
            statuses = []
            for target in (FOREIGN, MISSING):
                ids = [str(UUID(bytes=id)) for id in (target.account, target.payment)]
                texts = [*ids, target.text, f"wallet:{target.text}", f"tag={target.text}"]
                urls = [path.replace("{id}", id) for id in ids] if "{id}" in path else [path, f"{path}?by=account"]
                urls += [f"{path}?q={text}" for text in texts] if path == "/find" else []
                urls += [f"{path}?{query}" for query in ("flag=force", f"account={ids[0]}")] * (path == "/transfers")
                pages = [await browser.get(url) for url in urls]
                for url, page in zip(urls, pages, strict=True):
                    typed = url.rpartition("q=")[2] if "q=" in url else next((id for id in ids if id in url), "\0")
                    assert page.status < 500 and not LEAKS.search(page.text.replace(typed, "")), (url, page.text)
                statuses.append([page.status for page in pages])
            assert statuses[0] == statuses[1], path
        card, incoming = UUID(bytes=CARD), UUID(bytes=INCOMING)
        own_paths = (
            f"/account/{card}",
            f"/account/{card}/history",
            f"/transfer/{incoming}",
            f"/transfer/{UUID(bytes=OWN_PAYMENT)}",
        )
        for path in (*own_paths, "/find?q=wallet:*", "/account-list?status=active", "/trial-balance?by=account"):
            page = await browser.get(path)
            assert page.status == 200 and "wallet:card" in page.text and not LEAKS.search(page.text), (path, page.text)
