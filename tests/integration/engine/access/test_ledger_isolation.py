"""Tests that the data of a ledger never appears in, or changes, the responses to a caller who may not read it.

Two secure clusters get the same random history in the visible ledgers. One also gets a history in a hidden ledger, with
similar names and the same references, codes and metadata. Every read must then give the same pages on both clusters,
apart from `SHARED_FIELDS`. Every id and text of the hidden ledger contains `SECRET`, which no response or token may
contain.
"""

import asyncio
import base64
import random
import re
from itertools import product
from pathlib import Path

import grpc
import msgspec
import pytest
from google.protobuf.json_format import MessageToDict

from engine.core.formats.record_objects import unpack
from engine.core.roles import PER_LEDGER_ROLES
from engine.core.settings import Ledger
from engine.rpc.tls.certificates import client_name, router_name, spiffe_uri
from operations.local_cluster.certificates import build_client_specs, issue_certificates
from postingengine.common.spelling import format_id
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1 import posting_service_pb2 as posting
from postingengine.v1.account_pb2 import AccountUpdate
from postingengine.v1.day_report_pb2 import ReportDayRequest
from postingengine.v1.entry_sums_pb2 import SumEntriesRequest
from postingengine.v1.event_pb2 import KeepPlaceRequest, SubscribeRequest
from postingengine.v1.finding_pb2 import ListAccountsRequest, ListTransfersRequest
from postingengine.v1.history_pb2 import GetTransferHistoryRequest, ListAccountChangesRequest
from postingengine.v1.payment_pb2 import GetPaymentRequest
from postingengine.v1.totals_pb2 import GetTotalsRequest
from postingengine.v1.types_pb2 import Uint128
from tests.support.clusters.running_cluster import CALL_S, running, two_groups
from tests.support.clusters.running_node import Node, channel_to, transfer
from tests.support.security.secure_cluster import DAYS, secured, shown_by

EUR, HIDDEN, GBP = 1, 2, 3
LEDGERS_BY_CALLER = {"shop": [EUR], "branch": [EUR, GBP]}
SECRET = "SECRET"
ACCOUNTS, TRANSFERS = 5, 12
"""The numbers of accounts and transfers per ledger."""
WRITES = {
    *("CreateAccounts", "UpdateAccounts", "PostTransfers", "StreamTransfers", "SplitAccount", "MergeAccount"),
    *("TransferLeadership", "ChangeReplicas", "AddLedger", "RenameLedger", "ChangeRoles", "CloseDay"),
    *("ChangeCalendar", "MarkTime", "NoteBackup", "RouteChains", "AnnotateTransfers", "AcceptTime"),
    *("SetChart", "LockPeriod", "UnlockPeriod", "PostPayments", "Propose", "DecideProposal"),
}
SHARED_FIELDS = {
    *("timestamp", "booked_at", "effective_at", "created_at", "asked_at", "time", "age_ns", "BusinessDays.next"),
    *("position", "next_position", "log_index", "read_at", "MakeIdsResponse.ids"),
    *("GroupDescription.replicas", "GroupDescription.accounts", "GroupDescription.open_reservations"),
    "router_capacities",
    "GroupDescription.lists_consumers",  # It becomes true ten seconds after an election.
}
"""Times, random values, and the counters of a group, which docs/security.md lists as visible to every caller."""


def make_id(kind, ledger, number):
    """Return an id that sorts between those of the other ledgers."""
    return f"{kind}{number:02}{ledger}{SECRET * (ledger == HIDDEN)}".encode().ljust(16, b".")


