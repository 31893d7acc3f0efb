"""Tests searching for transfers, reservations and accounts through the clients and the command line."""

import asyncio
import json
import uuid
from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import Any

import grpc
import pytest
from click.testing import CliRunner, Result

from cli.main import posting_engine as command
from postingengine import (
    Account,
    AsyncClient,
    Client,
    Consistency,
    EventKind,
    Fault,
    InvalidRequest,
    Kind,
    NotFound,
    Outcome,
    Page,
    Side,
    Step,
    Transfer,
    new_id,
)
from postingengine.testing import Engine

MORE_FOLLOW = "the list was cut off at --limit {}: raise --limit to see more\n"


@pytest.fixture(scope="module")
def client(posting_engine: Engine) -> Iterator[Client]:
    with posting_engine.client() as one:
        yield one


@pytest.fixture(scope="session")
def shop(posting_engine: Engine) -> uuid.UUID:
    """An account with seven payments, one of them refused, and two open reservations.

    It lives as long as the engine, because a worker that returns to this module must not post the references again.
    """
    with posting_engine.client() as client:
        payer, poor, payee = (new_id() for _ in range(3))
        client.create_accounts(
            [Account(payer, 1), Account(poor, 1, flags=1), Account(payee, 1, 77, reference=CUSTOMER)]
        )  # type: ignore[arg-type]
        for amount in range(1, 7):
            assert client.post(payer, payee, amount, ledger=1, code=amount % 2, reference=INVOICE).posted
        assert client.post(poor, payee, 9, ledger=1, reference=INVOICE).refused
        for amount in (30, 40, 50):
            hold = Transfer(payer, payee, amount, 1, Kind.RESERVE, expires_after_s=3600)
            assert client.post_transfer(hold).posted
            if amount == 40:
                assert client.post_transfer(hold.release()).posted
    return payee


INVOICE, CUSTOMER = uuid.uuid4(), uuid.uuid4()


def test_transfers_are_found_by_account_and_reference(client: Client, shop: uuid.UUID) -> None:
    for size in (1, 4, 1000):
        found = list(client.find_transfers(reference=INVOICE, page_transfers=size))
        assert [one.moved for one in found] == [1, 2, 3, 4, 5, 6]
        assert all(one.transfer.reference == INVOICE for one in found)
        newest = client.find_transfers(account=shop, newest_first=True, kinds=[Kind.POST], page_transfers=size)
        assert [one.moved for one in newest] == [6, 5, 4, 3, 2, 1]
    odd = client.find_transfers(account=shop, codes=[1], amount_min=2, side=Side.CREDIT)
    assert [one.moved for one in odd] == [3, 5]
    assert not list(client.find_transfers(account=shop, side=Side.DEBIT))
    refused = [one.outcome for one in client.find_transfers(reference=INVOICE, refusals=True)]
    assert refused == [Outcome.POSTED] * 6 + [Outcome.INSUFFICIENT_FUNDS]
    since = found[3].timestamp
    assert [one.moved for one in client.find_transfers(reference=INVOICE, from_time=since)] == [4, 5, 6]
    assert [one.moved for one in client.find_transfers(reference=INVOICE, to_time=since)] == [1, 2, 3]


def test_each_search_page_reports_the_log_index_it_was_read_at(client: Client, shop: uuid.UUID) -> None:
    before = client.balance(shop).read_at.log_index
    pages = list(client.transfer_pages(account=shop, page_transfers=4))
    assert {type(item).__name__ for item in list.copy(pages[0])} == {"StoredTransfer"}  # As C code reads a list.
    assert [len(page) for page in pages] == [4, 4, 2]
    assert all(one.log_index >= before and one.as_of > 0 for page in pages for one in page.read_at)
    (read,) = (told := client.transfers([pages[0][0].transfer.id], consistency=Consistency.STALE)).read_at
    assert told == pages[0][:1] and read.stale_ms is not None


def test_search_cursor_of_any_page_can_be_resumed_by_another_client(
    posting_engine: Engine, client: Client, shop: uuid.UUID
) -> None:
    ids = [new_id() for _ in range(5)]
    client.create_accounts([Account(id, 1, reference=ids[0]) for id in ids]).results()
    searches: list[Callable[[Client, str], Iterator[Page[Any]]]] = [
        lambda reader, cursor: reader.transfer_pages(account=shop, page_transfers=4, cursor=cursor),
        lambda reader, cursor: reader.statement_pages(shop, page_entries=4, cursor=cursor),
        lambda reader, cursor: reader.account_pages(reference=ids[0], page_accounts=2, cursor=cursor),
    ]
    with posting_engine.client() as other:
        for search in searches:
            pages = list(search(client, ""))
            assert len(pages) > 1 and not pages[-1].next_cursor
            for earlier, page in pairwise(pages):
                resumed = next(search(other, earlier.next_cursor))
                assert ([item[0] for item in resumed], resumed.next_cursor) == (
                    [item[0] for item in page],
                    page.next_cursor,
                )
            with pytest.raises(InvalidRequest):
                next(search(other, "not a cursor"))


