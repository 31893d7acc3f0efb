"""Tests that ListOpen skips the open transactions of other ledgers before it cuts a page."""

import asyncio

from postingengine.v1.account_pb2 import Account
from postingengine.v1.admin_service_pb2 import ListOpenRequest, ListOpenResponse
from postingengine.v1.posting_service_pb2 import (
    CreateAccountsRequest,
    CreateAccountsResponse,
    PostTransfersRequest,
    PostTransfersResponse,
)
from tests.equality.play import id_of
from tests.support.clusters.running_node import identity, transfer
from tests.support.router.paging import TWO, lived


def test_open_transaction_list_filtered_by_visible_ledgers_has_no_empty_pages(monkeypatch):
    monkeypatch.setattr("engine.service.reading.open_list.IDS_PER_JOB_MAX", 2)
    sides_by_ledger = {1: (id_of("a"), id_of("b")), 2: (id_of("x"), id_of("y"))}

    async def list_pages(caller):
        accounts = [Account(id=account, ledger=2) for account in sides_by_ledger[2]]
        await caller.ask(CreateAccountsRequest(accounts=accounts), CreateAccountsResponse)
        caller.cluster.be_late(1, 2.0)
        transfers = [
            transfer(number, *sides_by_ledger[ledger], ledger=ledger, kind="TRANSFER_KIND_RESERVE")
            for number, ledger in enumerate((2, 2, 1, 2, 2, 2, 1, 2), 1)
        ]
        calls = []
        for hold in transfers:  # In one batch, each transfer would wait for the previous transfer's outcome.
            calls.append(asyncio.create_task(caller.ask(PostTransfersRequest(transfers=[hold]), PostTransfersResponse)))
            await asyncio.sleep(0.05)
        assert len((await caller.ask(ListOpenRequest(groups=[0]), ListOpenResponse)).chains) == len(transfers)
        pages = await caller.pages(ListOpenRequest(groups=[0], visible_ledgers=[1]), ListOpenResponse, "")
        await asyncio.gather(*calls)
        return [[transaction.id for transaction in page.chains] for page in pages]

    layout = TWO._replace(homes=(*TWO.homes, ("x", 0), ("y", 1)))
    assert lived(layout, "", list_pages) == [[identity(3)], [identity(7)]]
