"""The outage of one group reaches only the requests that need that group."""

import asyncio
import math

import grpc
import pytest

from engine.rpc.faults import Fault, Logged, fault_from_rpc_error, fault_from_status
from engine.rpc.groups import outages
from postingengine.common.amounts import signed
from postingengine.finding import transfers_request
from postingengine.v1 import posting_service_pb2 as api
from postingengine.v1.finding_pb2 import ListTransfersRequest, ListTransfersResponse
from router.posting.rounds import RUN_POSTS_MIN
from router.split import partial_reads
from tests.equality.acts import read_lines
from tests.equality.cluster import ROUTER, Layout
from tests.equality.play import id_of, outcome_of, transfers_of
from tests.support.router.paging import lived, without_location

LAYOUT = Layout(3, (("a", 1), ("stays", 1), ("h", 2), ("b", 0)))
VICTIM, ATTEMPT_S = 0, 3.0
"""The group of account b, and the timeout of a client's attempt."""
HISTORY = """
post a b 50 id=paid
reverse a b 5 id=back1 of=paid
post a h 7 id=leg1 + post a b 8 id=leg2
reserve a b 20 id=captured
commit a b 15 id=capture of=captured
reverse a b 3 id=back2 of=capture
reserve a b 9 id=released
release a b 0 id=release of=released
reserve a b 30 id=open
post b a 4 id=received
reverse a b 6 id=back3 of=paid
wait 1
"""
FAILURES = pytest.mark.parametrize("failure", ["killed", "frozen"])


async def call(caller, request, timeout_s=ATTEMPT_S):
    """Return the response to one request, or its fault."""
    rpc = type(request).__name__.removesuffix("Request")
    response_type = getattr(api, f"{rpc}Response", ListTransfersResponse)
    try:
        return await caller.cluster.call(rpc, request, response_type, timeout_s)
    except grpc.aio.AioRpcError as error:
        return fault_from_rpc_error(error)


def post(*lines):
    return api.PostTransfersRequest(
        transfers=[transfer for line in read_lines("\n".join(lines)) for transfer in transfers_of(*line.act.chains)]
    )


def read(name):
    return api.GetAccountsRequest(ids=[id_of(name)])


async def take_down(caller, failure="killed", first_request=None):
    """Take the victim away, and let the router notice."""
    if failure == "killed":
        caller.cluster.nodes[VICTIM].crash()
    else:
        caller.cluster.wire.cut |= {
            (sender, caller.cluster.nodes[VICTIM].address) for sender in caller.cluster.wire.endpoints
        }
    assert isinstance(await call(caller, first_request or read("b")), Fault)


async def bring_back(caller, failure="killed"):
    caller.cluster.wire.heal()
    if failure == "killed":
        await caller.cluster.nodes[VICTIM].start()


def record_calls(caller, rpc):
    """Return a list that collects the group of each of the router's calls to `rpc`."""
    cluster, groups = caller.cluster, []
    send = cluster.wire.call

    def record(sender, address, method, *arguments):
        if sender == ROUTER and method.endswith(f"/{rpc}"):
            groups.extend(node.group for node in cluster.nodes if node.address == address)
        return send(sender, address, method, *arguments)

    cluster.wire.call = record
    return groups


def count_open(caller):
    return sum(node.replica.machine.ledger_state.open_transaction_count for node in caller.cluster.nodes[1:])


@pytest.mark.long
@FAILURES
def test_nothing_is_prepared_for_a_group_that_is_down(failure):
    async def scenario(caller):
        await take_down(caller, failure)
        requests = [
            post("post a b 1 id=single"),
            post("post a h 1 id=first + post b h 1 id=second"),
            post("commit a b 1 id=late of=open"),
            *(post(*(f"{kind} a b 1 id={kind}{n}" for n in range(RUN_POSTS_MIN))) for kind in ("post", "reserve")),
        ]
        for request in requests:
            fault = await call(caller, request)
            assert (outages.is_outage(fault), fault.group, fault.logged) == (True, VICTIM, Logged.UNKNOWN)
            assert count_open(caller) == 0
        await bring_back(caller, failure)
        await asyncio.sleep(2)
        for request in requests:
            assert set(map(outcome_of, (await call(caller, request)).results)) == {"POSTED"}

    lived(LAYOUT, HISTORY, scenario)


def test_prepares_are_withheld_from_the_first_failed_call():
    async def scenario(caller):
        caller.cluster.nodes[VICTIM].crash()
        await call(caller, read("b"), 0.1)
        assert outages.is_outage(await call(caller, post("post a b 1 id=t")))
        assert count_open(caller) == 0

    lived(LAYOUT, "", scenario)


def test_retry_gets_its_outcome_from_the_coordinator_while_the_payers_group_is_down():
    async def scenario(caller):
        await take_down(caller)
        return (await call(caller, post("post b a 4 id=received"))).results

    (result,) = lived(LAYOUT, HISTORY, scenario)
    assert (outcome_of(result), result.replayed) == ("POSTED", True)


