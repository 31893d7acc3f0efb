"""Tests searches by inherited reference and by code, under small budgets and while groups are slow."""

import asyncio
from typing import Any

import pytest

from apps.matching.entries import to_entry_page
from engine.storage.views.queries import dependents, journal_scan, transfer_search
from engine.storage.views.views import Views
from postingengine.common.amounts import uint128
from postingengine.messages import entry_of
from postingengine.v1.finding_pb2 import ListTransfersRequest, ListTransfersResponse
from postingengine.v1.posting_service_pb2 import (
    ListEntriesRequest,
    ListEntriesResponse,
    PostTransfersRequest,
    PostTransfersResponse,
)
from postingengine.v1.transfer_pb2 import Transfer
from tests.equality.cluster import Layout
from tests.equality.play import id_of, name_of
from tests.equality.scripts import script, wrong_answers
from tests.support.router.paging import TWO, Caller, lived

THREE = Layout(3, (("h", 2), ("stays", 0), ("a", 0), ("b", 1)))
STEP_DELAY_S = 0.3


def list_names(*pages: ListTransfersResponse) -> list[str]:
    return [name_of(stored.transfer.id) for page in pages for stored in page.transfers]


def delay_steps(caller: Caller, group: int) -> None:
    """Delay the two-phase commit steps that are sent to a group, but not the reads."""
    call, slow_address = caller.cluster.wire.call, caller.cluster.nodes[group].address

    async def call_late(sender: str, address: str, method: str, *arguments: Any) -> bytes:
        if address == slow_address and method.endswith("/Step"):
            await asyncio.sleep(STEP_DELAY_S)
        return await call(sender, address, method, *arguments)

    caller.cluster.wire.call = call_late  # type: ignore[assignment]


@pytest.mark.long
@pytest.mark.parametrize("walked_rows_max", [0, 100], ids=["scan", "walk"])
@pytest.mark.parametrize(
    "name", ["a-reference-finds-what-depends-on-it", "a-reference-is-inherited-after-accounts-move-or-split"]
)
def test_search_finds_inherited_references_in_the_on_disk_index_under_small_scan_limits(
    monkeypatch: pytest.MonkeyPatch, name: str, walked_rows_max: int
) -> None:
    monkeypatch.setitem(Views.__init__.__kwdefaults__, "run_rows", 3)
    monkeypatch.setattr(dependents, "WALKED_ROWS_MAX", walked_rows_max)
    monkeypatch.setattr(transfer_search, "EXAMINED_ROWS_MAX", 2)
    assert [str(wrong) for wrong in wrong_answers(script(name))] == []


@pytest.mark.long
def test_search_by_transfer_code_continues_after_pages_cut_short_by_the_scan_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(journal_scan, "SCANNED_ROWS_MAX", 1)
    assert [str(wrong) for wrong in wrong_answers(script("transfers-are-listed-by-code-and-time"))] == []
    request = ListTransfersRequest(codes=[7])
    history = "post a h 1 id=first code=7\npost a h 1 id=other\npost a h 1 id=last code=7"
    pages = lived(TWO, history, lambda caller: caller.pages(request, ListTransfersResponse, ""))
    assert list_names(*pages) == ["first", "last"]
    assert not pages[0].transfers


