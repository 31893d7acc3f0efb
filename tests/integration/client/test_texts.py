"""Tests that descriptions and references sent from Python are returned unchanged on every posting path."""

import asyncio
import json
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import islice
from typing import Final, Literal
from unicodedata import normalize

import pytest

from operations.common.envelope import encode_envelope, get_metadata_fields
from postingengine import Account, AsyncClient, Client, Event, Kind, Limits, Transfer, new_id
from postingengine.common.texts import described, reference_of
from postingengine.common.transfers import pack_transfer
from postingengine.testing import Engine

PAYERS: Final = 16
LONG: Final = "ü" * 128
FORMS: Final[tuple[Literal["NFC", "NFD"], ...]] = ("NFC", "NFD")


@pytest.fixture(scope="module")
def client(posting_engine: Engine) -> Iterator[Client]:
    with posting_engine.client() as one:
        yield one


@pytest.fixture
def accounts(client: Client) -> tuple[uuid.UUID, uuid.UUID]:
    alice, shop = new_id(), new_id()
    client.create_accounts([Account(alice, 1, reference="customer 7", description="Alice's"), Account(shop, 1)])
    return alice, shop


def test_descriptions_and_references_are_returned_unchanged(
    client: Client, accounts: tuple[uuid.UUID, uuid.UUID]
) -> None:
    alice, shop = accounts
    invoice, key = f"invoice {alice}", new_id()
    began = client.post(alice, shop, 1, ledger=1, reference=invoice, description="rent for March 💶")
    assert client.post(alice, shop, 2, ledger=1, reference=key, description=LONG).posted
    hold = client.reserve(alice, shop, 3, ledger=1, description="deposit")
    assert client.commit(hold.id, alice, shop, ledger=1, reference=invoice, description="kept").posted
    assert client.reverse(began.id, ledger=1, description="sent by mistake").posted

    told = [(one.reference.text, one.description) for one in client.statement(shop)]
    assert told == [(invoice, "rent for March 💶"), ("", LONG), (invoice, "kept"), (invoice, "sent by mistake")]
    assert [one.reference for one in client.statement(shop)][1] == key
    found = list(client.find_transfers(reference=invoice))
    assert [(one.moved, one.transfer.reference, one.transfer.description) for one in found] == [
        (1, reference_of(invoice), "rent for March 💶"),
        (3, reference_of(invoice), "kept"),
        (1, bytes(16), "sent by mistake"),  # A refund is found by the reference of the payment.
    ]
    assert client.post_transfer(found[0].transfer).replayed, "what was read is the same body"
    events = client.events(began.timestamp, accounts=[shop])
    first: list[Event] = [next(events) for _ in range(5)]
    events.close()
    as_sent = [*told[:2], ("", "deposit"), told[2], ("", "sent by mistake")]
    assert [(one.reference.text, one.description) for one in first] == as_sent
    life = client.history(began.id)
    told_again = "rent for March 💶"  # by the repetition above
    assert [one.description for one in life.events] == ["rent for March 💶", "sent by mistake", told_again]


def test_accounts_are_found_by_the_text_of_their_reference(
    client: Client, accounts: tuple[uuid.UUID, uuid.UUID]
) -> None:
    found = [one for one in client.find_accounts(reference="customer 7") if one.id == accounts[0]]
    assert [(one.reference.text, one.description) for one in found] == [("customer 7", "Alice's")]
    assert not client.account(accounts[1]).description


def test_reference_search_ignores_the_unicode_normalization_form(
    client: Client, accounts: tuple[uuid.UUID, uuid.UUID]
) -> None:
    sent, typed = (normalize(form, f"José {accounts[0]}") for form in FORMS)
    paid = client.post(*accounts, 1, ledger=1, reference=sent)
    (found,) = client.find_transfers(reference=typed)
    assert (found.transfer.id, found.transfer.reference.text) == (paid.id, sent)  # type: ignore[union-attr]


