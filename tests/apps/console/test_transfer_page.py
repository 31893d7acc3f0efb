"""The console shows a transfer's chain, the direction of a reversal, and which listed transfers were refused."""

import re
from pathlib import Path

import pytest

from apps.console import paging
from engine.config import SecurityConfig
from engine.rpc.tls.certificates import client_name
from operations.common.credentials import OPERATOR
from operations.common.values import id_text
from operations.local_cluster.certificates import build_client_specs, issue_certificates
from postingengine import Outcome
from postingengine.v1.transfer_pb2 import TransferFlag, TransferKind
from tests.support.apps.console_server import console
from tests.support.apps.console_visitors import GRANTED, grant_roles
from tests.support.clusters.running_cluster import Running, running, two_groups
from tests.support.clusters.running_node import CLUSTER_ID, identity, write_cluster
from tests.support.security.secure_cluster import DAYS, secured, shown_by

BUYER, SHOP, FEES, DOLLARS = (identity(number) for number in range(1, 5))
LINKED = [TransferFlag.TRANSFER_FLAG_LINKED]


async def create_accounts(cluster: Running) -> None:
    for account, name in ((BUYER, "Buyer"), (SHOP, "Shop"), (FEES, "Fees")):
        await cluster.node.make_accounts(account, name=name)


def list_rows(page: str) -> list[str]:
    """Return the state, the accounts and the amount of each transfer in a page's tables."""
    rows = re.findall(r'<td data-label="state">(.*?)<td class="n" data-label="code">', page, re.DOTALL)
    return [" ".join(re.sub("<[^>]*>", " ", row).split()) for row in rows]


@pytest.mark.long
async def test_console_transfer_page_lists_linked_transfers_up_to_a_display_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = two_groups(tmp_path)
    write_cluster(config, tmp_path)
    async with running(config) as cluster, console(tmp_path) as browser:
        await create_accounts(cluster)
        legs = cluster.pay(BUYER, SHOP, 1000, flags=LINKED), cluster.pay(SHOP, FEES, 50)
        single = cluster.pay(BUYER, SHOP, 1)
        assert await cluster.post(*legs, single) == [Outcome.POSTED] * 3
        await browser.until(f"/transfer/{id_text(legs[1].id)}", "0.50 EUR")
        pages = [(await browser.get(f"/transfer/{id_text(leg.id)}")).text for leg in (*legs, single)]
        rows = ["posted Buyer Shop 10.00 EUR", "posted Shop Fees 0.50 EUR"]
        assert [list_rows(page) for page in pages] == [rows, rows, []]

        monkeypatch.setattr(paging, "PAGE_SIZE", 1)
        page = (await browser.get(f"/transfer/{id_text(legs[1].id)}")).text
        assert list_rows(page) == rows[:1]
        assert "1 to 1 of 2" in page


async def test_console_shows_a_reversal_in_the_opposite_direction_and_labels_refused_transfers(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    write_cluster(config, tmp_path)
    async with running(config) as cluster, console(tmp_path) as browser:
        await create_accounts(cluster)
        payment = cluster.pay(BUYER, SHOP, 1000, reference_text="order 7")
        refund, excess = (
            cluster.pay(BUYER, SHOP, amount, kind=TransferKind.TRANSFER_KIND_REVERSE, followed=payment.id)
            for amount in (300, 800)
        )
        for transfer in (payment, refund, excess):
            await cluster.post(transfer)
        await browser.until("/find?q=order+7", "8.00 EUR")
        assert list_rows((await browser.get("/find?q=order+7")).text) == [
            "refused amount exceeds original Shop Buyer 8.00 EUR",
            "refund Shop Buyer 3.00 EUR",
            "posted Buyer Shop 10.00 EUR",
        ]
        path = f"/transfer/{id_text(refund.id)}"
        await browser.until(path, "payer's balance then 7.00 EUR")
        parties = re.findall(r"<dt>(from|to)</dt><dd><a [^>]*>([^<]*)", (await browser.get(path)).text)
        assert parties == [("from", id_text(SHOP)), ("to", id_text(BUYER))]


@pytest.mark.long
async def test_console_hides_linked_transfers_in_ledgers_the_user_may_not_read(tmp_path: Path) -> None:
    config = secured(two_groups(tmp_path), tmp_path)
    write_cluster(config, tmp_path)
    assert isinstance(config.security, SecurityConfig)
    issue_certificates(Path(config.security.folder), CLUSTER_ID, build_client_specs(GRANTED), DAYS)
    operator, reader = (shown_by(config, client_name(name)) for name in (OPERATOR, "reader"))
    async with running(config, operator.credentials) as cluster:
        await cluster.node.make_accounts(BUYER, SHOP)
        await cluster.node.make_accounts(FEES, DOLLARS, ledger=2)
        euros, dollars = cluster.pay(BUYER, SHOP, 1000, flags=LINKED), cluster.pay(FEES, DOLLARS, 1100, ledger=2)
        assert await cluster.post(euros, dollars) == [Outcome.POSTED] * 2
        await grant_roles(cluster)
        async with console(tmp_path) as served:
            path = f"/transfer/{id_text(euros.id)}"
            await served.shown(operator.context).until(path, id_text(dollars.id))
            page = await served.shown(reader.context).get(path)
            assert (page.status, list_rows(page.text)) == (200, [])
            assert "Your role does not cover all accounts of this payment" in page.text
            assert id_text(dollars.id) not in page.text


async def test_console_heads_a_chain_with_its_amount_and_omits_legs_that_moved_nothing(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    write_cluster(config, tmp_path)
    async with running(config) as cluster, console(tmp_path) as browser:
        await create_accounts(cluster)
        empty = cluster.pay(FEES, SHOP, 4000, flags=[*LINKED, TransferFlag.TRANSFER_FLAG_BALANCING_DEBIT])
        paid = cluster.pay(BUYER, SHOP, 4000, flags=[TransferFlag.TRANSFER_FLAG_REMAINDER])
        assert await cluster.post(empty, paid) == [Outcome.POSTED] * 2
        await browser.until(f"/transfer/{id_text(empty.id)}", "40.00 EUR has moved")
        page = (await browser.get(f"/transfer/{id_text(empty.id)}")).text
        assert "The money has moved" not in page
        assert list_rows(page) == ["posted Buyer Shop 40.00 EUR"]
        assert "1 leg that moved nothing" in page
        for path in ("", "/statement.csv"):
            statement = (await browser.get(f"/account/{id_text(SHOP)}{path}")).text
            assert (id_text(empty.id) in statement, id_text(paid.id) in statement) == (False, True)
