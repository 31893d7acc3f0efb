"""A marker in every kind of text disappears from every read after a redaction, on real processes with two groups.

The same reads run before the redaction, where those that have texts must show the marker. A search counts as showing
the marker if it finds anything.
"""

import asyncio
import json
import re
import time
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from itertools import islice
from pathlib import Path
from typing import Any, Final, NamedTuple
from unittest.mock import patch
from uuid import UUID

import grpc
import httpx
import pytest

from apps.console.application import Console
from apps.gateway.application import OPERATIONS
from apps.relay.command import relay as relay_commands
from engine.process.new_groups import RELOAD_SIGNAL
from postingengine import Account, AnnotationChange, Client, Event, EventKind, Flag, Kind, Transfer, id_of_name
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1 import posting_service_pb2 as posting
from tests.support.apps.console_server import console
from tests.support.apps.gateway_process import gateway
from tests.support.apps.relay_targets import RelayTargets, relay_targets
from tests.support.clusters.gateway_cluster import read_events
from tests.support.processes.backed_up_cluster import back_up, restored
from tests.support.processes.cluster import START_S_MAX, Cluster, run

MARKER: Final = "qzmarker"
TEXTS: Final[dict[str, Any]] = {"description": f"for {MARKER}", "metadata": {"tag": MARKER, MARKER: "key"}}
BANK, SHOP, PAYEE = id_of_name("bank"), id_of_name("shop"), id_of_name("escrow")
"""The accounts that stay open. The shop is split, and the payee is not in the bank's group."""
CUSTOMERS: Final = [id_of_name(f"customer-{index}").bytes for index in range(4)]
ACCOUNTS: Final = [BANK.bytes, SHOP.bytes, *CUSTOMERS, PAYEE.bytes]
CLOSED_DAY: Final = str(datetime.now(UTC).date() - timedelta(days=1))

