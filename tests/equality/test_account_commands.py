"""Tests that an account command takes effect together with all of its settings, and only once."""

import asyncio
from typing import Any

import pytest

from engine.core.outcomes import Outcome
from engine.messages.account_codec import encode_updates
from engine.messages.message_codec import transfers_to_rows
from engine.rpc.faults import fault_from_status
from engine.service.api import account_commands
from engine.service.api.post_requests import post
from engine.service.pipeline.write import Caller
from engine.storage.accounts import account_metadata
from engine.storage.journal.block import Block
from postingengine.common.amounts import uint128
from postingengine.v1.account_pb2 import Account, AccountUpdate, Limits
from postingengine.v1.finding_pb2 import ListAccountsRequest
from postingengine.v1.history_pb2 import AccountChange, ListAccountChangesRequest
from postingengine.v1.posting_service_pb2 import (
    CreateAccountsRequest,
    GetAccountsRequest,
    UpdateAccountsRequest,
)
from postingengine.v1.totals_pb2 import GetTotalsRequest
from postingengine.v1.transfer_pb2 import Transfer
from tests.equality.cluster import Layout
from tests.equality.play import Player, id_of, number
from tests.equality.reports import call, iterate_pages, play, run
from tests.support.storage.journal_scans import read_blocks_from

LONG = 1_234_567_890_123_456_789_012_345


def build_update(id: str, version: int, account: str = "w", **fields: Any) -> AccountUpdate:
    return AccountUpdate(id=id_of(id), account=id_of(account), ledger=1, expected_version=version, **fields)


def build_account(account: str = "w", **fields: Any) -> Account:
    return Account(id=id_of(account), ledger=1, **fields)


async def send(player: Player, *commands: Any) -> list[str]:
    is_update = isinstance(commands[0], AccountUpdate)
    request = UpdateAccountsRequest(updates=commands) if is_update else CreateAccountsRequest(accounts=commands)
    return [
        "replayed"
        if result.replayed
        else Outcome(result.outcome).name
        if result.outcome
        else fault_from_status(result.fault).reason
        for result in (await call(player, request)).results
    ]


async def read_account(player: Player, account: str = "w") -> Account:
    return (await call(player, GetAccountsRequest(ids=[id_of(account)]))).accounts[0].state.account


async def read_history(player: Player, account: str = "w") -> list[AccountChange]:
    return list((await call(player, ListAccountChangesRequest(account=id_of(account)))).changes)


def list_blocks(player: Player) -> list[Block]:
    machine = player.cluster.nodes[0].replica.machine
    machine.save()
    return list(read_blocks_from(machine.store.journal, 0))


@pytest.mark.long
@pytest.mark.parametrize("change", ["", "split w\ngrow 0"])
def test_only_the_first_accepted_request_of_an_update_renames_the_account(change: str) -> None:
    async def test(player: Player) -> None:
        plain, renaming = build_update("u1", 1), build_update("u2", 2, name="Second")
        outcomes = await send(
            player,
            build_update("invalid", 0, name="Invalid"),
            plain,
            build_update("u1", 1, name="Replayed"),
            renaming,
            build_update("u2", 2, name="Conflicting", code=1),
            build_update("u3", 9, name="Refused"),
        )
        assert outcomes[1:3] == ["ACCOUNT_UPDATED", "replayed"]
        assert outcomes[3:] == ["ACCOUNT_UPDATED", "ID_REUSED_WITH_DIFFERENT_CODE", "ACCOUNT_VERSION_DIFFERS"]
        assert await send(player, build_update("u4", 3, closed=True)) == ["ACCOUNT_UPDATED"]
        history = await read_history(player)
        assert [change.changed_fields for change in history] == [[], [], ["name"], ["closed"]]
        assert await send(player, build_update("u4", 3, closed=True, name="Late")) == ["replayed"]
        assert ((await read_account(player)).name, await read_history(player)) == ("Second", history)
        player.cluster.judge_again()

    run(Layout(2, (("w", 0),), grows=(0,)), f"account w label=First\n{change}", test)