def test_descriptions_are_preserved_in_batches_and_multithreaded_posts(
    client: Client, accounts: tuple[uuid.UUID, uuid.UUID]
) -> None:
    alice, shop = accounts
    legs = [Transfer(alice, shop, 1, 1, reference=f"leg {number % 2}", description="both") for number in range(200)]
    assert all(one.posted for one in client.post_batch(legs).results())
    assert all(one.posted for one in client.post_chain([Transfer(alice, shop, 1, 1, description="x" * 256)] * 1))
    with ThreadPoolExecutor(PAYERS) as threads:
        posts = [
            threads.submit(client.post, alice, shop, 1, ledger=1, description=f"payer {number}")
            for number in range(PAYERS)
        ]
        ids = {post.result().id: f"payer {number}" for number, post in enumerate(posts)}
    stored = client.transfers([*ids, *(leg.id for leg in legs)])
    told = {one.transfer.id: one.transfer.description for one in stored if one}
    assert told == ids | {leg.id: "both" for leg in legs}


async def test_descriptions_are_preserved_in_chains_larger_than_one_message(
    posting_engine: Engine, client: Client, accounts: tuple[uuid.UUID, uuid.UUID]
) -> None:
    legs = [Transfer(*accounts, 1, 1, Kind.POST, description=f"{number} {LONG}"[:120]) for number in range(60)]
    assert all(one.posted for one in await asyncio.to_thread(client.post_chain, legs))
    async with AsyncClient(posting_engine.address) as other:
        (stored,) = await other.transfers([legs[-1].id])
    assert stored is not None
    assert stored.transfer.description == legs[-1].description


@pytest.mark.parametrize(
    ("texts", "words"),
    [
        ({"description": "x" * 257}, "description has 257 bytes as UTF-8, more than 256: shorten it"),
        ({"reference": "ü" * 33}, "reference has 66 bytes"),
        ({"description": "half \ud83d"}, "unpaired surrogate at index 5"),
        ({"description": "one\ntwo"}, r"control character '\\n' at index 3"),
    ],
)
def test_invalid_description_or_reference_is_rejected_before_sending(texts: dict[str, str], words: str) -> None:
    with pytest.raises(ValueError, match=words):
        pack_transfer(Transfer(1, 2, 1, 1, **texts), 1)  # type: ignore[arg-type]


def test_hashes_of_references_and_descriptions_are_stable() -> None:
    assert reference_of("invoice 17").hex() == "9a35b5ec407689ea97650c79cfa6e404"
    assert described(bytes(16), "rent").hex() == "e2d7e9d2844781ea9f7b07d8662f8e7b"


def test_metadata_comes_back_in_reads_searches_and_events(client: Client) -> None:
    alice, shop = new_id(), new_id()
    owner, order = {"owner": str(alice)}, {"order": str(alice), "note": LONG}
    created = client.create_account(Account(alice, 1, description="old", metadata=owner))
    client.create_account(Account(shop, 1))
    paid = client.post(alice, shop, 5, ledger=1, reference="invoice 3", description="rent", metadata=order)
    hold = client.reserve(alice, shop, 3, ledger=1, metadata=order | {"step": "hold"})
    client.commit(hold.id, alice, shop, ledger=1)
    client.reverse(paid.id, metadata={"step": "refund"})
    expected = [order, order | {"step": "hold"}, {}, {"step": "refund"}]
    assert [stored.transfer.metadata for stored in client.find_transfers(account=shop)] == expected
    assert [entry.metadata for entry in client.statement(shop)] == [order, {}, {"step": "refund"}]
    first, _ = client.find_transfers(metadata={"order": str(alice)}, page_transfers=1)
    assert (first.transfer.reference.text, first.transfer.description) == ("invoice 3", "rent")  # type: ignore[union-attr]
    assert client.post_transfer(first.transfer).replayed
    (state,) = client.find_accounts(metadata=owner)
    client.update_account(state.changed(metadata=state.metadata | {"tier": "gold"}, debit_limits=Limits(900)))
    client.update_account(client.account(alice).changed(description="", metadata={}))
    assert not list(client.find_accounts(metadata=owner))
    with closing(client.events(created.timestamp, accounts=[alice])) as stream:
        events = list(islice(stream, 7))
    assert [event.metadata for event in events] == [owner, *expected, owner | {"tier": "gold"}, {}]
    assert events[5].description == "payment-max 9.00"
    assert [get_metadata_fields(event) for event in (events[3], *events[5:])] == [
        {},
        {"metadata": owner | {"tier": "gold"}},
        {"metadata": {}, "new_description": ""},
    ]
    assert json.loads(encode_envelope(events[1], "cluster", None))["data"]["metadata"] == order
