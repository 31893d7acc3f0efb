"""Tests the accounts, payments and ids of each layout, and the division of the routers among the clients."""

from types import SimpleNamespace
from uuid import UUID

import pytest

from bench.harness.flows.catalog import FLOWS, Flows
from bench.harness.flows.client_ledger import ClientConnector, _ClientLedger
from bench.harness.flows.wallet import KEY_BYTES, SHOPS
from bench.harness.scale_out.cluster_run import assign_routers
from bench.harness.scale_out.layouts import AUTOMATIC, PARTITIONED, TUNED, UNTUNED
from postingengine import Transfer, as_id, key_legs, legs_from_sources
from postingengine.common.ids import has_placement_key


class RecordingClient:
    """Accepts every payment, and keeps the legs of each."""

    def __init__(self) -> None:
        self.chains: list[list[Transfer]] = []

    async def post_chain(self, legs):
        self.chains.append(legs)
        return [SimpleNamespace(posted=True, moved=0)] * len(legs)

    async def post(self, debit, credit, amount, *, id, **_):
        return (await self.post_chain([Transfer(debit, credit, amount, 1, id=id)]))[0]

    reserve = post

    async def commit(self, _, *arguments, **fields):
        return await self.post(*arguments, **fields)

    async def post_from(self, sources, credit, amount, *, ledger, id, keyed_legs):
        legs = legs_from_sources(sources, Transfer(sources[0], credit, amount, ledger, id=id))
        return await self.post_chain(key_legs(legs) if keyed_legs else legs)


async def record_payments(wallet, *clients):
    clients = clients or [RecordingClient()]
    flows = Flows(_ClientLedger(clients, "EUR"), wallet, 1, 1)
    for name in ("person", "described", "fee", "card", "promo", "refund") * 10:
        await FLOWS[name](flows)
    return clients[0].chains


def read_key(id) -> bytes:
    return as_id(id)[KEY_BYTES]


async def test_partitioned_payments_and_deposits_stay_within_their_tenant() -> None:
    wallet = PARTITIONED.build_wallet("test", 107, None, 1, None)
    chains = [*await record_payments(wallet), *([wallet.build_deposit(number)] for number in range(214))]
    keys = [{read_key(id) for leg in legs for id in (leg.id, leg.debit, leg.credit)} for legs in chains]
    assert {len(chain_keys) for chain_keys in keys} == {1}
    assert len(set().union(*keys)) == len(wallet.fee_accounts) == 5


@pytest.mark.parametrize("layout", [TUNED, AUTOMATIC])
async def test_every_id_has_the_key_of_the_paying_customer(layout) -> None:
    wallet = layout.build_wallet("test", 20, 3, 1, None)
    for legs in await record_payments(wallet):
        (key,) = {read_key(leg.debit) for leg in legs if has_placement_key(as_id(leg.debit))}
        assert {read_key(leg.id) for leg in legs} == {key}


@pytest.mark.parametrize(("layout", "id_kind"), [(UNTUNED, None), (PARTITIONED, "named")])
async def test_named_ids_have_no_key(layout, id_kind) -> None:
    chains = await record_payments(layout.build_wallet("test", 20, 3, 1, id_kind))
    assert not any(has_placement_key(as_id(leg.id)) for legs in chains for leg in legs)


@pytest.mark.parametrize("layout", [PARTITIONED, TUNED, UNTUNED])
def test_preloaded_deposits_equal_those_that_the_flows_retry(layout) -> None:
    wallet = layout.build_wallet("test", 50, 3, 1, None)
    (batch,) = wallet.generate_preload()
    deposits = [(*(UUID(bytes=id.tobytes()) for id in ids), amount) for *ids, amount in zip(*batch, strict=True)]
    assert deposits == [wallet.build_deposit(number) for number in range(100)]
    assert len({deposit[0] for deposit in deposits}) == 100


def test_unsplit_shops_of_the_tuned_layout_get_two_purchases_in_fifteen() -> None:
    weights = TUNED.build_wallet("test", 2, 500, 1, None).shop_weights
    assert sum(weights[SHOPS:]) / sum(weights) == pytest.approx(2 / 15)


async def test_connections_get_equal_parts_of_the_requests() -> None:
    clients = RecordingClient(), RecordingClient()
    await record_payments(UNTUNED.build_wallet("test", 20, 3, 1, None), *clients)
    assert [len(client.chains) for client in clients] == [40, 40]


@pytest.mark.parametrize(("count", "parts"), [(1, ["abcd"]), (2, ["ac", "bd"]), (4, [*"abcd"]), (6, [*"abcdab"])])
def test_routers_are_divided_among_the_clients(count: int, parts: list[str]) -> None:
    connectors = assign_routers(ClientConnector(None, tuple("abcd"), "EUR"), count)
    assert ["".join(connector.addresses) for connector in connectors] == parts
