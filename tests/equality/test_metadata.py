"""Tests metadata on any number of groups, with split accounts, added groups and unfinished upgrades."""

import asyncio
import random
from collections.abc import Mapping
from itertools import combinations
from typing import Any, Final

import grpc
import pytest

from engine.core.outcomes import Outcome
from engine.rpc.faults import fault_from_status
from engine.storage.accounts import account_texts
from engine.storage.views.index import pair_hashes
from engine.storage.views.queries import transfer_search
from engine.storage.views.views import Views
from postingengine.common.amounts import uint128
from postingengine.v1.account_pb2 import Account, AccountUpdate
from postingengine.v1.finding_pb2 import (
    ListAccountsRequest,
    ListAccountsResponse,
    ListTransfersRequest,
    ListTransfersResponse,
)
from postingengine.v1.posting_service_pb2 import (
    CreateAccountsRequest,
    CreateAccountsResponse,
    GetAccountsRequest,
    GetAccountsResponse,
    GetTransfersRequest,
    GetTransfersResponse,
    ListEntriesRequest,
    ListEntriesResponse,
    PostTransfersRequest,
    PostTransfersResponse,
    UpdateAccountsRequest,
    UpdateAccountsResponse,
)
from postingengine.v1.transfer_pb2 import Transfer
from router.reading.fan_out import POSTING_METHOD_PREFIX
from tests.equality.cluster import Layout
from tests.equality.play import id_of, name_of
from tests.support.router.paging import TWO, Caller, lived

ONE: Final = Layout(1, (("h", 0), ("stays", 0), ("a", 0), ("b", 0)))
THREE: Final = Layout(3, (("h", 2), ("stays", 0), ("a", 0), ("b", 1)))
NAMES: Final = ("h", "stays", "a", "b")
VALUES: Final = {"order": ("1", "2", "1=2", ""), "shop": ("Zoë", "zoë"), "1": ("2",)}
PAIR_FILTERS: Final = [
    dict(pairs)
    for count in (1, 2)
    for pairs in combinations([(key, value) for key, values in VALUES.items() for value in values[:3]], count)
    if len(dict(pairs)) == count
]
FILTERS: Final = [*PAIR_FILTERS[::2], {"order": ""}, {"order": "1", "shop": "Zoë", "1": "2"}, {"order": "unused"}]
LINKED: Final = ["TRANSFER_FLAG_LINKED"]


def draw_metadata(rng: random.Random) -> dict[str, str]:
    return {key: rng.choice(values) for key, values in VALUES.items() if rng.random() < 0.7}


def has_pairs(metadata: Mapping[str, str], pairs: Mapping[str, str]) -> bool:
    return set(pairs.items()) <= set(metadata.items())


def payment(name: str, debit: str, credit: str, **fields: Any) -> Transfer:
    fields = {"kind": "TRANSFER_KIND_POST", "amount": uint128(5), "ledger": 1} | fields
    return Transfer(id=id_of(name), debit_account=id_of(debit), credit_account=id_of(credit), **fields)


def describe(result: Any) -> str:
    if not result.HasField("fault"):
        return Outcome(result.outcome).name + " replayed" * result.replayed
    fault = fault_from_status(result.fault)
    assert fault is not None
    return f"{fault.reason}: {fault.message}"


async def post(caller: Caller, *transfers: Transfer) -> list[str]:
    try:
        response = await caller.ask(PostTransfersRequest(transfers=transfers), PostTransfersResponse)
    except grpc.aio.AioRpcError as error:
        return [str(error.details())] * len(transfers)
    return [describe(result) for result in response.results]


async def create(caller: Caller, *accounts: Account) -> list[str]:
    response = await caller.ask(CreateAccountsRequest(accounts=accounts), CreateAccountsResponse)
    return [describe(result) for result in response.results]