@FAILURES
def test_only_a_bounded_number_of_requests_with_long_deadlines_wait_for_the_group(failure, monkeypatch):
    monkeypatch.setattr(outages, "WAITING_CALLS_MAX", 3)

    async def scenario(caller):
        await take_down(caller, failure)
        reads, waiting = record_calls(caller, "GetAccounts"), []
        assert outages.is_outage(await call(caller, read("b")))
        for request in (post("post a b 1 id=t", "post h b 1 id=u"), post("post a b 1 id=v"), post("post b a 1 id=w")):
            waiting.append(asyncio.create_task(call(caller, request, 30)))
            await asyncio.sleep(0.5)
        assert outages.is_outage(await call(caller, read("b"), 30))
        assert (reads, count_open(caller)) == ([], 0)
        await bring_back(caller, failure)
        return [outcome_of(result) for response in await asyncio.gather(*waiting) for result in response.results]

    assert lived(LAYOUT, "", scenario) == ["POSTED"] * 4


@pytest.mark.long
def test_money_that_was_prepared_before_the_outage_stays_reserved_and_its_reads_are_rejected():
    async def scenario(caller):
        await take_down(caller, first_request=post("post a b 5 id=t"))
        await asyncio.sleep(40)
        fault = await call(caller, read("a"))
        assert (outages.is_outage(fault), fault.group, count_open(caller)) == (True, VICTIM, 1)
        await bring_back(caller)
        return (await call(caller, read("a"), 30)).accounts[0].state.balances.debits_posted.low

    assert lived(LAYOUT, "", scenario) == 5


@pytest.mark.long
@pytest.mark.parametrize("payee", ["stays", "h"], ids=["in one group", "across groups"])
def test_payment_that_depends_on_an_open_transaction_gets_the_outage_fault_unless_it_can_wait(payee):
    async def scenario(caller):
        await take_down(caller, "frozen", post("post wallet b 30 id=open"))
        await asyncio.sleep(10)
        request = post(f"post wallet {payee} 90 id=blocked")
        for request.shared in (True, False):
            result = await asyncio.wait_for(call(caller, request), ATTEMPT_S / 3)
            fault = result if isinstance(result, Fault) else fault_from_status(result.results[0].fault)
            assert (outages.is_outage(fault), fault.group) == (True, VICTIM)
        assert outcome_of(*(await call(caller, post(f"post wallet {payee} 5 id=covered"))).results) == "POSTED"
        waiting = asyncio.create_task(call(caller, request, 30))
        await asyncio.sleep(6)
        await bring_back(caller, "frozen")
        return outcome_of(*(await waiting).results)

    layout = LAYOUT._replace(homes=(*LAYOUT.homes, ("wallet", 1)))
    assert lived(layout, "account wallet limit=debits\npost a wallet 100 id=funds", scenario) == "INSUFFICIENT_FUNDS"


def test_ledgers_are_read_from_a_group_that_is_up():
    async def scenario(caller):
        await take_down(caller, "frozen")
        groups = record_calls(caller, "ListLedgers")
        return len((await call(caller, api.ListLedgersRequest(), 30)).ledgers), groups

    assert lived(LAYOUT, "", scenario) == (2, [1])


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("newest_first", [False, True])
def test_pages_equal_the_coordinators_records_and_the_newest_page_needs_no_coordinator(newest_first):
    async def scenario(caller):
        lookups = record_calls(caller, "GetTransfers")
        filters = {"kinds": ["TRANSFER_KIND_POST"]}, {"side": "ENTRY_SIDE_DEBIT"}, {"amount_min": {"low": 7}}
        for options in ({}, {"page_size": 3}, *filters):
            request = transfers_request({"account": id_of("a"), "newest_first": newest_first}, 0)
            request.MergeFrom(ListTransfersRequest(**options))
            listed = [
                stored for page in await caller.pages(request, ListTransfersResponse, "") for stored in page.transfers
            ]
            assert options or (len(listed), lookups) == (12, [])
            records = await call(caller, api.GetTransfersRequest(ids=[stored.transfer.id for stored in listed]))
            assert without_location(listed) == without_location([item.stored for item in records.transfers])

    lived(LAYOUT, HISTORY, scenario)


def test_finished_history_is_readable_while_its_coordinator_is_down():
    async def scenario(caller):
        page = ListTransfersRequest(account=id_of("a"))
        holds = api.GetTransfersRequest(ids=map(id_of, ("captured", "released", "expired")))

        async def read_history():
            records = [item.stored for item in (await call(caller, holds)).transfers]
            return without_location([*(await call(caller, page)).transfers, *records])

        before = await read_history()
        await take_down(caller)
        assert await read_history() == before
        (lookup,) = (await call(caller, api.GetTransfersRequest(ids=[id_of("open")]))).transfers
        assert outages.is_outage(fault_from_status(lookup.fault))

    lived(LAYOUT, f"{HISTORY}reserve a b 2 id=expired timeout=1\nwait 4", scenario)


