"""Tests how `groups advise` and `groups add --check` find the accounts that cause cross-group transfers."""

import json
import time
from pathlib import Path

import msgspec
import pytest

from cli.admin.groups import AccountCrossingStats, count_crossings
from operations.common.values import format_timestamp, id_text
from postingengine import Account, AsyncClient, id_of_name
from postingengine.v1.transfer_pb2 import TRANSFER_FLAG_LINKED
from tests.support.clusters.running_cluster import running, two_groups

SHOP, FEES, OTHER = b"shop", b"fees", b"other"


def test_cross_group_transfer_is_attributed_to_its_busier_account() -> None:
    pairs = [(SHOP, FEES)] * 3 + [(SHOP, OTHER)] * 2 + [(OTHER, FEES)]
    counted = count_crossings(pairs, {SHOP: 0, FEES: 1, OTHER: 1}.__getitem__, 10)
    assert (counted.transfers, counted.crossing) == (6, 5)
    assert counted.accounts == [AccountCrossingStats(SHOP, 5, 5, 2)]


@pytest.mark.long
async def test_both_commands_advise_the_same_splits_by_name(tmp_path: Path) -> None:
    (tmp_path / "cluster.yml").write_bytes(msgspec.yaml.encode(config := two_groups(tmp_path)))
    async with running(config) as cluster, AsyncClient(config.routers[0].grpc) as client:
        fees, limited, customers = id_of_name("fees"), id_of_name("limited"), cluster.accounts(0, 150)
        customers += cluster.accounts(1, 150)
        accounts = [Account(fees, 1, name="fees"), Account(limited, 1, balance_max=10**9)]
        (await client.create_accounts([*accounts, *(Account(customer, 1) for customer in customers)])).results()
        await cluster.post(*(cluster.pay(payer, payee.bytes) for payer in customers for payee in (fees, limited)))
        commands = ("groups", "advise"), ("groups", "add", "--check", "--split", "0", "--folder", str(tmp_path))
        advice, check = [json.loads(await cluster.command(*words, "--json")) for words in commands]
        expected = [{"account": id_text(fees.bytes), "name": "fees", "payments": 300, "now": True}]
        assert advice["split"] == check["split"] == expected
        assert advice["split_gain_max"] == check["split_now"]["gain_max"] > 1
        assert sorted(account["advice"] for account in advice["accounts"]) == ["near", "split"]
        for words in commands:
            lines = (await cluster.command(*words)).splitlines()
            assert ["name:fees", "300", "now"] in map(str.split, lines)


@pytest.mark.long
async def test_groups_advise_reports_only_accounts_that_are_not_split(tmp_path: Path) -> None:
    async with running(two_groups(tmp_path)) as cluster:
        (shop, fees), (customer, buyer) = cluster.accounts(0, 2), cluster.accounts(1, 2)
        await cluster.node.make_accounts(shop, fees, customer, buyer)
        paid = [cluster.pay(customer, shop) for _ in range(3)] + [cluster.pay(buyer, fees) for _ in range(4)]
        await cluster.post(*paid, cluster.pay(shop, fees))
        told = json.loads(await cluster.command("groups", "advise", "--json"))
        assert (told["transfers"], told["crossing"]) == (8, 7)
        assert [(one["crossing"], one["partners"], one["advice"]) for one in told["accounts"]] == [
            (4, 1, "near"),
            (3, 1, "near"),
        ]
        await cluster.split(fees)
        told = json.loads(await cluster.command("groups", "advise", "--json"))
        assert [one["crossing"] for one in told["accounts"]] == [3]
        assert ", 3 were between accounts" in await cluster.command("groups", "advise")
        assert [line.split() for line in (await cluster.command("groups", "list")).splitlines()[1:]] == [
            ["0", "2", "2048"],
            ["1", "2", "2048"],
        ]


@pytest.mark.long
async def test_groups_add_with_check_forecasts_the_cutover_and_changes_nothing(tmp_path: Path) -> None:
    (path := tmp_path / "cluster.yml").write_bytes(text := msgspec.yaml.encode(config := two_groups(tmp_path)))
    async with running(config) as cluster:
        shop, fees, *customers = cluster.accounts(0, 152)
        await cluster.node.make_accounts(shop, fees, *customers)
        for customer in customers:
            await cluster.post(cluster.pay(customer, shop, flags=[TRANSFER_FLAG_LINKED]), cluster.pay(shop, fees))
        await cluster.split(fees)
        arguments = ("groups", "add", "--check", "--split", "0", "--folder", str(tmp_path))
        result = json.loads(await cluster.command(*arguments, "--json"))
        assert (result["payments"], result["helps"]) == (150, "after_splits")
        assert 45 < result["added"]["crossing"] < 105
        assert result["now"]["crossing"] == result["added_and_split"]["crossing"] == 0
        assert result["split"] == [{"account": id_text(shop), "name": "", "payments": 150, "now": False}]
        assert (result["sample"]["transfers"], result["sample"]["read_rows"]) == (300, result["sample"]["period_rows"])
        assert "only after these accounts are split" in await cluster.command(*arguments)
    assert path.read_bytes() == text


@pytest.mark.long
async def test_sample_covers_the_whole_period_and_is_reported(tmp_path: Path) -> None:
    async with running(two_groups(tmp_path)) as cluster:
        (shop, fees), (customer,) = cluster.accounts(0, 2), cluster.accounts(1, 1)
        await cluster.node.make_accounts(shop, fees, customer)
        await cluster.post(*(cluster.pay(shop, fees) for _ in range(2000)))
        middle = format_timestamp(time.time_ns())
        await cluster.post(*(cluster.pay(customer, shop) for _ in range(2000)))
        advice = json.loads(await cluster.command("groups", "advise", "--transfers", "1000", "--json"))
        assert 0.4 < advice["crossing"] / advice["transfers"] < 0.6
        assert advice["transfers"] <= advice["sample"]["read_rows"] <= 1000 < advice["sample"]["period_rows"]
        assert advice["sample"]["first"] < middle < advice["sample"]["last"]
        text = await cluster.command("groups", "advise", "--from", middle)
        assert text.startswith("read all ")
        assert ": 2000 transfers, booked from " in text
