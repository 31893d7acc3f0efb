"""Tests the filters of ListAccounts by status and balance."""

import asyncio

import pytest

from engine.rpc.faults import Reason
from engine.rpc.groups.group_client import FROM_SERVER
from engine.service.reading import account_search, state_scan
from postingengine.common.amounts import int128
from postingengine.v1.finding_pb2 import AccountStatus, ListAccountsRequest, ListAccountsResponse
from tests.equality.cluster import Layout
from tests.equality.play import CALL_S, Player, name_of
from tests.equality.reports import iterate_pages, play, read_reason, run

HUGE = 1 << 100
SCRIPT = f"""
account bank
account hot limit=debits overdraft=50
account a limit=debits overdraft=50 label=Ann
account b limit=credits overdraft=50
account c frozen label=Cy
account d
account e
account f debit_block=Fraud balance_max=5
account g credit_block=Sanctions
account h balance_max=5
split hot
post bank hot 70 id=t1 => POSTED
post hot a 20 id=t2 => POSTED
post hot b 20 id=t3 => POSTED
post a bank 21 id=t4 => POSTED
post bank e {HUGE} id=t5 => POSTED
update d id=u version=1 closed => ACCOUNT_UPDATED
"""
LAYOUT = Layout(2, (("bank", 0), ("hot", 0), ("a", 1), ("b", 1)), grows=(0,))
FROZEN, CLOSED = AccountStatus.ACCOUNT_STATUS_FROZEN, AccountStatus.ACCOUNT_STATUS_CLOSED
EXPECTED = (
    ({"statuses": [FROZEN]}, "c"),
    ({"statuses": [CLOSED, FROZEN]}, "c d"),
    ({"statuses": [AccountStatus.ACCOUNT_STATUS_ACTIVE], "balance_max": int128(0)}, "a bank h"),
    ({"statuses": [AccountStatus.ACCOUNT_STATUS_DEBITS_BLOCKED]}, "f"),
    ({"statuses": [AccountStatus.ACCOUNT_STATUS_CREDITS_BLOCKED]}, "g"),
    ({"overdrawn": True}, "a b"),
    ({"overdrawn": True, "name": "*"}, "a"),
    ({"balance_min": int128(30), "balance_max": int128(30)}, "hot"),  # Its buckets have 70 and -40.
    ({"balance_min": int128(31)}, "e"),
    ({"balance_min": int128(HUGE + 1)}, ""),
    ({"balance_max": int128(-HUGE)}, "bank"),
    ({"balance_min": int128(-1), "balance_max": int128(-1)}, "a"),
)


async def list_names(player: Player, **fields) -> str:
    pages = [page async for page in iterate_pages(player, ListAccountsRequest(**fields))]
    assert all(page.is_filtered_by_state for page in pages)
    return " ".join(sorted(name_of(account.state.account.id) for page in pages for account in page.accounts))


@pytest.mark.long
@pytest.mark.parametrize("leaders", ["current", "earlier release"])
def test_filters_select_the_same_accounts_on_any_page_size_and_after_resharding(leaders, monkeypatch):
    monkeypatch.setattr(state_scan, "ROWS_PER_JOB", 2)
    monkeypatch.setattr(account_search, "SCAN_ROWS_MAX", 4)
    if leaders == "earlier release":
        monkeypatch.setattr(account_search, "parse_state_filter", lambda _: None)

    async def test(player: Player) -> None:
        for page_size in (0, 1):
            for fields, expected in EXPECTED:
                assert await list_names(player, page_size=page_size, **fields) == expected, fields
            await player.cluster.grow()

    run(LAYOUT, SCRIPT, test)


def test_filter_sees_an_acknowledged_payment_whose_participant_has_not_committed_yet():
    async def test(player: Player) -> None:
        async def delay_steps(caller, address, method, *rest):
            if is_acknowledged and method.endswith("/Step"):
                await asyncio.sleep(0.3)
            return await send(caller, address, method, *rest)

        send, player.cluster.wire.call = player.cluster.wire.call, delay_steps
        is_acknowledged = False
        await play(player, "post bank a 900 id=late + post a bank 1 id=fee => POSTED")
        is_acknowledged = True
        assert any(node.replica.machine.ledger_state.open_transaction_count for node in player.cluster.begun)
        reads = (list_names(player, balance_min=int128(amount), balance_max=int128(amount)) for amount in amounts)
        assert await asyncio.gather(*reads) == ["a", "bank"]

    amounts = 898, -HUGE - 49 - 899
    run(LAYOUT, SCRIPT, test)


def test_node_skips_other_accounts_and_does_not_claim_to_have_filtered_a_split_account():
    async def test(player: Player) -> None:
        request = ListAccountsRequest(balance_min=int128(HUGE + 1), page_size=1).SerializeToString()
        method, address = "/postingengine.v1.PostingService/ListAccounts", player.cluster.nodes[0].address
        data = await player.cluster.wire.call("", address, method, request, CALL_S, (FROM_SERVER,))
        page = ListAccountsResponse.FromString(data)
        assert [name_of(account.state.account.id) for account in page.accounts] == ["hot"]
        assert not page.is_filtered_by_state and not page.next_page_token
        for fields in ({"statuses": [0]}, {"statuses": [9]}, {"balance_min": int128(1), "balance_max": int128(0)}):
            assert await read_reason(player, ListAccountsRequest(**fields)) == Reason.VALUE_OUT_OF_RANGE

    run(LAYOUT, SCRIPT, test)
