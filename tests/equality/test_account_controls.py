"""Tests account controls through routers: their texts, validation, upgrade gate, races and split accounts."""

import asyncio
from collections import Counter
from typing import Any, Final

import pytest

from engine.core.formats.records import ACCOUNT_DTYPE, AccountFlag
from engine.core.outcomes import Outcome
from engine.rpc.faults import fault_from_status
from postingengine.common.amounts import uint128
from postingengine.v1 import posting_service_pb2 as api
from postingengine.v1.account_pb2 import Account, AccountResult, AccountState, AccountUpdate, Limits
from postingengine.v1.finding_pb2 import ListAccountsRequest, ListAccountsResponse
from tests.equality.acts import read_lines
from tests.equality.cluster import Layout
from tests.equality.play import LATE, id_of, name_of, number
from tests.support.router.paging import Caller, lived

LAYOUT: Final = Layout(2, (("h", 0), ("stays", 0), ("a", 0), ("b", 1), ("wallet", 1), ("other", 0)))


def describe(result: AccountResult) -> str:
    if fault := result.HasField("fault") and fault_from_status(result.fault):
        return f"{fault.field}: {fault.message}"
    assert result.knows_owners, "clients of release 0.5.0 require this field"
    return Outcome(result.outcome).name + " replayed" * result.replayed


async def create_wallet(caller: Caller, **fields: Any) -> str:
    request = api.CreateAccountsRequest(accounts=[Account(id=id_of("wallet"), ledger=1, **fields)])
    return describe((await caller.ask(request, api.CreateAccountsResponse)).results[0])


async def update_wallet(caller: Caller, update_id: str, version: int, **fields: Any) -> str:
    update = AccountUpdate(id=id_of(update_id), account=id_of("wallet"), ledger=1, expected_version=version, **fields)
    response = await caller.ask(api.UpdateAccountsRequest(updates=[update]), api.UpdateAccountsResponse)
    return describe(response.results[0])


async def read_wallet(caller: Caller) -> AccountState:
    response = await caller.ask(api.GetAccountsRequest(ids=[id_of("wallet")]), api.GetAccountsResponse)
    return response.accounts[0].state


async def find_accounts(caller: Caller, **fields: Any) -> list[str]:
    response = await caller.ask(ListAccountsRequest(**fields), ListAccountsResponse)
    return [name_of(result.state.account.id) for result in response.accounts]


async def expect(caller: Caller, script: str) -> None:
    lines = read_lines(script)
    for line, response in zip(lines, await caller.play_on(lines), strict=True):
        assert line.right in (None, response), f"{line}: {response}"


def test_block_reasons_change_independently_of_other_texts_and_are_compared_on_a_retry() -> None:
    async def check(caller: Caller) -> None:
        fields = {"description": "main", "metadata": {"kind": "x"}, "reference_text": "c-17", "credit_block": "KYC=due"}
        assert await create_wallet(caller, **fields) == "ACCOUNT_CREATED"
        assert await update_wallet(caller, "u1", 1, debit_block="order 7") == "ACCOUNT_UPDATED"
        account = (await read_wallet(caller)).account
        assert (account.debit_block, account.credit_block) == ("order 7", "KYC=due")
        assert (account.description, dict(account.metadata), account.reference_text) == ("main", {"kind": "x"}, "c-17")
        assert await find_accounts(caller, metadata={"kind": "x"}) == ["wallet"]
        assert await find_accounts(caller, reference_text="c-17") == ["wallet"]
        assert await find_accounts(caller, metadata={"debits": "order 7"}) == []
        changes = {"debit_block": "order 8", "credit_block": "", "metadata": {"tier": "2"}, "balance_max": uint128(90)}
        assert (
            await update_wallet(caller, "u2", 2, credit_limits=Limits(day_max=uint128(70)), **changes)
            == "ACCOUNT_UPDATED"
        )
        assert await update_wallet(caller, "u1", 1, debit_block="order 7") == "ACCOUNT_UPDATED replayed"
        assert await update_wallet(caller, "u1", 1, debit_block="order 9") == "ID_REUSED_WITH_DIFFERENT_REFERENCE"
        assert await create_wallet(caller, **fields) == "ACCOUNT_CREATED replayed"
        assert await create_wallet(caller, balance_max=uint128(1), **fields) == "ID_REUSED_WITH_DIFFERENT_AMOUNT"
        account = (await read_wallet(caller)).account
        assert (account.debit_block, account.credit_block, account.description) == ("order 8", "", "main")
        assert dict(account.metadata) == {"tier": "2"}
        assert (number(account.balance_max), number(account.credit_limits.day_max)) == (90, 70)
        assert await update_wallet(caller, "u3", 3, debit_block="") == "ACCOUNT_UPDATED"
        assert not (await read_wallet(caller)).account.debit_block

        for fields, message in (
            ({"debit_block": "x" * 257}, "debit_block: "),
            ({"credit_block": "two\nlines"}, "credit_block: "),
            ({"balance_max": uint128(1 << 127)}, "must be below 2^127"),
            ({"add_balance_limit": "ACCOUNT_FLAG_FROZEN"}, "add_balance_limit is 4"),
            ({"redact": True}, "only a closed account"),
            ({"redact": True, "closed": True, "name": "kept"}, "cannot also set name"),
        ):
            assert message in await update_wallet(caller, "invalid", 4, **fields)
        flags = ["ACCOUNT_FLAG_CREDITS_MUST_NOT_EXCEED_DEBITS"]
        assert "cannot have balance_max" in await create_wallet(caller, flags=flags, balance_max=uint128(1))
        caller.cluster.judge_again()

    lived(LAYOUT, "", check)


