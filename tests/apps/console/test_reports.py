"""The console's trial balance, account browser, lists and histories: their contents, errors and access rules."""

import re
from pathlib import Path

import pytest

from apps.console import paging, reports
from engine.config import SecurityConfig
from engine.rpc.tls.certificates import client_name
from operations.common.credentials import OPERATOR
from operations.common.values import id_text
from operations.local_cluster.certificates import build_client_specs, issue_certificates
from postingengine import AsyncClient
from tests.support.apps.console_server import Served, console
from tests.support.apps.console_visitors import GRANTED, grant_roles
from tests.support.clusters.running_cluster import CALL_S, Running, running, two_groups
from tests.support.clusters.running_node import CLUSTER_ID, identity, write_cluster
from tests.support.security.secure_cluster import DAYS, secured, shown_by

CASH, ANN, BOB, DOLLAR_BANK, DOLLAR_SELLER = map(identity, range(1, 6))


async def post_examples(cluster: Running) -> None:
    await cluster.node.make_accounts(CASH, name="/Assets:Cash", code=100)
    await cluster.node.make_accounts(ANN, name="Sellers:<b>&co:Ann Müller", code=210)
    await cluster.node.make_accounts(BOB, name="Sellers:=Bob", code=210)
    await cluster.node.make_accounts(DOLLAR_BANK, DOLLAR_SELLER, name="Sellers:Dollars", ledger=2)
    payments = [cluster.pay(CASH, ANN, 123_456), cluster.pay(BOB, CASH, 56)]
    assert await cluster.post(*payments, cluster.pay(DOLLAR_BANK, DOLLAR_SELLER, 777, ledger=2)) == [1, 1, 1]


def read_rows(page: str) -> list[str]:
    return [" ".join(re.sub("<[^>]*>", " ", row).split()) for row in re.findall("<tr>.*?</tr>", page, re.DOTALL)]


@pytest.mark.long
async def test_console_reports_use_the_chart_of_accounts_and_explain_their_errors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = two_groups(tmp_path)
    write_cluster(config, tmp_path)
    (tmp_path / "chart.toml").write_text('100 = { name = "Cash", normal = "debit" }')
    async with running(config) as cluster, console(tmp_path) as browser:
        await post_examples(cluster)
        await browser.until("/trial-balance", "Debits equal credits")
        assert read_rows((await browser.get("/trial-balance?ledger=1")).text)[1:] == [
            "100 Cash 1 1,234.00 1,234.00 Dr",
            "210 2 0.56 1,234.56 1,234.00 Cr",
            "Total 3 1,234.56 1,234.56 0.00",
        ]
        sellers = (await browser.get("/accounts?prefix=Sellers:&ledger=1")).text
        assert read_rows(sellers)[1:3] == ["&lt;b&gt;&amp;co 1 1,234.56 1,234.56 Cr", "=Bob 210 1 0.56 -0.56 Cr"]
        assert "prefix=Sellers%3A%3Cb%3E%26co%3A" in sellers
        assert 'value="/Assets:"' in (await browser.get("/accounts?prefix=/Assets:")).text
        assert "No account matches" in (await browser.get("/accounts?prefix=sellers:")).text
        assert "No account matches" not in (await browser.get("/accounts?prefix=Sellers:*")).text
        with monkeypatch.context() as patches:
            patches.setattr(paging, "PAGE_SIZE", 2)
            assert "1 to 2 of 3" in (await browser.get("/accounts?by=account")).text
        assert len((await browser.get("/accounts.csv?by=account")).text.splitlines()) == 1 + 5

        for path in (f"/account/{id_text(CASH)}", "/find?q=cas"):
            page = (await browser.get(path)).text
            assert ("1,234.00" in page, "-1,234" in page) == (True, False), path
        assert "Ann Müller" in (await browser.get("/find?q=mull")).text

        for query in ("end=soon", "end=9999-12-31", "start=2026-02-01&end=2026-01-01", "code=70000", "by=x", "basis=x"):
            for path in ("/accounts", "/accounts.csv"):
                assert (await browser.get(f"{path}?{query}")).status == 400, (path, query)
        monkeypatch.setattr(reports, "REPORT_ACCOUNTS_MAX", 4)
        page = (await browser.get("/trial-balance?by=account")).text
        assert ("more than 4 accounts" in page, "<table" in page, 'class="filters"' in page) == (True, False, True)
        for path in ("/trial-balance", "/accounts"):
            assert "1,234.56" in (await browser.get(path)).text, "the limit applies only to a line per account"

        await check_account_list_and_history(cluster, browser)