METHODS: Final = {
    method.name: method
    for file in (posting, admin)
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
WRITE_RPCS: Final = {
    *("CreateAccounts", "UpdateAccounts", "PostTransfers", "StreamTransfers", "AnnotateTransfers", "KeepPlace"),
    *("SplitAccount", "MergeAccount", "RouteChains", "TransferLeadership", "AcceptTime", "ChangeReplicas", "AddLedger"),
    *("RenameLedger", "ChangeRoles", "CloseDay", "ChangeCalendar", "MarkTime", "NoteBackup"),
    *("SetChart", "LockPeriod", "UnlockPeriod", "PostPayments", "Propose", "DecideProposal"),
}
BACKUP_RPC: Final = "ReadJournal"
"""The one read that a redaction does not affect, because backups copy the journal with it."""
RPCS_WITH_TEXTS: Final = {
    *("GetAccounts", "GetTransfers", "GetTransferHistory", "GetChain", "ListEntries", "ListTransfers", "ListAccounts"),
    *("ListAccountChanges", "GetTotals", "ListOpen", "Subscribe", "GetPayment"),
}
ONE_PROPOSAL: Final = "/v1/proposals/{proposal}"
"""This route needs a secure cluster. A proposal has no texts after its command has run."""
RELAYS: Final = {"postgres", "parquet", "webhook", "kafka", "nats"}
STREAMED_KINDS: Final = [kind for kind in EventKind if kind is not EventKind.SETTINGS]


def build_transfers(index: int) -> list[Transfer]:
    """Return a transfer of each kind for one customer, whose balance is zero after the last hold has expired."""
    customer = CUSTOMERS[index]

    def build(name: str, debit: Any, credit: Any, amount: int, kind: Kind = Kind.POST, **fields: Any) -> Transfer:
        fields |= {"followed": id_of_name(f"{fields['followed']}-{index}")} if "followed" in fields else {}
        return Transfer(debit, credit, amount, 1, kind, id=id_of_name(f"{name}-{index}"), **TEXTS, **fields)

    return [
        build("top-up", BANK, customer, 100, reference=f"order-{index}"),
        build("hold", customer, SHOP, 30, Kind.RESERVE),
        build("adjust", customer, SHOP, 40, Kind.ADJUST, followed="hold"),
        build("commit", customer, SHOP, 20, Kind.COMMIT, followed="hold", flags=Flag.KEEP_REST),
        build("release", customer, SHOP, 0, Kind.RELEASE, followed="hold"),
        build("reversal", BANK, customer, 50, Kind.REVERSE, followed="top-up"),
        build("leg", customer, SHOP, 10, flags=Flag.LINKED),
        build("last-leg", customer, BANK, 20),
        build("refused", customer, BANK, 51, Kind.REVERSE, followed="last-leg"),
        build("open", BANK, (SHOP, PAYEE)[index % 2], 5, Kind.RESERVE),
        build("expired", BANK, customer, 5, Kind.RESERVE, expires_after_s=1),
    ]


TRANSFERS: Final = [transfer for index in range(len(CUSTOMERS)) for transfer in build_transfers(index)]
TRANSFER_IDS: Final = [transfer.id.bytes for transfer in TRANSFERS]
SAMPLE_IDS: Final = TRANSFER_IDS[::4]
"""One transfer of each kind, of different customers, for the slower reads."""
PAYMENT_NAMES: Final = [f"name:{name}" for name in ("top-up-0", "top-up-1", "hold-2", "leg-3", "open-1", "expired-0")]


class Read(NamedTuple):
    """One request to an RPC, route, page or command."""

    name: str
    fields: dict[str, Any]
    is_search: bool = False
    """Whether the request searches for the marker."""


def list_rpc_reads() -> Iterator[Read]:
    yield Read("GetAccounts", {"ids": ACCOUNTS, "with_buckets": True})
    yield Read("GetTransfers", {"ids": TRANSFER_IDS})
    yield Read("GetTransferBalances", {"ids": TRANSFER_IDS})
    for id in TRANSFER_IDS:
        yield Read("GetTransferHistory", {"id": id, "with_repeats": True})
        yield Read("GetChain", {"id": id})
    for name in PAYMENT_NAMES:
        yield Read("GetPayment", {"id": name})
    for account in ACCOUNTS:
        yield Read("GetTransfers", {"ids": TRANSFER_IDS, "account": account})
        yield Read("ListAccountChanges", {"account": account})
        yield Read("GetBalanceAt", {"account": account, "basis": 1, "time": 1 << 60})
        for basis, is_packed in ((1, False), (1, True), (2, False)):
            yield Read("ListEntries", {"account": account, "basis": basis, "packed": is_packed})
        yield Read("ListTransfers", {"account": account, "with_refusals": True})
        yield Read("ListTransfers", {"account": account, "open_holds": True})
    for fields in ({"from_time": 1}, {"reference_text": "order-1"}, {"flags": [int(Flag.KEEP_REST)]}):
        yield Read("ListTransfers", {"with_refusals": True, **fields})
    for scope in ({}, {"account": BANK.bytes}, {"account": SHOP.bytes}):
        for search in ({"metadata": {"tag": MARKER}}, {"metadata": {MARKER: "key"}}, {"annotations": {"note": MARKER}}):
            yield Read("ListTransfers", {"with_refusals": True, **scope, **search}, is_search=True)
    yield Read("ListAccounts", {"with_kept": True})
    for search in ({"name": f"{MARKER}*"}, {"name": f"*{MARKER}"}, {"metadata": {"tag": MARKER}}):
        yield Read("ListAccounts", search, is_search=True)
    yield Read("GetTotals", {"with_accounts": True})
    yield Read("GetTotals", {"by_level": True})
    yield Read("GetTotals", {"metadata_key": "tag"})
    yield Read("GetTotals", {"name": f"{MARKER}*", "with_accounts": True}, is_search=True)
    yield Read("MakeIds", {"near": CUSTOMERS[0], "count": 1})
    yield Read("ReportDay", {"date": CLOSED_DAY})
    yield Read("SumEntries", {"date": CLOSED_DAY, "ledger": 1})
    for name in (
        "ListLedgers",
        "DescribeCluster",
        "ListOpen",
        "Audit",
        "ReportHeat",
        "ReadSettings",
        "ReadDays",
        "ReadBookSettings",
        "ListProposals",
    ):
        yield Read(name, {})


def list_http_reads() -> Iterator[Read]:
    for account in ACCOUNTS:
        for path in ("", "/statement", "/statement/lines", "/history"):
            yield Read(f"/v1/accounts/{{account}}{path}", {"account": UUID(bytes=account)})
        yield Read("/v1/holds", {"account": UUID(bytes=account)})
        yield Read("/v1/payments", {"account": UUID(bytes=account)})
        yield Read("/v1/transfers", {"account": UUID(bytes=account), "refusals": True})
    yield Read("/v1/accounts/{account}/balance", {"account": UUID(bytes=CUSTOMERS[0]), "at": "2020-01-01T00:00:00Z"})
    for id in SAMPLE_IDS:
        for path in ("", "/history", "/chain"):
            yield Read(f"/v1/transfers/{{transfer}}{path}", {"transfer": UUID(bytes=id)})
    for name in ("hold-0", "open-1", "expired-2"):
        yield Read("/v1/holds/{hold}", {"hold": f"name:{name}"})
    for name in PAYMENT_NAMES:
        yield Read("/v1/payments/{payment}", {"payment": name})
    for path in ("accounts", "ledgers", "totals", "days", "books", "proposals"):
        yield Read(f"/v1/{path}", {})
    yield Read("/v1/totals", {"metadata_key": "tag"})
    yield Read("/v1/days/{day}/report", {"day": CLOSED_DAY})
    for path, search in (
        ("accounts", {"name": f"{MARKER}*"}),
        ("accounts", {"metadata": f"tag={MARKER}"}),
        ("transfers", {"metadata": f"tag={MARKER}", "refusals": True}),
        ("transfers", {"annotation": f"note={MARKER}", "refusals": True}),
    ):
        yield Read(f"/v1/{path}", search, is_search=True)


def list_console_reads() -> Iterator[Read]:
    for path in ("", "now", "load", "open", "proposals", "subscriptions", "books", "account-list"):
        yield Read(f"/{path}", {})
    for page in ("/trial-balance", "/financial-statements", "/accounts"):
        for path in (page, f"{page}.csv"):
            yield Read(path, {"by": "account"} if "trial" in path else {})
    for account in ACCOUNTS[:4]:
        for path in ("", "/history", "/statement.csv"):
            yield Read(f"/account/{{id}}{path}", {"id": UUID(bytes=account)})
        yield Read("/transfers", {"account": UUID(bytes=account)})
    for id in SAMPLE_IDS:
        yield Read("/transfer/{id}", {"id": UUID(bytes=id)})
    yield Read("/find", {"q": "order-1"})
    for text in (f"{MARKER}*", f"tag={MARKER}", f"note={MARKER}"):
        yield Read("/find", {"q": text}, is_search=True)


def build_url(read: Read) -> str:
    query = {name: value for name, value in read.fields.items() if f"{{{name}}}" not in read.name}
    return str(httpx.URL(read.name.format(**read.fields), params=query))


def read_pages(channel: grpc.Channel, read: Read) -> Iterator[Any]:
    method = METHODS[read.name]
    request = method.input_type._concrete_class(**read.fields)
    send = channel.unary_unary(f"/{method.containing_service.full_name}/{read.name}")
    while True:
        page = method.output_type._concrete_class.FromString(send(request.SerializeToString(), timeout=START_S_MAX))
        yield page
        if not getattr(page, "next_page_token", ""):
            return
        request.page_token = page.next_page_token


def read_batches(client: Client, **filters: Any) -> Iterator[Any]:
    """Yield the event batches from the first event to the current end."""
    with closing(client.event_batches()) as batches:
        end = next(batches).places
    assert not any(place.was_away for place in end.values())
    with closing(client.event_batches(0, **filters)) as batches:
        for batch in batches:
            yield batch
            if all(batch.places[group].position >= place.position for group, place in end.items()):
                return


def list_events(client: Client, **filters: Any) -> list[Event]:
    return [event for batch in read_batches(client, **filters) for event in batch]


def read_rpcs(cluster: Cluster, client: Client) -> Iterator[tuple[Read, bool]]:
    with grpc.insecure_channel(cluster.router) as channel:
        for read in list_rpc_reads():
            pages = read_pages(channel, read)
            if read.is_search:
                yield read, any(page.transfers if read.name == "ListTransfers" else page.accounts for page in pages)
            else:
                yield read, any(MARKER.encode() in page.SerializeToString() for page in pages)
    for filters in ({"kinds": STREAMED_KINDS, "refusals": True}, {"entries": True}, {"kinds": [EventKind.EXPIRE]}):
        data = b"".join(batch._answer.SerializeToString() for batch in read_batches(client, **filters))
        yield Read("Subscribe", filters), MARKER.encode() in data


def read_http(cluster: Cluster, client: Client) -> Iterator[tuple[Read, bool]]:
    with gateway(cluster) as http:
        for read in list_http_reads():
            response = http.get(build_url(read))
            assert response.status_code == 200, (read, response.text)
            yield read, bool(response.json()["data"]) if read.is_search else MARKER in response.text
        kinds = [kind.name.lower() for kind in STREAMED_KINDS]
        for query, filters in (
            ({"kind": kinds, "refusals": True}, {"kinds": STREAMED_KINDS, "refusals": True}),
            ({"entries": True}, {"entries": True}),
        ):
            with http.stream("GET", "/v1/events", params={"from": "2020-01-01T00:00:00Z", **query}) as response:
                events = list(islice(read_events(response), len(list_events(client, **filters))))
            yield Read("/v1/events", query), MARKER in json.dumps(events)


async def read_console(cluster: Cluster) -> list[tuple[Read, bool]]:
    routes, build, results = list[Any](), Console.application, list[tuple[Read, bool]]()
    with patch.object(Console, "application", lambda self: routes.extend((app := build(self)).routes) or app):
        async with console(cluster.folder) as browser:
            # The stream at /events repeats the sections of /now.
            assert {route.path for route in routes} == {"/static", "/events", *(r.name for r in list_console_reads())}
            await browser.until("/open", str(id_of_name("open-1")))
            for read in list_console_reads():
                page = await browser.get(build_url(read))
                assert page.status in ((200, 404) if read.is_search else (200,)), (read, page.text)
                links = re.search(r'href="[./]*(account|transfer)/', page.text)
                results.append((read, bool(links) if read.is_search else MARKER in page.text))
    return results


def read_commands(cluster: Cluster) -> Iterator[tuple[Read, bool]]:
    kinds = [f"--kind={kind.name.lower().replace('_', '-')}" for kind in STREAMED_KINDS]
    for arguments in (
        ["events", "--refusals", *kinds],
        ["events", "--refusals", "--json", *kinds],
        ["statement", "name:shop", "--json"],
    ):
        result = run(*arguments, "--server", cluster.router, "--deadline", "60")
        assert result.returncode == 0, result.stderr
        yield Read(arguments[0], {"arguments": arguments}), MARKER in result.stdout


def read_everything(cluster: Cluster, targets: RelayTargets) -> list[tuple[Read, bool]]:
    """Return each read, and whether it shows or finds the marker."""
    with Client(cluster.router, timeout_s=START_S_MAX) as client:
        results = [*read_rpcs(cluster, client), *read_http(cluster, client), *read_commands(cluster)]
    results += asyncio.run(read_console(cluster))
    for name, records in targets.relay_anew(cluster.router, "--refusals").items():
        assert "order-1" in str(records), name
        results.append((Read(name, {}), MARKER in str(records)))
    return results


def list_leaks(cluster: Cluster, targets: RelayTargets) -> list[Read]:
    return [read for read, has_marker in read_everything(cluster, targets) if has_marker]


def write_history(cluster: Cluster, client: Client) -> None:
    blocks = {"debit_block": MARKER, "credit_block": MARKER}
    client.create_accounts([Account(BANK, 1), Account(SHOP, 1), Account(PAYEE, 1)]).results()
    client.create_accounts([Account(id, 1, name=f"{MARKER}:first", **TEXTS, **blocks) for id in CUSTOMERS]).results()
    for id in CUSTOMERS:
        changes = {"name": f"{MARKER}:{MARKER}", "description": MARKER, "metadata": {"tag": MARKER}}
        assert client.update_account(client.account(id).changed(**changes, debit_block="", credit_block="")).posted
    run("split", "name:shop", "--server", cluster.router).check_returncode()
    client.close_day(CLOSED_DAY)
    outcomes = []
    for index in range(len(CUSTOMERS)):
        transfers = build_transfers(index)
        for request in (*([one] for one in transfers[:6]), transfers[6:8], *([one] for one in transfers[8:])):
            outcomes += [result.posted for result in client.post_batch(request).results()]
    assert outcomes == [not transfer.id.name.startswith("refused") for transfer in TRANSFERS]
    for pairs, removed_keys in (({MARKER: "key", "note": MARKER}, []), ({}, [MARKER])):
        changes = [AnnotationChange(id, pairs, removed_keys) for id in TRANSFER_IDS]
        assert all(result.applied for result in client.annotate_transfers(changes))
    with closing(client.events(0, kinds=[EventKind.EXPIRE])) as expiries:
        assert len(list(islice(expiries, len(CUSTOMERS)))) == len(CUSTOMERS)
    top_ups = [event for event in list_events(client, entries=True) if event.reference.text and event.amount == 100]
    groups = [{event.group for event in top_ups if event.credit == id} for id in CUSTOMERS]
    assert set(map(len, groups)) == {1, 2}, "the history needs local and cross-group transfers"


def redact_accounts(client: Client) -> None:
    for id in CUSTOMERS:
        assert client.update_account(client.account(id).changed(debit_block=f"{MARKER} again")).posted
        assert client.update_account(client.account(id).changed(closed=True, redact=True)).posted


def add_group(cluster: Cluster) -> None:
    run("groups", "add", "--folder", str(cluster.folder)).check_returncode()
    cluster.read()
    for process in cluster.running.values():
        process.send_signal(RELOAD_SIGNAL)
    cluster.start(*cluster.replicas_of(2))
    deadline_s, slots = time.monotonic() + START_S_MAX, []
    while len(slots) < 3 or not all(slots):
        assert time.monotonic() < deadline_s, cluster.outputs()
        time.sleep(0.2)
        listed = run("groups", "list", "--server", cluster.router, "--json")
        slots = [] if listed.returncode else [group["slots"] for group in json.loads(listed.stdout)]


def test_the_marker_test_covers_every_read_rpc_route_and_relay() -> None:
    assert {read.name for read in list_rpc_reads()} | {"Subscribe", BACKUP_RPC} == METHODS.keys() - WRITE_RPCS
    routes = {operation.path for operation in OPERATIONS if operation.method == "GET"}
    assert {read.name for read in list_http_reads()} | {"/v1/events", ONE_PROPOSAL} == routes
    assert relay_commands.commands.keys() - {"compare", "dead", "retry", "proposals"} == RELAYS  # These send no texts.


@pytest.mark.long
def test_no_read_shows_a_redacted_text_after_a_restart_a_new_group_or_a_restore(tmp_path: Path) -> None:
    with (
        relay_targets(tmp_path / "targets") as targets,
        closing(Cluster(tmp_path / "cluster", replicas=1, groups=2)) as cluster,
        Client(cluster.router, timeout_s=START_S_MAX) as client,
    ):
        cluster.start(*cluster.nodes, *cluster.routers)
        write_history(cluster, client)
        results = read_everything(cluster, targets)
        assert [read for read, has_marker in results if read.is_search and not has_marker] == []
        expected = {*RPCS_WITH_TEXTS, *RELAYS, "events", "statement", "/v1/events", "/v1/holds", "/transfer/{id}"}
        expected.add("/v1/totals")
        assert expected - {read.name for read, has_marker in results if has_marker} == set()

        redact_accounts(client)
        redactions = [AnnotationChange(id, redact=True) for id in TRANSFER_IDS]
        assert all(result.applied for result in client.annotate_transfers(redactions))
        assert list_leaks(cluster, targets) == []
        # This mirror was filled before the redaction.
        assert MARKER not in str(targets.postgres(cluster.router, "copy0", "--refusals"))

        cluster.kill(*cluster.running)
        cluster.start(*cluster.nodes, *cluster.routers)
        cluster.until_level()
        assert list_leaks(cluster, targets) == []
        add_group(cluster)
        assert list_leaks(cluster, targets) == []
        back_up(cluster, tmp_path / "archive")
        cluster.close()
        with restored(tmp_path / "archive", tmp_path / "restored") as copy:
            copy.until_level()
            assert list_leaks(copy, targets) == []