def generate_writes(rng, ledger):
    """Yield the history of one ledger as functions that take the running cluster."""
    secret, accounts = SECRET * (ledger == HIDDEN), [make_id("a", ledger, number) for number in range(ACCOUNTS)]

    def draw_fields():
        tags = "xyz" if secret else "xy"
        texts = {"reference_text": rng.choice(tags), "metadata": {"tag": rng.choice(tags), "all": "yes"}}
        return {"ledger": ledger, "code": rng.choice((1, 2)), "description": f"text {secret}.", **texts}

    for number, account in enumerate(accounts):
        fields = draw_fields() | {"name": f"{rng.choice(('cash', 'wallet'))}:{number}{ledger}{secret}"}
        yield lambda cluster, account=account, fields=fields: cluster.node.make_accounts(account, **fields)
    yield lambda cluster: cluster.split(accounts[0])
    rename = AccountUpdate(
        id=make_id("u", ledger, 0), account=accounts[1], ledger=ledger, expected_version=1, name=f"wallet:new{secret}"
    )
    yield lambda cluster: cluster.node.posting.UpdateAccounts(posting.UpdateAccountsRequest(updates=[rename]))
    originals = []
    for number in range(TRANSFERS):
        fields = draw_fields() | {"id": make_id("t", ledger, number)}
        if number % 4 < 3:
            kind = "TRANSFER_KIND_RESERVE" if number % 2 else "TRANSFER_KIND_POST"
            originals.append(payment := transfer(0, *rng.sample(accounts, 2), rng.randint(2, 99), kind=kind, **fields))
        else:
            original = rng.choice(originals)
            kind = "TRANSFER_KIND_REVERSE" if original.kind == originals[0].kind else "TRANSFER_KIND_COMMIT"
            fields |= {"followed": original.id, "kind": kind, "reference_text": ""}
            payment = transfer(0, original.debit_account, original.credit_account, **fields)
        yield lambda cluster, payment=payment: cluster.post(payment)


async def write_history(cluster, seed, ledgers):
    histories = {ledger: list(generate_writes(random.Random(seed * 10 + ledger), ledger)) for ledger in ledgers}
    turns = [EUR, HIDDEN, GBP] * len(histories[EUR])
    random.Random(seed).shuffle(turns)
    for ledger in (turn for turn in turns if turn in ledgers):
        await histories[ledger].pop(0)(cluster)
    if HIDDEN in ledgers:  # These transfers are refused, but they name visible accounts and transfers.
        await cluster.node.make_accounts(make_id("z", HIDDEN, 0), ledger=HIDDEN)
        for number in range(ACCOUNTS):
            sides = make_id("a", EUR, number), make_id("a", HIDDEN, number)
            fields = {"id": make_id("r", HIDDEN, number), "followed": make_id("t", EUR, number), "ledger": HIDDEN}
            await cluster.post(transfer(0, *sides, kind="TRANSFER_KIND_REVERSE", **fields))
    async with asyncio.timeout(CALL_S):
        while any(group.open_chains for group in (await cluster.node.admin.Audit(admin.AuditRequest())).groups):
            await asyncio.sleep(0.05)


def generate_reads_by_id(ledger, numbers):
    for number in numbers:
        account, transfer_id = make_id("a", ledger, number), make_id("t", ledger, number)
        yield posting.GetAccountsRequest(ids=[account], with_buckets=True)
        yield posting.ListEntriesRequest(account=account, page_size=2)
        yield posting.ListEntriesRequest(account=account, newest_first=True)
        yield ListAccountChangesRequest(account=account, page_size=1)
        yield posting.GetBalanceAtRequest(account=account, time=1 << 62)
        yield posting.GetTransfersRequest(ids=[transfer_id])
        yield posting.GetTransferBalancesRequest(ids=[transfer_id])
        yield posting.GetChainRequest(id=transfer_id)
        yield GetTransferHistoryRequest(id=transfer_id)
        yield GetPaymentRequest(id=format_id(transfer_id))