def test_search_lookup_history_and_cli_all_show_the_released_amount(
    posting_engine: Engine, client: Client, shop: uuid.UUID
) -> None:
    (found,) = client.find_transfers(account=shop, kinds=[Kind.RELEASE], amount_min=40, amount_max=40)
    (read,) = client.transfers([found.transfer.id])
    assert read is not None
    assert (found.moved, read.moved, client.history(found.transfer.id).events[0].amount) == (40, 40, 40)
    others = ({"amount_min": 41}, {"amount_max": 39})
    assert not [one for asked in others for one in client.find_transfers(account=shop, kinds=[Kind.RELEASE], **asked)]  # type: ignore[arg-type]
    listed = run(posting_engine, "transfers", "--account", str(shop), "--kind", "release", "--min", "0.01")
    assert listed.stdout.splitlines()[1].split()[4] == "0.40"
    told = run(posting_engine, "transfer", str(found.transfer.id)).stdout.split("\n\n")[0]
    assert "0.40 EUR" in told and "0.00" not in told


def test_refused_full_commit_or_release_shows_all_instead_of_an_amount(
    posting_engine: Engine, client: Client, shop: uuid.UUID
) -> None:
    (released,) = client.find_transfers(account=shop, kinds=[Kind.RELEASE])
    hold = client.transfers([released.transfer.followed])[0]
    assert hold is not None
    late = [hold.transfer.commit(), hold.transfer.release()]
    assert all(client.post_transfer(one).refused for one in late)
    for one in late:
        kind = one.kind.name.lower()
        listed = run(posting_engine, "transfers", "--account", str(shop), "--kind", kind, "--refusals", "--newest")
        assert listed.stdout.splitlines()[1].split()[4] == "all"


@pytest.mark.long
def test_client_lists_open_reservations_and_finds_accounts_by_filter(client: Client, shop: uuid.UUID) -> None:
    assert [one.remaining for one in client.holds(shop)] == [30, 50]
    (account,) = client.find_accounts(reference=CUSTOMER)
    assert (account.id, account.balance.posted, account.code) == (shop, 21, 77)
    assert shop in [one.id for one in client.find_accounts(ledger=1, page_accounts=1)]
    assert not list(client.find_accounts(ledger=2, codes=[77]))


def test_history_of_a_reversed_payment_lists_both_events_with_balances(client: Client) -> None:
    payer, payee = new_id(), new_id()
    client.create_accounts([Account(payer, 1), Account(payee, 1)])
    payment = client.post(payer, payee, 12, ledger=1)
    reversal = client.reverse(payment.id, amount=5)
    life = client.history(payment.id)
    assert (life.transfer.reversed, life.waits_for, life.missing) == (5, (), ())
    assert [(one.transfer_id, one.kind, one.step, one.amount) for one in life.events] == [
        (payment.id, EventKind.POST, Step.JUDGED, 12),
        (reversal.id, EventKind.REVERSE, Step.JUDGED, 5),
    ]
    assert [(one.debit_balance, one.credit_balance) for one in life.events] == [(-12, 12), (-7, 7)]
    with pytest.raises(NotFound):
        client.history(new_id())


def test_async_client_finds_transfers_reservations_and_accounts(
    posting_engine: Engine, client: Client, shop: uuid.UUID
) -> None:
    async def find() -> tuple[list[int], list[int], list[bytes]]:
        async with posting_engine.async_client() as own:
            posts = [one.moved async for one in own.find_transfers(reference=INVOICE, consistency=Consistency.STALE)]
            holds = [one.remaining async for one in own.holds(shop)]
            return posts, holds, [one.id async for one in own.find_accounts(codes=[77])]

    assert asyncio.run(find()) == ([1, 2, 3, 4, 5, 6], [30, 50], [shop])


async def test_search_on_an_older_server_fails_with_an_upgrade_hint() -> None:
    server = grpc.aio.server()
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with AsyncClient(f"127.0.0.1:{port}") as client:
        with pytest.raises(Fault, match="older version that does not support this call: upgrade the server"):
            await anext(client.find_transfers(reference=INVOICE))
    await server.stop(None)