async def update(caller: Caller, name: str, account: str, version: int, /, **fields: Any) -> str:
    request = AccountUpdate(id=id_of(name), account=id_of(account), ledger=1, expected_version=version, **fields)
    try:
        response = await caller.ask(UpdateAccountsRequest(updates=[request]), UpdateAccountsResponse)
    except grpc.aio.AioRpcError as error:
        return str(error.details())
    return describe(response.results[0])


async def read_account(caller: Caller, name: str) -> tuple[str, dict[str, str]]:
    response = await caller.ask(GetAccountsRequest(ids=[id_of(name)]), GetAccountsResponse)
    account = response.accounts[0].state.account
    return account.description, dict(account.metadata)


async def read_pages(caller: Caller, request: Any, response_type: Any) -> list[Any]:
    pages = [await caller.ask(request, response_type)]
    while pages[-1].next_page_token:
        assert len(pages) < 200
        request.page_token = pages[-1].next_page_token
        pages.append(await caller.ask(request, response_type))
    return pages


async def find_transfers(caller: Caller, **fields: Any) -> list[str]:
    pages = await read_pages(caller, ListTransfersRequest(page_size=4, **fields), ListTransfersResponse)
    return [name_of(stored.transfer.id) for page in pages for stored in page.transfers]


async def find_accounts(caller: Caller, **fields: Any) -> list[str]:
    pages = await read_pages(caller, ListAccountsRequest(page_size=2, **fields), ListAccountsResponse)
    return sorted(name_of(answer.state.account.id) for page in pages for answer in page.accounts)


async def post_random_transfers(caller: Caller, rng: random.Random, prefix: str) -> list[Transfer]:
    """Post payments, chains, and reservations with their commits, and return them in the order of booking."""
    transfers = list[Transfer]()
    for number in range(8):
        name, accounts = f"{prefix}{number}", rng.sample(NAMES, 2)
        texts = {"reference_text": rng.choice(("", "r")), "description": rng.choice(("", "order=1"))}
        first = payment(name, *accounts, metadata=draw_metadata(rng), **texts)
        second = payment(f"{name}+", *rng.sample(NAMES, 2), metadata=draw_metadata(rng))
        if number % 4 == 1:
            first.flags.extend(LINKED)
        elif number % 4 == 2:
            first.kind = "TRANSFER_KIND_RESERVE"  # type: ignore[assignment]
            second = payment(
                f"{name}+", *accounts, kind="TRANSFER_KIND_COMMIT", followed=first.id, metadata=draw_metadata(rng)
            )
        for batch in [(first, second)] if first.flags else [(first,), (second,)]:
            assert set(await post(caller, *batch)) == {"POSTED"}
        transfers += (first, second)
    return transfers


@pytest.mark.long
@pytest.mark.parametrize(
    ("layout", "change", "run_rows"),
    [
        (ONE, "", 7),
        pytest.param(THREE, "split b", 1000, marks=pytest.mark.long),
        pytest.param(TWO, "grow 0", 7, marks=pytest.mark.long),
    ],
    ids=str,
)
def test_transfer_search_by_metadata_returns_exactly_the_matching_transfers(
    monkeypatch: pytest.MonkeyPatch, layout: Layout, change: str, run_rows: int
) -> None:
    monkeypatch.setitem(Views.__init__.__kwdefaults__, "run_rows", run_rows)
    monkeypatch.setattr(transfer_search, "EXAMINED_ROWS_MAX", 3)

    async def check(caller: Caller) -> None:
        rng = random.Random(4)
        sent = await post_random_transfers(caller, rng, "p")
        await caller.say(change)
        sent += await post_random_transfers(caller, rng, "q")
        metadata = {name_of(transfer.id): dict(transfer.metadata) for transfer in sent}
        stored = await caller.ask(GetTransfersRequest(ids=[transfer.id for transfer in sent]), GetTransfersResponse)
        assert [dict(answer.stored.transfer.metadata) for answer in stored.transfers] == [*metadata.values()]
        statement = await caller.ask(ListEntriesRequest(account=id_of("b")), ListEntriesResponse)
        assert statement.entries
        assert all(dict(entry.metadata) == metadata[name_of(entry.transfer_id)] for entry in statement.entries)
        for other_filters in list[dict[str, Any]](({"account": id_of("b")}, {"reference_text": "r"}, {})):
            candidates = await find_transfers(caller, **other_filters) if other_filters else list(metadata)
            for index, pairs in enumerate(FILTERS):
                expected = [name for name in candidates if has_pairs(metadata[name], pairs)]
                found = await find_transfers(caller, metadata=pairs, newest_first=bool(index % 2), **other_filters)
                assert found == (expected[::-1] if index % 2 else expected), (pairs, other_filters)

    lived(layout, "", check)