def test_page_never_shows_a_hold_as_open_that_its_coordinator_may_have_ended():
    async def scenario(caller):
        caller.cluster.be_late(VICTIM, math.inf)
        await call(caller, post("commit a b 5 id=unreported of=captured"))
        for name in ("a", "h"):
            assert (await call(caller, ListTransfersRequest(account=id_of(name)))).group == VICTIM

    lived(LAYOUT, "reserve a b 5 id=captured\nreserve h b 5 id=expired timeout=2", scenario)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("account", ["stays", "b"], ids=["home is up", "home is down"])
def test_partial_read_reports_the_money_in_the_reachable_buckets(account):
    layout = LAYOUT._replace(homes=(*LAYOUT.homes, ("shop", dict(LAYOUT.homes)[account])))
    history = """
    account shop limit=debits
    split shop
    post b shop 100 id=far
    post h shop 7 id=near
    post shop a 60 id=needs_a_move
    wait 1
    """

    async def scenario(caller):
        request = api.GetAccountsRequest(ids=map(id_of, ("shop", "a")), with_buckets=True)
        buckets = [bucket.balances.balance.low for bucket in (await call(caller, request)).accounts[0].buckets]
        request.MergeFrom(api.GetAccountsRequest(consistency={"stale": {}}, return_partial_success=True))
        shop, _ = (await call(caller, request)).accounts
        assert (shop.missing, shop.state.balances.balance.low) == ([], 47)
        await take_down(caller, "frozen", post("post h shop 2 id=credit + post a b 5 id=debit"))
        shop, payer = (await call(caller, request, 30)).accounts
        assert (shop.missing, shop.state.balances.balance.low) == ([VICTIM], sum(buckets[1:]))
        assert (payer.missing, payer.state.balances.debits_under_way.low) == ([], 5)
        assert shop.state.balances.HasField("credits_under_way")
        del request.ids[1:]
        for is_stale in (True, False):
            request.return_partial_success = not is_stale
            result = await call(caller, request)
            fault = result if isinstance(result, Fault) else fault_from_status(result.accounts[0].fault)
            assert (fault.group, "partial read" in fault.message) == (VICTIM, is_stale)
            request.consistency.Clear()

    lived(layout, history, scenario)


@pytest.mark.long
@pytest.mark.parametrize(
    ("slow_group", "readings_max"), [(1, partial_reads.READINGS_MAX), (2, 2)], ids=["late commit", "late read"]
)
@pytest.mark.parametrize(("limit", "sign"), [("debits", 1), ("credits", -1)])
def test_partial_read_never_counts_a_move_between_buckets_twice(limit, sign, slow_group, readings_max, monkeypatch):
    monkeypatch.setattr(partial_reads, "READINGS_MAX", readings_max)
    sale, payout = (" ".join(accounts[::sign]) for accounts in (["a", "shop"], ["shop", "h"]))
    request = api.GetAccountsRequest(ids=[id_of("shop")], consistency={"stale": {}}, return_partial_success=True)

    async def scenario(caller):
        async def call_after(delay_s, request):
            await asyncio.sleep(delay_s)
            return await call(caller, request, 30)

        async def deliver_late(sender, address, *arguments, send=caller.cluster.wire.call):
            if address == caller.cluster.nodes[slow_group].address and (sender == ROUTER) == (slow_group == 2):
                await asyncio.sleep(0.05)  # The steps reach the source late, or the reads reach the destination late.
            return await send(sender, address, *arguments)

        await take_down(caller, "frozen")
        caller.cluster.wire.call = deliver_late
        reads = [call_after(index / 30, request) for index in range(50)]
        payment, *responses = await asyncio.gather(call_after(0.2, post(f"post {payout} 10 id=out")), *reads)
        assert outcome_of(*payment.results) == "POSTED"
        return [response.accounts[0].state.balances for response in responses]

    layout = LAYOUT._replace(homes=(*LAYOUT.homes, ("shop", 1)))
    balances = lived(layout, f"account shop limit={limit}\nsplit shop\npost {sale} 100 id=sale\nwait 1", scenario)
    for amounts in ([sign * signed(item.balance) for item in balances], [signed(item.available) for item in balances]):
        assert (amounts[0], max(amounts), amounts[-1]) == (100, 100, 90)


def test_split_shop_is_paid_and_pays_out_while_its_home_group_is_down():
    async def scenario(caller):
        await take_down(caller)
        lines = "post a b 9 id=sale", "reserve h b 5 id=hold", "commit h b 5 id=capture of=hold", "post b a 2 id=out"
        return [outcome_of(*(await call(caller, post(line), 1)).results) for line in lines]

    assert lived(LAYOUT, "split b", scenario) == ["POSTED"] * 4
