"""Tests that texts on transfers and accounts are returned everywhere, and that a retry must repeat the same texts."""

import asyncio
import random
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final, NamedTuple

import grpc
import numpy as np
import pytest

from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.formats.records import RECORD_DTYPE, Kind
from engine.core.outcomes import Outcome, is_conflict
from engine.rpc.faults import CallFailed, Reason, fault_from_status, unavailable
from postingengine.common.texts import reference_of
from postingengine.v1.account_pb2 import Account
from postingengine.v1.admin_service_pb2 import ListOpenRequest
from postingengine.v1.event_pb2 import SubscribeRequest
from postingengine.v1.finding_pb2 import ListAccountsRequest, ListTransfersRequest
from postingengine.v1.history_pb2 import GetTransferHistoryRequest
from postingengine.v1.posting_service_pb2 import (
    CreateAccountsRequest,
    GetAccountsRequest,
    GetTransfersRequest,
    ListEntriesRequest,
    PostTransfersRequest,
)
from postingengine.v1.transfer_pb2 import PackedText, Transfer, TransferKind
from tests.support.clusters.running_cluster import CALL_S, Running, running, two_groups
from tests.support.clusters.running_node import Node, channel_to, identity
from tests.support.deadlines import fake_timeout

SEED: Final = 7
TRANSFERS: Final = 40
KEY: Final = identity(0xC0FFEE)
REFERENCES: Final = ["", "", "invoice 17", "Rechnung Nº 4 – Zoë", "x" * 64]
DESCRIPTIONS: Final = ["", "", "rent for March", "ünï¢ode 💶 ", "y" * 256]


class Said(NamedTuple):
    """What is told of a transfer or account beside its numbers."""

    reference: bytes
    reference_text: str
    description: str


def said(message: Any) -> Said:
    return Said(message.reference, message.reference_text, message.description)


def expected(message: Any) -> Said:
    """What answers say of what was sent so: a text has 16 bytes that stand for it, too."""
    reference = reference_of(message.reference_text) if message.reference_text else message.reference
    return Said(reference, message.reference_text, message.description)


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Running]:
    async with running(two_groups(tmp_path)) as one:
        yield one


async def opened(cluster: Running) -> list[bytes]:
    """Two accounts in each group."""
    accounts = cluster.accounts(0, 2) + cluster.accounts(1, 2)
    await cluster.node.make_accounts(*accounts)
    return accounts


async def events_of(node: Node, count: int) -> dict[bytes, Said]:
    """The texts of the first `count` transfers told, by their ids."""
    call, found = node.posting.Subscribe(SubscribeRequest(from_time=0), timeout=CALL_S), dict[bytes, Said]()
    while len(found) < count:
        answer = await call.read()
        texts = {one.event: one for one in answer.texts}
        for at, row in enumerate(np.frombuffer(answer.packed, RECORD_DTYPE)):
            if row["kind"] < Kind.CREATE_ACCOUNT:
                one = texts.get(at)
                reference = row["reference"].tobytes() if any(row["reference"].tobytes()) else b""
                words = (one.reference_text, one.description) if one else ("", "")
                found[row["id"].tobytes()] = Said(reference, *words)
    call.cancel()
    return found


async def open_in(node: Node) -> dict[bytes, Said]:
    """The texts of all that is open, page by page."""
    request, found = ListOpenRequest(), dict[bytes, Said]()
    while True:
        page = await node.admin.ListOpen(request, timeout=CALL_S)
        legs = [leg for chain in page.chains for leg in chain.legs]
        found |= {one.id: said(one) for one in (*page.reservations, *legs)}
        request.page_token = page.next_page_token
        if not request.page_token:
            return found


