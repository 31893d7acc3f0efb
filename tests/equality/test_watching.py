"""Tests that concurrent readers never see a partly applied payment, regardless of account placement."""

import asyncio

import pytest

from engine.core.formats.records import Flag
from engine.core.outcomes import Outcome
from postingengine.common import wire
from postingengine.common.amounts import uint128
from postingengine.v1 import account_pb2, finding_pb2, posting_service_pb2, transfer_pb2
from tests.equality.cluster import Cluster, Layout, cluster
from tests.equality.play import CALL_S, id_of, number
from tests.support.seeds import seeds

ACCOUNTS = ("payer", "shop", "fees")
LAYOUTS = (
    Layout(1, tuple((name, 0) for name in ACCOUNTS)),
    Layout(2, (("payer", 0), ("shop", 1), ("fees", 1))),
    Layout(2, (("payer", 0), ("shop", 1), ("fees", 0))),
    Layout(3, (("payer", 2), ("shop", 0), ("fees", 1))),
)
PAYMENTS = 15
PRICE, FEE = 9, 1


class Watched:
    """A payer whose account is frozen in the end, and who looks on."""

    def __init__(self, one: Cluster) -> None:
        self.cluster, self.is_over = one, False
        self.asked: list[str] = []
        self.booked_ns: list[int] = []
        self.seen = 0

    async def call(self, rpc, request):
        answer = getattr(posting_service_pb2, type(request).__name__.replace("Request", "Response"))
        return await self.cluster.call(rpc, request, answer, CALL_S)

    async def run(self) -> None:
        await self.cluster.start()
        accounts = [account_pb2.Account(id=id_of(name), ledger=1) for name in ACCOUNTS]
        await self.call(wire.CREATE_ACCOUNTS, posting_service_pb2.CreateAccountsRequest(accounts=accounts))
        watching = [asyncio.create_task(self.watch(name)) for name in ACCOUNTS]
        watching.append(asyncio.create_task(self.look_up()))
        paying = [asyncio.create_task(self.pay(f"{payer}-{number}")) for payer in "abc" for number in range(PAYMENTS)]
        while len(self.booked_ns) < PAYMENTS:
            await asyncio.sleep(0.001)
        frozen_ns = await self.freeze()
        before = await self.read("payer")
        await asyncio.gather(*paying)
        assert max(self.booked_ns) <= frozen_ns
        assert await self.read("payer") == before == (len(self.booked_ns) * (PRICE + FEE), 0)
        self.is_over = True
        await asyncio.gather(*watching)
        assert self.seen

    async def pay(self, name: str) -> None:
        """Pay a price and a fee, or neither."""
        await asyncio.sleep(self.cluster.rng.uniform(0, 0.2))
        self.asked.append(name)
        legs = [
            transfer_pb2.Transfer(
                id=id_of(name + to),
                debit_account=id_of("payer"),
                credit_account=id_of(to),
                amount=uint128(amount),
                ledger=1,
                kind=transfer_pb2.TRANSFER_KIND_POST,
                flags=[int(Flag.LINKED)] * (to == "shop"),  # type: ignore[list-item]
            )
            for to, amount in (("shop", PRICE), ("fees", FEE))
        ]
        answer = await self.call(wire.POST_TRANSFERS, posting_service_pb2.PostTransfersRequest(transfers=legs))
        if answer.results[0].outcome == Outcome.POSTED:
            self.booked_ns += [max(one.timestamp for one in answer.results)]

    async def freeze(self) -> int:
        update = account_pb2.AccountUpdate(
            id=id_of("freeze"), account=id_of("payer"), ledger=1, expected_version=1, frozen=True
        )
        answer = await self.call(wire.UPDATE_ACCOUNTS, posting_service_pb2.UpdateAccountsRequest(updates=[update]))
        assert answer.results[0].outcome == Outcome.ACCOUNT_UPDATED
        return int(answer.results[0].timestamp)

    async def read(self, name: str) -> tuple[int, int]:
        """What an account has posted on either side, and what it has reserved."""
        answer = await self.call(wire.GET_ACCOUNTS, posting_service_pb2.GetAccountsRequest(ids=[id_of(name)]))
        found = answer.accounts[0].state.balances
        posted = number(found.debits_posted) + number(found.credits_posted)
        return posted, number(found.debits_reserved) + number(found.credits_reserved)

    async def watch(self, name: str) -> None:
        whole = {"payer": PRICE + FEE, "shop": PRICE, "fees": FEE}[name]
        while not self.is_over:
            posted, reserved = await self.read(name)
            assert (posted % whole, reserved) == (0, 0), name

    async def look_up(self) -> None:
        while not self.is_over:
            ids = [id_of(name + to) for name in self.asked[-4:] for to in ("shop", "fees")]
            if ids:
                answer = await self.call(wire.GET_TRANSFERS, posting_service_pb2.GetTransfersRequest(ids=ids))
                stored = [one.stored for one in answer.transfers if one.WhichOneof("answer") == "stored"]
                assert all(one.outcome and one.chain_state != transfer_pb2.CHAIN_STATE_OPEN for one in stored)
                self.seen += len(stored)
            await asyncio.sleep(0.001)


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(1, 12))
@pytest.mark.parametrize("layout", LAYOUTS, ids=str)
def test_readers_never_see_a_partial_payment_or_a_payment_after_a_freeze(layout, seed):
    with cluster(seed, layout) as one:
        one.loop.run_until_complete(Watched(one).run())


