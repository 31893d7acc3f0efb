"""Tests the console's pages for support staff and auditors: numbers, periods, overrides, annotations and owners."""

import csv
import re
from pathlib import Path
from urllib.parse import urlencode

import pytest

from apps.console import accounts, paging
from engine.config import SecurityConfig
from engine.rpc.tls.certificates import client_name, spiffe_uri
from operations.common.credentials import OPERATOR
from operations.common.values import id_text
from operations.local_cluster.certificates import build_client_specs, issue_certificates
from postingengine import AsyncClient
from postingengine.v1.admin_service_pb2 import ChangeRolesRequest, OwnerGrant
from postingengine.v1.annotation_pb2 import AnnotateTransfersRequest, AnnotationChange
from postingengine.v1.transfer_pb2 import TransferFlag, TransferKind
from tests.support.apps.console_server import Served, console
from tests.support.apps.console_visitors import GRANTED, grant_roles
from tests.support.clusters.running_cluster import CALL_S, running, two_groups
from tests.support.clusters.running_node import CLUSTER_ID, identity, write_cluster
from tests.support.security.secure_cluster import DAYS, secured, shown_by

pytestmark = pytest.mark.long

WALLET, SAVINGS, SHOP, BANK = (identity(number) for number in range(11, 15))
FORCE, LIMIT_EXEMPT = [TransferFlag.TRANSFER_FLAG_FORCE], [TransferFlag.TRANSFER_FLAG_LIMIT_EXEMPT]


async def read_text(browser: Served, path: str, status: int = 200) -> str:
    """Return the visible text of a page."""
    page = await browser.get(path)
    assert page.status == status, (path, page.text)
    return " ".join(re.sub("<[^>]*>", " ", re.sub("</?bdi>", "", page.text.partition("<main")[2])).split())


async def list_transfer_ids(browser: Served, **filters: str) -> list[bytes]:
    page = await browser.get(f"/transfers?{urlencode(filters)}")
    assert page.status == 200, page.text
    return [bytes.fromhex(text.replace("-", "")) for text in re.findall(r'/transfer/([^"]*)"', page.text)]