def generate_reads(rng, visible_ledgers):
    yield from generate_reads_by_id(EUR, (*range(ACCOUNTS), 99))
    filters = [{"codes": [1]}, {"metadata": {"all": "yes"}}, {"metadata": {"all": "yes", "tag": "y"}}]
    filters += [{"metadata": {"tag": "z"}}, {"reference_text": "x"}, {"reference_text": "z"}]
    names = [{"name": name} for name in ("", "*", "wallet:*", "*new*", f"wallet:new{SECRET}")]
    accounts = [{"account": make_id("a", ledger, number)} for ledger in (EUR, HIDDEN) for number in (0, 1)]
    scopes = [{}, {"ledger": EUR}, {"visible_ledgers": [HIDDEN]}]
    for fields in filters + names:
        yield ListAccountsRequest(page_size=rng.randint(1, 2), **fields, **rng.choice(scopes))
        yield ListAccountsRequest(ledger=HIDDEN, **fields)
    for fields in [*filters, *accounts, *(account | {"open_holds": True} for account in accounts), {"from_time": 1}]:
        options = {"newest_first": rng.random() < 0.5, "amount_min": Uint128(low=rng.choice((0, 0, 50)))}
        yield ListTransfersRequest(page_size=3, with_refusals=True, **options, **fields, **rng.choice(scopes))
        yield ListTransfersRequest(ledger=HIDDEN, **fields)
    for fields, ledger in product(names, (0, HIDDEN)):
        yield GetTotalsRequest(ledger=ledger, with_accounts=True, accounts_max=2 * ACCOUNTS, **fields)
        yield GetTotalsRequest(ledger=ledger, by_code=True, by_level=True, levels_max=2, **fields)
    yield from (GetTotalsRequest(accounts_max=2 * ACCOUNTS), admin.ListProposalsRequest(with_ended=True))
    yield from (GetTotalsRequest(with_statements=True, metadata_key="order"), admin.ReadBookSettingsRequest())
    for fields in ({"statuses": ["ACCOUNT_STATUS_ACTIVE"]}, {"balance_min": {"low": 1}}):
        yield ListAccountsRequest(page_size=1, **fields)
    for fields in accounts:
        yield ListTransfersRequest(page_size=1, only_refusals=True, **fields)
    for ledgers in (visible_ledgers, [], [EUR, HIDDEN]):
        yield SubscribeRequest(ledgers=ledgers, from_time=0, with_refusals=True)
        yield KeepPlaceRequest(subscription="books", instance=bytes(16), action=1, ledgers=ledgers)
    for ledger in (0, EUR, HIDDEN):
        yield SumEntriesRequest(date="2026-12-17", first_date="2026-12-17", ledger=ledger, code=1)
    yield posting.MakeIdsRequest(near=make_id("a", HIDDEN, 0), count=1)
    yield from (admin.ListOpenRequest(page_size=1), admin.AuditRequest(), admin.DescribeClusterRequest())
    yield from (posting.ListLedgersRequest(), admin.ReadDaysRequest(), ReportDayRequest(date="2026-12-17"))
    yield from (admin.ReportHeatRequest(), admin.ReadSettingsRequest(), admin.ReadJournalRequest())


def get_rpc_name(request):
    return type(request).__name__.removesuffix("Request")


def unwrap_token(value):
    """Return the values in a page token, including those of the groups' tokens inside it."""
    if isinstance(value, list):
        return [unwrap_token(item) for item in value]
    if isinstance(value, str) and len(token := value.rpartition("/")[2]) > 8:
        return unwrap_token(msgspec.msgpack.decode(base64.urlsafe_b64decode(token)[8:]))
    return value


def clear_shared_fields(message):
    for field, value in message.ListFields():
        if SHARED_FIELDS & {field.name, f"{message.DESCRIPTOR.name}.{field.name}"}:
            message.ClearField(field.name)
        elif field.message_type and not field.message_type.GetOptions().map_entry:
            for item in value if field.is_repeated else [value]:
                clear_shared_fields(item)


async def read_events(stream, end_positions):
    """Return each group's events up to the end of its journal."""
    events, positions = {}, {}
    async for response in stream:
        assert SECRET.encode() not in response.SerializeToString()
        texts = {text.event: (text.description, dict(text.metadata)) for text in response.texts}
        for index, event in enumerate(unpack(response.packed)):
            fields = event.id, event.debit, event.credit, event.amount, event.kind, event.outcome, texts.get(index)
            events.setdefault(response.group, []).append(fields)
        positions |= {cursor.group: cursor.position for cursor in response.next}
        if all(position >= end_positions[group] for group, position in positions.items()):
            break
    stream.cancel()
    return events


async def read_pages(server, request, end_positions):
    """Return the comparable contents of all pages of a read, or its status code and message."""
    rpc, pages = get_rpc_name(request), []
    call = getattr(server.posting, rpc, None) or getattr(server.admin, rpc)
    try:
        if rpc == "Subscribe":
            return await read_events(call(request, timeout=CALL_S), end_positions)
        while True:
            page = await call(request, timeout=CALL_S)
            token = getattr(page, "next_page_token", "")
            assert SECRET not in f"{page} {unwrap_token(token)}", request
            clear_shared_fields(page)
            pages.append(MessageToDict(page) | {"nextPageToken": bool(token)})
            if not token:
                return pages
            request.page_token = token
    except grpc.aio.AioRpcError as error:
        return error.code(), re.sub(r":\d+", ":PORT", error.details())  # Some messages name the routers.