async def check_account_list_and_history(cluster: Running, browser: Served) -> None:
    async with AsyncClient(cluster.node.address, timeout_s=CALL_S) as client:
        await client.update_account((await client.account(ANN)).changed(debit_block="<i>Case 17", balance_max=200_000))
        assert (await client.post(ANN, CASH, 4321, ledger=1)).refused

    async def list_names(query: str) -> list[str]:
        return re.findall(r'class="name"[^>]*>[^<]*:([^<]*)<', (await browser.get(f"/account-list?{query}")).text)

    assert await list_names("") == await list_names("status=debits-blocked") == ["Ann Müller"]
    assert await list_names("status=credits-blocked") == await list_names("status=overdrawn") == []
    assert await list_names("status=active&ledger=1&lowest=-0.56") == ["=Bob"]
    for query in ("status=x", "lowest=1", "ledger=1&lowest=0.001", "code=70000", "after=x"):
        assert (await browser.get(f"/account-list?{query}")).status == 400, query
    account, history = [(await browser.get(f"/account/{id_text(ANN)}{page}")).text for page in ("", "/history")]
    assert ("&lt;i&gt;Case 17" in account, "2,000.00" in account, "<i>Case" in account + history) == (True, True, False)
    rows = "\n".join(read_rows(history))
    assert re.search(r"Debits blocked: &lt;i&gt;Case 17.*\n.*Created(.|\n)*43\.21", rows), rows
    assert "1,234.56" not in rows, "a posted payment is not among the declined ones"
    assert (await browser.get(f"/account/{id_text(identity(99))}/history")).status == 404


@pytest.mark.long
async def test_console_reports_show_only_the_ledgers_and_names_that_the_users_roles_allow(tmp_path: Path) -> None:
    config = secured(two_groups(tmp_path), tmp_path)
    write_cluster(config, tmp_path)
    assert isinstance(config.security, SecurityConfig)
    issue_certificates(Path(config.security.folder), CLUSTER_ID, build_client_specs(GRANTED), DAYS)
    async with running(config, shown_by(config, client_name(OPERATOR)).credentials) as cluster:
        await post_examples(cluster)
        await grant_roles(cluster)
        async with console(tmp_path) as served:
            auditor, dollars, nobody = (
                served.shown(shown_by(config, client_name(name)).context) for name in ("auditor", "dollars", "nobody")
            )
            await auditor.until("/trial-balance", "1,234.56")
            for path in ("/accounts", "/accounts.csv", "/trial-balance?by=account", "/trial-balance.csv?by=account"):
                assert (await auditor.get(path)).status == (await nobody.get(path)).status == 403, path
                page = (await dollars.get(path)).text
                assert ("7.77" in page, "234.56" in page) == (True, False), path
            assert (await dollars.get("/trial-balance?ledger=1")).status == 403
            for path in ("/find?q=sell", "/account-list?status=any"):
                found = (await dollars.get(path)).text
                assert ("Sellers:Dollars" in found, "Bob" in found) == (True, False), path
            for path in (f"/account/{id_text(BOB)}/history", "/account-list?status=any&ledger=1"):
                for visitor in (dollars, auditor, nobody):
                    response = await visitor.get(path)
                    assert (response.status in (403, 404), "Bob" in response.text) == (True, False), path
            assert (await dollars.get(f"/account/{id_text(DOLLAR_SELLER)}/history")).status == 200


@pytest.mark.long
async def test_weekend_of_the_business_calendar_is_shown_as_an_empty_period(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    write_cluster(config, tmp_path)
    async with running(config) as cluster, console(tmp_path) as browser:
        await cluster.node.make_accounts(CASH)
        await cluster.command("day", "calendar", "--weekend=sat,sun")
        for path in ("/trial-balance", "/financial-statements", f"/account/{id_text(CASH)}"):
            page = await browser.get(f"{path}?start=2200-01-04&end=2200-01-05")
            assert "The period is empty, because it has no business day" in page.text, path