async def test_support_finds_a_customer_by_number_and_sees_refunds_reservations_and_periods(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = two_groups(tmp_path)
    write_cluster(config, tmp_path)
    async with running(config) as cluster, console(tmp_path) as browser:
        for account, name in ((WALLET, "Wallet 2378"), (SAVINGS, "Savings:2378"), (SHOP, "Shop"), (BANK, "Bank 23780")):
            await cluster.node.make_accounts(account, name=name)
        payment = cluster.pay(WALLET, SHOP, 1000, description="=1+1")
        payment.id = (2378).to_bytes(16, "big")
        refund = cluster.pay(WALLET, SHOP, 300, kind=TransferKind.TRANSFER_KIND_REVERSE, followed=payment.id)
        reserve = TransferKind.TRANSFER_KIND_RESERVE
        holds = (
            cluster.pay(WALLET, SHOP, 5, kind=reserve, timeout_s=86_400 * 400),
            cluster.pay(BANK, WALLET, kind=reserve),
        )
        for transfer in (payment, refund, *holds):
            assert await cluster.post(transfer) == [1]

        found = await read_text(browser, "/find?q=2378")
        assert [text in found for text in (id_text(WALLET), id_text(SAVINGS), id_text(payment.id))] == [True] * 3
        assert "23780" not in found and "Wallet 2378" in await read_text(browser, "/find?q=237")

        path = f"/account/{id_text(WALLET)}"
        account = await read_text(browser, path)
        assert f"{id_text(refund.id)} refund of the original payment" in account and account.count("refund") == 1
        created_year, expiry_year = re.findall(r"to Shop (\d+)\S+ \S+ (\d+)", account)[0]
        assert expiry_year > created_year and re.search(r"from Bank 23780 \S+ \S+ never", account)
        assert f"expires {expiry_year}" in await read_text(browser, f"/transfer/{id_text(holds[0].id)}")
        page = await read_text(browser, f"/transfer/{id_text(payment.id)}")
        assert "refunded 3.00 EUR" in page and f"{id_text(refund.id)} refund 3.00 EUR" in page

        for period in ("end=2020-01-01", "start=2200-01-01"):
            assert "No lines in this period" in await read_text(browser, f"{path}?{period}")
        for period in ("start=soon", "start=2021-01-01&end=2020-01-01"):
            await read_text(browser, f"{path}?{period}", 400)
        monkeypatch.setattr(paging, "PAGE_SIZE", 1)
        monkeypatch.setattr(accounts, "ENTRIES_PER_REQUEST", 1)
        assert "?start=2020-01-01&amp;statement=1." in (await browser.get(f"{path}?start=2020-01-01")).text
        rows = csv.DictReader((await browser.get(f"{path}/statement.csv?start=2020-01-01")).text.splitlines())
        assert [(row["description"], row["refund of"]) for row in rows] == [
            ("opening balance", ""),
            ("'=1+1", ""),
            ("", id_text(payment.id)),
            ("balance so far", ""),
        ]
        monkeypatch.setattr(accounts, "DOWNLOADED_ENTRIES_MAX", 1)
        assert "choose a shorter period" in await read_text(browser, f"{path}/statement.csv?start=2020-01-01", 400)


async def test_pages_show_and_search_overrides_callers_annotations_and_redactions(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    write_cluster(config, tmp_path)
    async with running(config) as cluster, console(tmp_path) as browser:
        (payer,), (payee,) = cluster.accounts(0), cluster.accounts(1)
        await cluster.node.make_accounts(payer, payee)
        plain = cluster.pay(payer, payee, description="for Ann", metadata={"who": "Ann"})
        forced, exempt = cluster.pay(payer, payee, flags=FORCE), cluster.pay(payee, payer, flags=LIMIT_EXEMPT)
        for transfer in (plain, forced, exempt):
            assert await cluster.post(transfer) == [1]
        plain_path, account_path = f"/transfer/{id_text(plain.id)}", f"/account/{id_text(payer)}"
        for transfer, flags in ((plain, []), (forced, ["FORCE"]), (exempt, ["LIMIT_EXEMPT"])):
            assert (
                re.findall("FORCE|LIMIT_EXEMPT", await read_text(browser, f"/transfer/{id_text(transfer.id)}")) == flags
            )
        assert re.findall("FORCE|LIMIT_EXEMPT", await read_text(browser, account_path)) == ["LIMIT_EXEMPT", "FORCE"]
        assert await list_transfer_ids(browser, flag="force") == [forced.id]
        assert await list_transfer_ids(browser, flag="override", account=id_text(payer)) == [exempt.id, forced.id]
        assert await list_transfer_ids(browser, flag="force", end="2020-01-01") == []
        caller = re.findall(r'"caller">([^<]*)', (await browser.get("/transfers?flag=force")).text)[0]
        assert forced.id in await list_transfer_ids(browser, caller=caller)
        assert await list_transfer_ids(browser, caller="client/nobody") == await list_transfer_ids(browser) == []
        for query in (
            "flag=x",
            "annotation=x",
            "annotation=%3Dx",
            "flag=force&after=x",
            "flag=force&after=1.x",
            "start=x",
        ):
            await read_text(browser, f"/transfers?{query}", 400)
        await read_text(browser, "/transfers?account=nobody", 404)

        note = '"><script>Ann & b=c '
        async with AsyncClient(cluster.node.address, timeout_s=CALL_S) as client:
            await client.annotate(plain.id, {"dispute": "open", "case": "7"})
            await client.annotate(plain.id, {"note": note}, remove=["case"])
            page = await read_text(browser, plain_path)
            changes = (
                r"Set note=&#34;&gt;&lt;script&gt;Ann &amp; b=c Removed case 127\S+ 2 20\S+ \S+ Set case=7 Set dispute"
            )
            assert re.search(changes, page), page
            for path in (plain_path, account_path, "/find?q=dispute%3Dopen", "/transfers?annotation=dispute%3Dopen"):
                assert "dispute=open note=&#34;&gt;&lt;script&gt;" in await read_text(browser, path), path
            assert await list_transfer_ids(browser, pair=f"note={note}") == [plain.id]
            assert await list_transfer_ids(browser, annotation="dispute=open & case=7") == []

            await client.redact_transfer(plain.id)
        assert "Redacted the texts" in await read_text(browser, plain_path)
        for path in (plain_path, account_path, f"/transfers?account={id_text(payer)}"):
            page = await read_text(browser, path)
            assert ("redacted" in page, re.search(r"\bAnn\b", page)) == (True, None), path
        assert "Ann" not in (await browser.get(f"{account_path}/statement.csv")).text


async def test_visitor_limited_to_an_owner_gets_clear_pages_and_no_data_of_other_owners(tmp_path: Path) -> None:
    config = secured(two_groups(tmp_path), tmp_path)
    write_cluster(config, tmp_path)
    assert isinstance(config.security, SecurityConfig)
    issue_certificates(Path(config.security.folder), CLUSTER_ID, build_client_specs([*GRANTED, "cards"]), DAYS)
    async with running(config, shown_by(config, client_name(OPERATOR)).credentials) as cluster:
        await cluster.node.make_accounts(WALLET, name="Wallet 2378", owner="cards")
        await cluster.node.make_accounts(SHOP, BANK, name="Secret 2378", owner="secret")
        own, foreign = cluster.pay(WALLET, SHOP, 1000), cluster.pay(BANK, SHOP, 7777, flags=FORCE, description="secret")
        refund = cluster.pay(WALLET, SHOP, 300, kind=TransferKind.TRANSFER_KIND_REVERSE, followed=own.id)
        for transfer in (own, foreign, refund, cluster.pay(WALLET, SHOP, kind=TransferKind.TRANSFER_KIND_RESERVE)):
            assert await cluster.post(transfer) == [1]
        changes = [
            AnnotationChange(id=identity(number), transfer=transfer.id, set={"dispute": "open"})
            for number, transfer in enumerate((own, foreign), 900)
        ]
        await cluster.node.posting.AnnotateTransfers(AnnotateTransfersRequest(changes=changes))
        await grant_roles(cluster)
        grant = OwnerGrant(name=spiffe_uri(CLUSTER_ID, client_name("cards")), role="read", owner="cards")
        await cluster.node.admin.ChangeRoles(ChangeRolesRequest(grant_for_owners=[grant]))
        async with console(tmp_path) as served:
            cards, operator = (
                served.shown(shown_by(config, client_name(name)).context) for name in ("cards", OPERATOR)
            )
            await cards.until(f"/account/{id_text(WALLET)}", "limited to the accounts of cards")
            listed = await read_text(operator, "/account-list?status=any&owner=secret")
            assert ("owner secret" in listed, "Wallet" in listed) == (True, False)
            assert set(await list_transfer_ids(operator, caller=f"client/{OPERATOR}")) >= {own.id, foreign.id}
            for path, status, expected in (
                ("/find?q=2378", 200, "owner cards"),
                ("/find?q=dispute%3Dopen", 200, "Transfers with this annotation 1 "),
                (f"/find?q={id_text(foreign.id)}", 200, "Nothing that you may read"),
                (f"/account/{id_text(WALLET)}?start=2020-01-01", 200, "dispute=open"),
                (f"/transfer/{id_text(own.id)}", 200, f"Set dispute=open client/{OPERATOR}"),
                (f"/transfer/{id_text(own.id)}", 200, id_text(refund.id)),
                (f"/transfers?pair=dispute%3Dopen&account={id_text(WALLET)}", 200, id_text(own.id)),
                ("/trial-balance?start=2020-01-01", 200, "Only your owners"),
                ("/accounts", 200, "Wallet 2378"),
                ("/account-list?status=any", 200, "Wallet 2378"),
                *((path, 200, "") for path in ("/", "/load", "/open", "/books", "/subscriptions", "/transfers")),
                ("/transfers?flag=force", 200, "No transfer matches"),
                (f"/transfers?account={id_text(SHOP)}", 403, "role"),
                (f"/transfer/{id_text(foreign.id)}", 403, "Not allowed"),
                *(
                    (f"/account/{id_text(SHOP)}{page}", 403, "Not allowed")
                    for page in ("", "/history", "/statement.csv?start=2020-01-01")
                ),
            ):
                page = await read_text(cards, path, status)
                assert expected in page and not re.search(r"secret|77\.77|reconcile", page, re.IGNORECASE), (path, page)
                assert id_text(foreign.id) in path or id_text(foreign.id) not in page, path
            assert "Secret" not in await read_text(cards, "/account-list?status=any&owner=secret", 403)