@pytest.mark.long
async def test_texts_round_trip_in_all_reads_and_a_retry_with_other_text_conflicts(cluster: Running) -> None:
    accounts, draw = await opened(cluster), random.Random(SEED)
    sent = list[Transfer]()
    for _ in range(TRANSFERS):
        debit, credit = draw.sample(accounts, 2)
        text = draw.choice(REFERENCES)
        sent.append(
            cluster.pay(
                debit,
                credit,
                kind=draw.choice([TransferKind.TRANSFER_KIND_POST, TransferKind.TRANSFER_KIND_RESERVE]),
                reference=b"" if text or draw.random() < 0.5 else KEY,
                reference_text=text,
                description=draw.choice(DESCRIPTIONS),
            )
        )
    assert set(await cluster.post(*sent[: TRANSFERS // 2])) == {Outcome.POSTED}
    for one in sent[TRANSFERS // 2 :]:
        assert await cluster.post(one) == [Outcome.POSTED]
    by_id, posting = {one.id: expected(one) for one in sent}, cluster.node.posting

    stored = await posting.GetTransfers(GetTransfersRequest(ids=list(by_id)), timeout=CALL_S)
    assert {one.stored.transfer.id: said(one.stored.transfer) for one in stored.transfers} == by_id
    assert await events_of(cluster.node, TRANSFERS) == by_id
    for account in accounts:
        page = await posting.ListEntries(ListEntriesRequest(account=account), timeout=CALL_S)
        moved = [one for one in sent if account in (one.debit_account, one.credit_account) and one.kind == 1]
        assert {one.transfer_id: said(one) for one in page.entries} == {one.id: by_id[one.id] for one in moved}
    for name, text in ((KEY, ""), *((b"", text) for text in REFERENCES if text)):
        search = ListTransfersRequest(reference=name, reference_text=text)
        found = await posting.ListTransfers(search, timeout=CALL_S)
        alike = {one.id for one in sent if (one.reference, one.reference_text) == (name, text)}
        assert {one.transfer.id for one in found.transfers} == alike
        by_name = await posting.ListTransfers(ListTransfersRequest(reference=name or reference_of(text)))
        assert by_name.transfers == found.transfers, "whoever knows nothing of texts finds them too"
    assert await open_in(cluster.node) == {
        one.id: by_id[one.id] for one in sent if one.kind == TransferKind.TRANSFER_KIND_RESERVE
    }
    life = await posting.GetTransferHistory(GetTransferHistoryRequest(id=sent[0].id), timeout=CALL_S)
    assert said(life.transfer.transfer) == by_id[sent[0].id]
    assert {one.description for one in life.events} == {sent[0].description}

    again = await cluster.node.post(*sent, *(one.stored.transfer for one in stored.transfers))
    assert all(one.replayed for one in again), "as it was sent, and as it was told"
    for one in sent:
        other = Transfer()
        other.CopyFrom(one)
        field = draw.choice(["reference_text", "description"])
        setattr(other, field, draw.choice([text for text in ("", "another") if text != getattr(one, field)]))
        if other.reference_text and other.reference:
            other.reference = b""
        assert all(map(is_conflict, await cluster.post(other))), (said(one), said(other))


@pytest.mark.long
async def test_accounts_store_descriptions_and_are_found_by_reference_text(cluster: Running) -> None:
    here, there = cluster.accounts(0)[0], cluster.accounts(1)[0]
    made = [
        Account(id=here, ledger=1, reference_text="customer 4711", description="Zoë's savings"),
        Account(id=there, ledger=1, reference_text="customer 4711"),
    ]
    posting = cluster.node.posting
    for replayed in (False, True):
        results = (await posting.CreateAccounts(CreateAccountsRequest(accounts=made), timeout=CALL_S)).results
        assert [(one.outcome, one.replayed) for one in results] == [(Outcome.ACCOUNT_CREATED, replayed)] * 2
    read = await posting.GetAccounts(GetAccountsRequest(ids=[here, there]), timeout=CALL_S)
    assert [said(one.state.account) for one in read.accounts] == list(map(expected, made))
    found = await posting.ListAccounts(ListAccountsRequest(reference_text="customer 4711"), timeout=CALL_S)
    assert [one.state.account.id for one in found.accounts] == [here, there]
    made[0].description = "Zoë's debts"
    (other,) = (await posting.CreateAccounts(CreateAccountsRequest(accounts=made[:1]), timeout=CALL_S)).results
    assert is_conflict(other.outcome)


async def test_records_in_a_packed_batch_can_share_one_reference_and_description(cluster: Running) -> None:
    here, also_here, there, _ = await opened(cluster)
    rows = np.zeros(4, RECORD_DTYPE)
    for number, row in enumerate(rows):
        row["id"], row["debit"] = identity(900 + number), here
        row["credit"] = there if number % 2 else also_here
        row["amount_low"], row["ledger"], row["kind"] = 1, 1, Kind.POST
        row["reference"] = identity(1) if number < 3 else identity(2)
    texts = [PackedText(key=identity(1), reference_text="payroll", description="salary")]
    request = PostTransfersRequest(packed=rows.tobytes(), texts=texts)
    answer = await cluster.node.posting.PostTransfers(request, timeout=CALL_S)
    assert set(np.frombuffer(answer.packed_results, RESULT_DTYPE)["outcome"]) == {Outcome.POSTED}
    ids = [row["id"].tobytes() for row in rows]
    stored = await cluster.node.posting.GetTransfers(GetTransfersRequest(ids=ids), timeout=CALL_S)
    payroll = Said(reference_of("payroll"), "payroll", "salary")
    assert [said(one.stored.transfer) for one in stored.transfers] == [payroll] * 3 + [Said(identity(2), "", "")]


@pytest.mark.long
async def test_recovered_transfer_keeps_its_texts_if_no_router_reached_the_coordinator(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(two_groups(tmp_path, courier_grace_ms=100)) as cluster:
        here, there = cluster.accounts(0)[0], cluster.accounts(1)[0]
        await cluster.node.make_accounts(here, there)
        paid = cluster.pay(here, there, reference_text="invoice 17", description="rent")
        decider = 1  # of the credit account
        away = CallFailed(unavailable(Reason.GROUP_UNREACHABLE, "it is away for this router"))

        async def fail(*_: object) -> None:
            raise away

        monkeypatch.setattr(cluster.router._directory.client(decider), "start_request", lambda *_: None)
        monkeypatch.setattr(cluster.router._directory.client(decider), "request", fail)
        with pytest.raises(grpc.aio.AioRpcError, match="is in progress"):
            await cluster.node.post(paid, timeout=fake_timeout(monkeypatch, 1))
        async with channel_to(cluster.config.groups[decider].replicas[0].grpc) as channel:
            asked = GetTransfersRequest(ids=[paid.id])
            for _ in range(200):
                (found,) = (await Node("", channel).posting.GetTransfers(asked, timeout=CALL_S)).transfers
                if found.stored.outcome == Outcome.POSTED:
                    break
                await asyncio.sleep(0.05)
        assert said(found.stored.transfer) == expected(paid)


@pytest.mark.long
async def test_invalid_utf8_description_is_rejected_without_being_logged(cluster: Running) -> None:
    here, also_here, _, _ = await opened(cluster)
    before = await cluster.log_records()
    request = PostTransfersRequest(transfers=[cluster.pay(here, also_here, description="rent for March")])
    wrong = request.SerializeToString().replace(b"March", b"M\xe4rz ")  # as Latin-1 has it
    async with channel_to(cluster.node.address) as channel:
        post = channel.unary_unary("/postingengine.v1.PostingService/PostTransfers")
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await post(wrong)
    assert refused.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert "UTF-8" in str(refused.value.details())
    assert await cluster.log_records() == before


REFUSED: Final = [
    ({"description": "y" * 255 + "ü"}, "description", "257 bytes"),
    ({"reference_text": "x" * 65}, "reference_text", "65 bytes"),
    ({"description": "two\nlines"}, "description", "control character"),
    ({"description": "\x1b[31mred"}, "description", "control character"),
    ({"reference_text": "one\u2028two"}, "reference_text", "control character"),
    ({"reference": KEY, "reference_text": "invoice 17"}, "reference", "give only one of them"),
]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("wrong", "field", "words"), REFUSED)
async def test_invalid_text_field_gets_a_fault_and_is_not_logged(
    cluster: Running, wrong: dict[str, Any], field: str, words: str
) -> None:
    here, also_here, _, _ = await opened(cluster)
    before = await cluster.log_records()
    (result,) = await cluster.node.post(cluster.pay(here, also_here, **wrong))
    fault = fault_from_status(result.fault)
    assert fault is not None
    assert (fault.reason, fault.field, fault.logged) == ("TEXT_INVALID", field, "no")
    assert words in fault.message
    assert await cluster.log_records() == before