def test_a_repeated_creation_names_only_an_open_unnamed_account_and_keeps_its_history() -> None:
    async def test(player: Player) -> None:
        await send(player, build_account(), build_account("x", name="First"), build_account("y"))
        await send(player, build_update("u", 1, "y", closed=True))
        history = await read_history(player)
        for name in ("New", "Newer"):
            assert await send(player, *(build_account(account, name=name) for account in "wxy")) == ["replayed"] * 3
        assert [(await read_account(player, account)).name for account in "wxy"] == ["New", "First", ""]
        assert await read_history(player) == history

    run(Layout(1), "", test)


def test_each_name_of_a_divided_call_is_in_the_block_of_its_row(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(account_commands, "SETTINGS_BYTES_TARGET", 250)

    async def test(player: Player) -> None:
        complete = {"frozen": False, "overdraft_limit": uint128(0)}  # Such updates need not wait for each other.
        updates = [
            build_update(f"u{version}", version, name=f"Customer {version}", **complete) for version in range(1, 9)
        ]
        assert await send(player, *updates) == ["ACCOUNT_UPDATED"] * 8
        blocks = [block for block in list_blocks(player) if b"sealed_name" in block.extra]
        assert [(len(block.rows), block.extra.count(b"sealed_name")) for block in blocks] == [(3, 3), (3, 3), (2, 2)]
        assert [change.update.name for change in (await read_history(player))[1:]] == [u.name for u in updates]

    run(Layout(1), "account w", test)


def test_limits_keep_all_digits_in_rules_reads_retries_and_new_groups() -> None:
    limits = {
        "balance_max": uint128(LONG),
        "debit_limits": Limits(day_max=uint128(LONG - 5), month_max=uint128(10**30)),
    }
    names = "wxyz"

    async def test(player: Player) -> None:
        accounts = [build_account(name, **limits) for name in names]
        assert await send(player, *accounts) == ["ACCOUNT_CREATED"] * 4
        await play(player, "grow 0")
        other = build_account(**limits | {"balance_max": uint128(LONG + 1)})
        assert await send(player, accounts[0], other) == ["replayed", "ID_REUSED_WITH_DIFFERENT_AMOUNT"]
        for name in names:
            for account in (await read_account(player, name), (await read_history(player, name))[0].created):
                assert {field: getattr(account, field) for field in limits} == limits
        await play(player, f"post a w {LONG} id=t1 => POSTED\npost a w 1 id=t2 => CREDIT_LIMIT_EXCEEDED")
        await play(player, f"post w a {LONG - 5} id=t3 => POSTED\npost w a 1 id=t4 => DEBIT")
        await send(
            player,
            build_update("u1", 1, balance_max=uint128(LONG + 7), credit_limits=Limits(payment_max=uint128(10**10 + 1))),
            build_update("u2", 2, balance_max=uint128(9)),
            build_update("refused", 9, balance_max=uint128(LONG)),
        )
        account = await read_account(player)
        assert (number(account.balance_max), number(account.credit_limits.payment_max)) == (9, 10**10 + 1)
        player.cluster.judge_again()

    run(Layout(1, grows=(0,)), "account a", test)


@pytest.mark.parametrize("form", ["one record", "second record lost"])
def test_no_search_cursor_or_total_reveals_a_redacted_name(form: str, monkeypatch: pytest.MonkeyPatch) -> None:
    find, cursors = account_metadata.AccountMetadataStore.find, list[bytes]()

    def record_cursor(*arguments: Any, **options: Any) -> tuple[list[bytes], bytes]:
        page = find(*arguments, **options)
        cursors.append(page[1])
        return page

    monkeypatch.setattr(account_metadata.AccountMetadataStore, "find", record_cursor)
    monkeypatch.setattr(account_metadata, "NAME_KEYS_PER_PAGE_MAX", 1)

    async def test(player: Player) -> None:
        await send(player, build_account(name="c:private", reference=id_of("key")))
        await send(player, build_update("u1", 1, name="c:private:new"))
        search = ListAccountsRequest(name="c:*", page_size=1)
        search.page_token = (await call(player, search)).next_page_token
        if form == "second record lost":  # Releases before 0.2.2 logged a name separately from its command.
            monkeypatch.setattr(
                account_commands,
                "_post_in_parts",
                lambda replica, commands, *options: post(replica, commands.rows, [], *options, commands.texts),
            )
        assert await send(player, build_update("u2", 2, closed=True, redact=True)) == ["ACCOUNT_UPDATED"]
        by_reference = ListAccountsRequest(name="c:p*", reference=id_of("key"))
        for request, count in ((search, 1), (ListAccountsRequest(name="*nothing*"), 0), (by_reference, 0)):
            assert sum([len(page.accounts) async for page in iterate_pages(player, request)]) == count
        assert b"c:z" in b"".join(cursors) and b"private" not in b"".join(cursors)
        totals = str(await call(player, GetTotalsRequest(name="c:*", by_level=True)))
        assert "c:z" in totals and "private" not in totals

    run(Layout(1), "account a label=c:a\naccount z label=c:z", test)


def test_a_transfer_shares_a_record_with_a_name_but_never_follows_a_long_limit() -> None:
    async def test(player: Player) -> None:
        replica, options = player.cluster.nodes[0].replica, (Caller("test", 1), player.cluster.loop.time() + 5)

        def pay(id: str, amount: int) -> Any:
            sides = {"debit_account": id_of("a"), "credit_account": id_of("w"), "amount": uint128(amount)}
            return post(replica, *transfers_to_rows([Transfer(id=id_of(id), ledger=1, kind=1, **sides)], {}), *options)

        def update(version: int, **fields: Any) -> Any:
            commands = encode_updates([build_update(f"u{version}", version, **fields)], {})
            return account_commands.post_commands(replica, commands, *options)

        *_, last = await asyncio.gather(
            pay("t1", 1), update(1, name="Shared"), pay("t2", 1), update(2, balance_max=uint128(LONG)), pay("t3", LONG)
        )
        assert last.results["outcome"].tolist() == [Outcome.CREDIT_LIMIT_EXCEEDED]
        assert [len(block.rows) for block in list_blocks(player) if b"sealed_name" in block.extra] == [4]
        assert (await read_account(player)).name == "Shared"

    run(Layout(1), "account a\naccount w", test)


def test_closing_a_split_account_stores_the_name_only_in_the_record_that_decides_it() -> None:
    async def test(player: Player) -> None:
        assert await send(player, build_update("u", 1, closed=True, name="New")) == ["ACCOUNT_UPDATED"]
        assert [len(block.rows) for block in list_blocks(player) if b"sealed_name" in block.extra] == [1]

    run(Layout(2, (("w", 0),)), "account w limit=debits overdraft=5\nsplit w", test)


@pytest.mark.parametrize(
    ("fields", "outcome", "name"),
    [
        ({"overdraft_limit": uint128(1)}, "LIMIT_BELOW_USE", ""),
        ({"overdraft_limit": uint128(5), "debit_limits": Limits(day_max=uint128(1))}, "ACCOUNT_UPDATED", "New"),
    ],
)
def test_a_stricter_limit_with_a_name_waits_for_a_prepared_payment(fields: Any, outcome: str, name: str) -> None:
    async def test(player: Player) -> None:
        state = player.cluster.nodes[0].replica.machine.ledger_state
        player.cluster.be_late(1, 0.2)
        payment = asyncio.create_task(play(player, "post w b 4 id=t => POSTED"))
        while not (state.open_transaction_count or payment.done()):
            await asyncio.sleep(0.001)
        assert state.open_transaction_count == 1
        assert await send(player, build_update("u", 1, name="New", **fields)) == [outcome]
        assert state.open_transaction_count == 0
        assert (await read_account(player)).name == name
        await payment

    run(Layout(2, (("w", 0), ("b", 1))), "account w limit=debits overdraft=5\naccount b", test)