def test_invalid_search_filters_are_rejected_with_the_reason(client: Client) -> None:
    with pytest.raises(InvalidRequest, match="name an account or a reference") as refused:
        list(client.find_transfers())
    assert refused.value.__context__ is None, "a traceback shows nothing of the client's own"
    with pytest.raises(ValueError, match="codes"):
        list(client.find_transfers(reference=INVOICE, codes=[1 << 16]))
    with pytest.raises(ValueError, match="all zeros"):
        list(client.find_transfers(reference=bytes(16)))


def run(engine: Engine, *words: str) -> Result:
    return CliRunner().invoke(command, [*words, "--server", engine.address])


def test_cli_prints_transfer_and_account_search_results(
    posting_engine: Engine, client: Client, shop: uuid.UUID
) -> None:
    shown = run(posting_engine, "transfers", "--account", str(shop), "--newest", "--limit", "3", "--kind", "post")
    assert [line.split()[4] for line in shown.stdout.splitlines()] == ["amount", "0.06", "0.05", "0.04"]
    told = run(posting_engine, "transfers", "--reference", str(INVOICE), "--ledger", "EUR", "--max", "0.02", "--json")
    assert [one["moved"] for one in json.loads(told.output)] == [1, 2]
    refused = run(posting_engine, "transfers", "--reference", str(INVOICE), "--refusals")
    assert "INSUFFICIENT_FUNDS" in refused.output
    nothing = run(posting_engine, "transfers", "--reference", str(uuid.uuid4()))
    assert "--refusals" in nothing.output
    holds = run(posting_engine, "holds", str(shop))
    assert [line.split()[3:5] for line in holds.output.splitlines()[1:]] == [["0.30", "0.30"], ["0.50", "0.50"]]
    assert run(posting_engine, "accounts", "list", "--code", "1234").output == "No account was found.\n"
    accounts = run(posting_engine, "accounts", "list", "--reference", str(CUSTOMER), "--json")
    assert [one["balance"] for one in json.loads(accounts.output)] == [21]


@pytest.mark.parametrize("words", [[], ["--reference", "1", "--side", "debit"], ["--reference", "1", "--min", "5"]])
def test_transfer_search_without_a_required_filter_is_a_usage_error(posting_engine: Engine, words: list[str]) -> None:
    assert run(posting_engine, "transfers", *words).exit_code == 2


def test_unknown_search_filter_raises_a_type_error(client: Client, shop: uuid.UUID) -> None:
    with pytest.raises(TypeError, match="a search for transfers has no option 'code'; the options are account, "):
        next(client.find_transfers(account=shop, code=7))  # type: ignore[call-arg]
    with pytest.raises(TypeError, match="a search for accounts has no option 'code'; the options are ledger, codes, "):
        next(client.find_accounts(code=7))  # type: ignore[call-arg]


def test_search_rejects_a_scalar_codes_filter_with_a_hint_to_use_a_list(client: Client) -> None:
    for search in (client.find_transfers, client.find_accounts):
        with pytest.raises(ValueError, match=r"codes must be a list, such as \[7\]; got 210"):
            next(search(codes=210))  # type: ignore[arg-type]


@pytest.mark.long
@pytest.mark.parametrize(
    "words",
    [
        ["transfers", "--account", "SHOP"],
        ["transfers", "--account", "SHOP", "--newest"],
        ["statement", "SHOP"],
        ["holds", "SHOP"],
        ["accounts", "list"],
        ["open"],
        ["events", "--account", "SHOP"],
    ],
)
def test_truncated_cli_list_indicates_that_more_results_follow(
    posting_engine: Engine, shop: uuid.UUID, words: list[str]
) -> None:
    """To people on standard error, to programs in the last entry; a list that ends says nothing of it."""
    arguments = [str(shop) if word == "SHOP" else word for word in words] + ["--server", posting_engine.address]

    def listed(*options: str) -> tuple[list[dict[str, object]], str]:
        done = CliRunner().invoke(command, [*arguments, "--json", *options])
        assert done.exit_code == 0, done.output
        lines = done.stdout.splitlines() if words[0] == "events" else [done.stdout]
        told = [json.loads(line) for line in lines]
        return (told if words[0] == "events" else told[0]), done.stderr

    all_of_it = listed("--limit", "100000")  # other tests have filled the engine
    count = len(all_of_it[0])
    assert count > 1
    for whole, said in (all_of_it, listed("--limit", str(count))):
        assert (len(whole), said) == (count, "")
        assert not any("more_follow" in one for one in whole)
    part, said = listed("--limit", str(count - 1))
    assert [one.get("more_follow", False) for one in part] == [False] * (count - 2) + [True]
    assert said == MORE_FOLLOW.format(count - 1)
    shown = CliRunner().invoke(command, [*arguments, "--limit", str(count - 1)])
    assert shown.stderr == MORE_FOLLOW.format(count - 1)