@pytest.mark.parametrize("is_split", [False, True])
def test_redaction_removes_a_closed_account_from_searches_and_leaves_it_closed(is_split: bool) -> None:
    async def check(caller: Caller) -> None:
        texts = {"name": "Ann Lee", "description": "Elm Road", "metadata": {"phone": "5"}}
        await create_wallet(caller, **texts, debit_block="" if is_split else "deceased")
        await caller.say("split wallet" * is_split)
        assert await update_wallet(caller, "u1", 1, closed=True) == "ACCOUNT_UPDATED"
        assert await update_wallet(caller, "u2", 2, closed=True, name="") == "ACCOUNT_CLOSED"
        assert await find_accounts(caller, name="Ann*") == ["wallet"]
        assert await update_wallet(caller, "u3", 2, closed=True, redact=True) == "ACCOUNT_UPDATED"
        await create_wallet(caller, **texts, debit_block="" if is_split else "deceased")
        state = await read_wallet(caller)
        account = state.account
        assert state.redacted
        assert not (account.name or account.description or account.metadata or account.debit_block)
        assert await find_accounts(caller, name="Ann*") == await find_accounts(caller, metadata={"phone": "5"}) == []
        await expect(caller, "post a wallet 1 id=t => CREDIT_ACCOUNT_CLOSED")

    lived(LAYOUT, "", check)


def test_a_page_token_from_before_a_redaction_does_not_find_the_removed_name() -> None:
    async def check(caller: Caller) -> None:
        await caller.say("account other label=Ann:1\naccount wallet label=Ann:2")
        redaction = "update wallet id=u version=1 closed redact"
        pages = await caller.pages(ListAccountsRequest(name="Ann*"), ListAccountsResponse, redaction)
        assert [name_of(result.state.account.id) for page in pages for result in page.accounts] == ["other"]

    lived(Layout(1), "", check)


def test_account_with_controls_cannot_be_split_and_a_split_account_gets_no_new_limit() -> None:
    script = """
        account wallet balance_max=5
        split wallet => no answer: BUCKETS_INVALID
        update wallet version=1 id=u1 balance_max=none credit_block=review => ACCOUNT_UPDATED
        split wallet => no answer: BUCKETS_INVALID
        update wallet version=2 id=u2 credit_block=none => ACCOUNT_UPDATED
        split wallet
        update wallet version=3 id=u4 balance_max=5 => ACCOUNT_IS_SPLIT
        update wallet version=3 id=u5 limit=debits => ACCOUNT_IS_SPLIT
        update wallet version=3 id=u6 debit_block=none balance_max=none => ACCOUNT_UPDATED
        post a wallet 6 id=t1 => POSTED
    """
    lived(LAYOUT, "", lambda caller: expect(caller, script))


@pytest.mark.long
def test_the_copy_that_resharding_left_behind_becomes_a_bucket_with_the_current_limit_and_no_controls() -> None:
    names = [f"w{number}" for number in range(6)]

    async def check(caller: Caller) -> None:
        await caller.say("\n".join(f"account {name} debit_block=review" for name in names) + "\ngrow 0")
        for name in names:
            await caller.say(f"update {name} version=1 id=u{name} debit_block=none limit=debits\nsplit {name}")
            script = f"post a {name} 1 id=in{name} => POSTED\npost {name} a 2 id=out{name} => INSUFFICIENT_FUNDS"
            await expect(caller, script)
        source = caller.cluster.nodes[0].replica.machine.ledger_state
        flags = source.account_rows().reshape(-1).view(ACCOUNT_DTYPE)["flags"]
        assert (flags[flags & AccountFlag.SHARE != 0] & AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS).tolist() == [1] * 6
        caller.cluster.judge_again()

    lived(Layout(1, grows=(0,)), "", check)


def test_concurrent_credits_from_two_groups_fill_an_account_to_exactly_its_maximum() -> None:
    async def check(caller: Caller) -> None:
        await caller.say("account wallet balance_max=100\npost wallet a 9 id=paid\npost a wallet 9 id=back")
        lines = [f"& {'post' if n % 3 else 'reserve'} {'ab'[n % 2]} wallet 10 id=t{n}" for n in range(24)]
        responses = await caller.say("\n".join(lines))
        assert Counter(responses) == {"POSTED": 10, "CREDIT_LIMIT_EXCEEDED": 14}
        await expect(caller, "reverse wallet a all id=r of=paid => CREDIT_LIMIT_EXCEEDED")

    lived(LAYOUT, "", check)


def test_a_block_is_acknowledged_only_after_earlier_cross_group_payments_have_finished() -> None:
    async def check(caller: Caller) -> None:
        await caller.say("account wallet")
        caller.cluster.be_late(0, 0.2)
        payment = asyncio.create_task(caller.say("post wallet a 5 id=t"))
        ledger_state = caller.cluster.nodes[1].replica.machine.ledger_state
        while not ledger_state.open_transaction_count:
            await asyncio.sleep(0.001)
        assert await update_wallet(caller, "u", 1, debit_block="fraud") == "ACCOUNT_UPDATED"
        assert not ledger_state.open_transaction_count
        assert await payment == ["POSTED"]

    lived(LAYOUT, "", check)


def test_two_full_accounts_that_pay_each_other_across_groups_are_both_refused_for_their_maximum() -> None:
    async def check(caller: Caller) -> None:
        await caller.say("account wallet balance_max=0\naccount other balance_max=0")
        responses = await caller.say("post wallet other 5 id=t1\n& post other wallet 5 id=t2")
        assert [response.removesuffix(LATE) for response in responses] == ["CREDIT_LIMIT_EXCEEDED"] * 2

    lived(LAYOUT, "", check)