def test_metadata_search_distinguishes_key_value_pairs_whose_hashes_collide(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pair_hashes.xxhash, "xxh3_128_digest", lambda _: bytes(16))  # type: ignore[attr-defined]

    async def check(caller: Caller) -> None:
        await post(caller, payment("p", "a", "h", metadata={"x": "1", "y": "2"}))
        await post(caller, payment("q", "a", "h", metadata={"x": "2"}))
        request = ListTransfersRequest(metadata={"x": "1"}).SerializeToString()
        node = caller.cluster.nodes[0].address  # A router would hide a wrong result.
        data = await caller.cluster.wire.call(
            "clients", node, f"{POSTING_METHOD_PREFIX}ListTransfers", request, 5.0, ()
        )
        assert [name_of(stored.transfer.id) for stored in ListTransfersResponse.FromString(data).transfers] == ["p"]

    lived(ONE, "", check)


@pytest.mark.long
@pytest.mark.parametrize("credit", ["stays", "b"], ids=["one group", "two groups"])
def test_retry_with_different_metadata_is_an_id_conflict_but_key_order_is_ignored(credit: str) -> None:
    async def check(caller: Caller) -> None:
        assert await post(caller, payment("p", "a", credit, metadata={"x": "1", "y": "2"})) == ["POSTED"]
        assert await post(caller, payment("p", "a", credit, metadata={"y": "2", "x": "1"})) == ["POSTED replayed"]
        for other in ({}, {"x": "1"}, {"x": "1", "y": "3"}):
            (outcome,) = await post(caller, payment("p", "a", credit, metadata=other))
            assert outcome == "ID_REUSED_WITH_DIFFERENT_REFERENCE"
        assert await find_transfers(caller, metadata={"y": "3"}, with_refusals=True) == []
        refused = payment("q", "a", credit, kind="TRANSFER_KIND_COMMIT", followed=id_of("none"), metadata={"x": "1"})
        assert await post(caller, refused) != ["POSTED"]
        assert await find_transfers(caller, metadata={"x": "1"}) == ["p"]
        assert await find_transfers(caller, metadata={"x": "1"}, with_refusals=True) == ["p", "q"]

    lived(THREE, "", check)


def test_invalid_metadata_is_refused_with_the_reason() -> None:
    async def check(caller: Caller) -> None:
        too_long = {"note": "x" * 501}
        message = "TEXT_INVALID: metadata['note'] has 501 bytes as UTF-8, more than 500: shorten it"
        assert await post(caller, payment("p", "a", "b", metadata=too_long), payment("q", "a", "b")) == [
            message,
            "POSTED",
        ]
        assert await create(caller, Account(id=id_of("new"), ledger=1, metadata=too_long)) == [message]
        assert await update(caller, "u", "a", 1, metadata=too_long) == message
        for search in (find_transfers, find_accounts):
            with pytest.raises(grpc.aio.AioRpcError, match="empty key"):
                await search(caller, metadata={"": "x"})

    lived(THREE, "", check)