@pytest.mark.long
@pytest.mark.parametrize("run_rows", [5, 1000], ids=["runs", "tail"])
def test_search_by_a_widely_shared_reference_returns_only_its_transfers_and_their_reversals(
    monkeypatch: pytest.MonkeyPatch, run_rows: int
) -> None:
    monkeypatch.setitem(Views.__init__.__kwdefaults__, "run_rows", run_rows)
    payments = " ; ".join(f"post a h 2 id=p{number} ref={'rs'[number % 2]}" for number in range(24))
    reversals = " ; ".join(f"reverse a h 1 id=r{number} of=p{number}" for number in range(24))
    request = ListTransfersRequest(reference=id_of("r"), page_size=5)
    pages = lived(TWO, f"{payments}\n{reversals}", lambda caller: caller.pages(request, ListTransfersResponse, ""))
    assert list_names(*pages) == [f"{kind}{number}" for kind in "pr" for number in range(0, 24, 2)]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("before", "legs"),
    [("post a b 5 id=p ref=r", "reverse a b 5 id=x of=p"), ("", "reserve a b 5 id=p ref=r + commit a b 5 id=x of=p")],
    ids=["earlier original", "original in the chain"],
)
def test_reference_search_never_returns_part_of_a_chain_while_its_decision_is_in_flight(before: str, legs: str) -> None:
    async def search_while_posting(caller: Caller) -> set[tuple[str, ...]]:
        await caller.say("post a h 9 id=other")
        delay_steps(caller, 1)
        chain = f"{legs} + reverse a h 1 id=last of=other ref=r"
        posting, results = asyncio.create_task(caller.say(chain)), set[tuple[str, ...]]()
        while not any("last" in names for names in results):
            page = await caller.ask(ListTransfersRequest(reference=id_of("r")), ListTransfersResponse)
            results.add(tuple(list_names(page)))
            await asyncio.sleep(STEP_DELAY_S / 4)
        await posting
        return results

    assert lived(THREE, before, search_while_posting) - {(), ("p",)} == {("p", "x", "last")}


def test_search_finds_a_capture_on_the_debit_group_while_the_credit_group_is_down() -> None:
    request = ListTransfersRequest(reference=id_of("r"), return_partial_success=True)
    history = "reserve a b 5 id=p ref=r\ncommit a b 5 id=x of=p\nwait 1\naway 1"
    page = lived(TWO, history, lambda caller: caller.ask(request, ListTransfersResponse))
    assert (list_names(page), page.missing) == (["p", "x"], [1])


def test_text_reference_is_inherited_without_the_description_and_ignored_by_reconciliation() -> None:
    fields = {"debit_account": id_of("a"), "credit_account": id_of("b"), "amount": uint128(5), "ledger": 1}
    transfers = [
        Transfer(id=id_of("p"), kind="TRANSFER_KIND_RESERVE", reference_text="März", description="Order", **fields),
        Transfer(id=id_of("x"), kind="TRANSFER_KIND_COMMIT", followed=id_of("p"), description="Shipped", **fields),
        Transfer(id=id_of("y"), kind="TRANSFER_KIND_REVERSE", followed=id_of("x"), **fields),
    ]

    async def post_and_read(caller: Caller) -> None:
        for transfer in transfers:
            await caller.ask(PostTransfersRequest(transfers=[transfer]), PostTransfersResponse)
        page = await caller.ask(ListTransfersRequest(reference_text="Ma\u0308rz"), ListTransfersResponse)
        assert list_names(page) == ["p", "x", "y"]
        assert [stored.transfer for stored in page.transfers[1:]] == transfers[1:]
        for account in "ab":
            statement = await caller.ask(ListEntriesRequest(account=id_of(account)), ListEntriesResponse)
            lines = [(entry.reference, entry.reference_text, entry.description) for entry in statement.entries]
            key = page.transfers[0].transfer.reference
            assert lines == [(key, "März", "Shipped"), (key, "März", "")]
            assert to_entry_page(entry_of(entry, 0) for entry in statement.entries).keys == [b"", b""]

    lived(TWO, "", post_and_read)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("is_overtaken", [False, True], ids=["idle", "concurrent refund"])
def test_search_finds_a_refunded_capture_after_its_payee_moves_to_a_new_group(is_overtaken: bool) -> None:
    async def search(caller: Caller) -> list[tuple[str, int]]:
        request = ListTransfersRequest(reference=id_of("r"))
        await caller.ask(ListTransfersRequest(account=id_of("h")), ListTransfersResponse)
        if is_overtaken:
            caller.overtake("ListTransfers", "reverse a h 3 id=late of=capture")
        page = await caller.ask(request, ListTransfersResponse)
        return [(name_of(stored.transfer.id), stored.reversed.low) for stored in page.transfers]

    history = """
    reserve a h 100 id=hold ref=r
    commit a h all id=capture of=hold + post h b 3 id=fee
    reverse a h 10 id=refund of=capture
    grow 0
    """
    assert lived(TWO, history, search) == [("hold", 0), ("capture", 10), ("refund", 0)]