async def _listed(one: Cluster) -> tuple[dict[bytes, int], dict[bytes, int], set[bytes]]:
    """Pay by one reference without pause, and list that by pages of two; return what was posted, and what was listed,
    each with its time, and what had been answered before the list was asked for."""
    watched, posted, listed, begun = Watched(one), dict[bytes, int](), dict[bytes, int](), asyncio.Event()
    await one.start()
    accounts = [account_pb2.Account(id=id_of(name), ledger=1) for name in ACCOUNTS]
    await watched.call(wire.CREATE_ACCOUNTS, posting_service_pb2.CreateAccountsRequest(accounts=accounts))

    async def pay(payee: str) -> None:
        if payee == "fees":  # its group has nothing to list at first
            await begun.wait()
        for count in range(PAYMENTS):
            paid = transfer_pb2.Transfer(
                id=id_of(f"{payee}{count}"),
                debit_account=id_of("payer"),
                credit_account=id_of(payee),
                amount=uint128(PRICE),
                ledger=1,
                kind=transfer_pb2.TRANSFER_KIND_POST,
                reference=id_of("r"),
            )
            answer = await watched.call(wire.POST_TRANSFERS, posting_service_pb2.PostTransfersRequest(transfers=[paid]))
            posted[paid.id] = answer.results[0].timestamp

    paying = [asyncio.create_task(pay(payee)) for payee in ACCOUNTS[1:]]
    while len(posted) < PAYMENTS // 2:
        await asyncio.sleep(0.001)
    before, request = set(posted), finding_pb2.ListTransfersRequest(reference=id_of("r"), page_size=2)
    while True:
        page = await one.call(wire.LIST_TRANSFERS, request, finding_pb2.ListTransfersResponse, CALL_S)
        begun.set()
        listed |= {found.transfer.id: found.timestamp for found in page.transfers}
        if not (token := page.next_page_token):
            break
        request.page_token = token
    await asyncio.gather(*paying)
    return posted, listed, before


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("layout", LAYOUTS, ids=str)
def test_transfer_list_has_no_gaps_up_to_its_last_booking_time(layout):
    with cluster(1, layout) as one:
        posted, listed, before = one.loop.run_until_complete(_listed(one))
    assert before <= listed.keys()
    assert list(listed.values()) == sorted(listed.values())
    assert listed.keys() == {paid for paid, time_ns in posted.items() if time_ns <= max(listed.values())}