def test_partial_metadata_search_returns_a_transfer_while_its_coordinator_is_unavailable() -> None:
    async def check(caller: Caller) -> None:
        await post(caller, payment("p", "a", "b", metadata={"x": "1"}), payment("q", "b", "a", metadata={"x": "1"}))
        await caller.say("wait 1\naway 1")
        request = ListTransfersRequest(metadata={"x": "1"}, return_partial_success=True)
        page = await caller.ask(request, ListTransfersResponse)
        assert (sorted(name_of(stored.transfer.id) for stored in page.transfers), page.missing) == (["p", "q"], [1])

    lived(THREE, "", check)


@pytest.mark.long
def test_account_update_replaces_only_the_text_fields_that_it_sets() -> None:
    async def check(caller: Caller) -> None:
        account = Account(id=id_of("n"), ledger=1, reference_text="r", description="first", metadata={"x": "1"})
        assert await create(caller, account) == ["ACCOUNT_CREATED"]
        steps: list[tuple[dict[str, Any], tuple[str, dict[str, str]]]] = [
            ({"name": "Wallet"}, ("first", {"x": "1"})),
            ({"metadata": {"y": "2"}}, ("first", {"y": "2"})),
            ({"description": "second"}, ("second", {"y": "2"})),
            ({"clear_metadata": True}, ("second", {})),
            ({"description": "", "metadata": {"x": "3"}}, ("", {"x": "3"})),
        ]
        for version, (fields, expected) in enumerate(steps, 1):
            assert await update(caller, f"u{version}", "n", version, **fields) == "ACCOUNT_UPDATED"
            assert await read_account(caller, "n") == expected
        assert await update(caller, "u2", "n", 2, metadata={"y": "2"}) == "ACCOUNT_UPDATED replayed"
        assert await update(caller, "u2", "n", 2, metadata={"y": "9"}) == "ID_REUSED_WITH_DIFFERENT_REFERENCE"
        assert "UPDATED" not in await update(caller, "stale", "n", 2, metadata={"y": "9"})
        assert await create(caller, account) == ["ACCOUNT_CREATED replayed"]
        account.metadata["x"] = "3"
        assert "DIFFERENT_REFERENCE" in (await create(caller, account))[0]
        assert await read_account(caller, "n") == ("", {"x": "3"})
        for other_filters in list[dict[str, Any]](({}, {"reference_text": "r"}, {"name": "wallet"})):
            assert await find_accounts(caller, metadata={"x": "3"}, **other_filters) == ["n"]
            assert await find_accounts(caller, metadata={"x": "1"}, **other_filters) == []

    lived(THREE, "", check)


@pytest.mark.long
@pytest.mark.parametrize(("layout", "change"), [(THREE, "split b"), (TWO, "grow 0")], ids=str)
def test_account_search_by_metadata_matches_only_current_values(
    monkeypatch: pytest.MonkeyPatch, layout: Layout, change: str
) -> None:
    monkeypatch.setattr(account_texts, "INDEX_SEEKS_PER_PAGE_MAX", 4)

    async def check(caller: Caller) -> None:
        rng = random.Random(5)
        metadata = {f"n{number}": draw_metadata(rng) for number in range(16)}
        await create(caller, *(Account(id=id_of(name), ledger=1, metadata=pairs) for name, pairs in metadata.items()))
        for version, after in enumerate((change, ""), 1):
            for name in (*NAMES, "n1", "n2"):
                metadata[name] = draw_metadata(rng)
                fields = {"metadata": metadata[name], "clear_metadata": True, "description": name}
                assert await update(caller, f"u{version}{name}", name, version, **fields) == "ACCOUNT_UPDATED"
            await caller.say(after)
            assert [await read_account(caller, name) for name in NAMES] == [(name, metadata[name]) for name in NAMES]
            results = await asyncio.gather(*(find_accounts(caller, metadata=pairs) for pairs in FILTERS))
            for pairs, found in zip(FILTERS, results, strict=True):
                assert found == sorted(name for name in metadata if has_pairs(metadata[name], pairs)), pairs

    lived(layout, "", check)