async def record_responses(folder, seed, ledgers):
    """Run a cluster with the histories of `ledgers`, and return the response to every read by the limited callers."""
    folder.mkdir()
    config = secured(two_groups(folder), folder)
    config = msgspec.structs.replace(config, ledgers=(*config.ledgers, Ledger(GBP, "GBP", 2)))
    issue_certificates(Path(config.security.folder), config.cluster_id, build_client_specs(["branch"]), DAYS)
    grants = [
        admin.RoleGrant(name=spiffe_uri(config.cluster_id, client_name(caller)), role=role, ledger=ledger)
        for caller, visible_ledgers in LEDGERS_BY_CALLER.items()
        for role, ledger in product(PER_LEDGER_ROLES, visible_ledgers)
    ]
    roles = admin.ChangeRolesRequest(grant=[*grants, admin.RoleGrant(name="root", role="admin")], policy="enforced")
    responses, router, replica = {}, config.routers[0].grpc, config.groups[0].replicas[0].grpc
    async with running(config, shown_by(config, router_name(0)).credentials) as cluster:
        await cluster.node.admin.ChangeRoles(roles, timeout=CALL_S)
        await write_history(cluster, seed, ledgers)
        end_positions, rng = await cluster.journal_rows(), random.Random(seed)
        for caller, address in (("shop", router), ("branch", router), ("shop", replica)):
            async with channel_to(address, shown_by(config, client_name(caller)).credentials) as channel:
                server = Node(address, channel)
                for request in generate_reads(rng, LEDGERS_BY_CALLER[caller]):
                    key = caller, address == router, get_rpc_name(request), str(request)
                    responses[key] = await read_pages(server, request, end_positions)
                if HIDDEN in ledgers and (caller, address) == ("shop", router):
                    await check_denials_are_alike(server)
    return responses


async def check_denials_are_alike(server):
    """Check that a read by id reveals only that the id is taken, and not even by which ledger."""
    requests = [request for ledger in (HIDDEN, GBP) for request in generate_reads_by_id(ledger, (0, 1))]
    ((code, _),) = {await read_pages(server, request, []) for request in requests}
    assert code == grpc.StatusCode.PERMISSION_DENIED


def test_ledger_isolation_test_generates_requests_for_every_public_read_rpc():
    services = [service for file in (posting, admin) for service in file.DESCRIPTOR.services_by_name.values()]
    public_rpcs = {method.name for service in services for method in service.methods}
    assert set(map(get_rpc_name, generate_reads(random.Random(0), [EUR]))) == public_rpcs - WRITES


@pytest.mark.long
@pytest.mark.asyncio
@pytest.mark.parametrize(("seed", "has_tiny_work_limits"), [(1, False), (2, True)])
async def test_data_in_a_ledger_the_caller_may_not_read_never_changes_its_responses(
    tmp_path, monkeypatch, seed, has_tiny_work_limits
):
    if has_tiny_work_limits:  # Pages then end early, as they do in a large ledger.
        monkeypatch.setattr("engine.storage.accounts.account_metadata.NAME_KEYS_PER_PAGE_MAX", 2)
        monkeypatch.setattr("engine.storage.accounts.account_texts.INDEX_SEEKS_PER_PAGE_MAX", 4)
        monkeypatch.setattr("engine.storage.views.queries.transfer_search.EXAMINED_ROWS_MAX", 2)
    expected = await record_responses(tmp_path / "without", seed, (EUR, GBP))
    actual = await record_responses(tmp_path / "with", seed, (EUR, HIDDEN, GBP))
    assert {key: (expected[key], actual[key]) for key in expected if actual[key] != expected[key]} == {}
    served = {rpc for (_, _, rpc, _), response in actual.items() if not isinstance(response, tuple)}
    # These reads need the role in all ledgers, except for SumEntries, which needs a closed day.
    unserved = {"ReportDay", "ReportHeat", "ReadSettings", "ReadJournal", "SumEntries"}
    assert {rpc for _, _, rpc, _ in actual} - served == unserved
