"""Tests that the commands, the HTTP API and the console all divide days as the business calendar does."""

import csv
import json
from datetime import date, timedelta
from pathlib import Path

import pytest

from tests.support.apps.console_server import console
from tests.support.clusters.gateway_cluster import gateway_cluster
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.clusters.running_node import write_cluster

pytestmark = pytest.mark.long


async def test_commands_and_console_count_a_payment_on_a_holiday_in_the_next_business_day(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    write_cluster(config, tmp_path)
    async with running(config) as cluster, console(tmp_path) as browser:
        (payer,), (payee,) = cluster.accounts(0), cluster.accounts(1)
        await cluster.node.make_accounts(payer)
        await cluster.node.make_accounts(payee, code=7)
        await cluster.command("post", payer.hex(), payee.hex(), "5.43", "--id", "1")
        (entry,) = json.loads(await cluster.command("statement", payee.hex(), "--json"))
        today = entry["timestamp"][:10]
        tomorrow = str(date.fromisoformat(today) + timedelta(1))
        await cluster.command("day", "calendar", "--holidays", today)

        for command in (
            f"balance {payee.hex()} --at",
            "totals --code 7 --at",
            f"statement {payee.hex()} --to",
            f"transfers --account {payee.hex()} --to",
        ):
            plain, utc, business = [
                await cluster.command(*command.split(), tomorrow, *option)
                for option in ((), ("--calendar", "utc"), ("--calendar", "business"))
            ]
            assert ["5.43" in text for text in (plain, utc, business)] == [False, True, False], command
            assert plain == business and "days start at midnight UTC" in utc
            assert f"business calendar: {tomorrow} starts at {today}T00:00:00Z" in business
        assert "5.43" in await cluster.command("statement", payee.hex(), "--from", tomorrow, "--calendar", "business")

        for option, calendar, last_column in (
            ((), "business", "basis"),
            (("--calendar", "utc"), "utc", "calendar"),
            (("--calendar", "business"), "business", "calendar"),
        ):
            totals = ("totals", "--at", "2100-01-01", *option)
            assert json.loads(await cluster.command(*totals, "--json"))["calendar"] == calendar
            header, _ = csv.reader((await cluster.command(*totals, "--csv")).splitlines())
            assert header[-1] == last_column

        for path in ("/trial-balance", "/accounts", f"/account/{payee.hex()}"):
            business, utc = [(await browser.get(f"{path}?end={today}{more}")).text for more in ("", "&calendar=utc")]
            assert ["5.43" in page.partition('class="filters"')[2] for page in (business, utc)] == [False, True], path
            assert "Days follow the business calendar" in business and "Days start at midnight UTC" in utc
            assert (await browser.get(f"{path}?start={today}&end={today}")).status == 200, "a holiday is empty"
            assert (await browser.get(f"{path}?end={today}&calendar=lunar")).status == 400
        assert "calendar=business" in (await browser.get(f"/trial-balance?end={tomorrow}")).text
        for more, has_payment in (("", False), ("&calendar=utc", True)):
            assert ("5.43" in (await browser.get(f"/trial-balance.csv?end={today}{more}")).text) == has_payment

        await cluster.command("day", "calendar", "--zone", "America/New_York")
        by_value = f"/trial-balance?end={tomorrow}&basis=value"
        assert "do not separate value dates" in (await browser.get(by_value)).text


def test_http_reports_follow_the_business_calendar_and_name_their_starts(tmp_path: Path) -> None:
    with gateway_cluster(tmp_path, "--groups", "1", "--replicas", "1") as cluster, cluster.connect() as http:
        for name, code in (("bank", 1), ("ann", 7)):
            http.post("/v1/accounts", json={"id": f"name:{name}", "ledger": "EUR", "code": code}).raise_for_status()
        payment = {"id": "name:1", "debit": "name:bank", "credit": "name:ann", "amount": "5.43", "ledger": "EUR"}
        today = http.post("/v1/transfers", json=payment).json()["booked_at"][:10]
        tomorrow = str(date.fromisoformat(today) + timedelta(1))
        cluster.run("day", "calendar", "--holidays", today)
        for path in (
            "accounts/name:ann/balance?at",
            "totals?code=7&at",
            "accounts/name:ann/statement?to",
            "transfers?account=name:ann&to",
        ):
            plain, utc, business = (
                http.get(f"/v1/{path}={tomorrow}{more}") for more in ("", "&calendar=utc", "&calendar=business")
            )
            assert plain.json()["dates"] == business.json()["dates"]
            assert ("5.43" in utc.text, "5.43" in business.text) == (True, False), path
            start = {"date": tomorrow, "calendar": "business", "starts_at": f"{today}T00:00:00.000000000Z"}
            assert business.json()["dates"] == [start]
            assert http.get(f"/v1/{path}={tomorrow}T00:00:00Z").json()["dates"] is None
            for text in ("2026-02-30", "9999-01-01", "0001-01-01"):
                assert http.get(f"/v1/{path}={text}&calendar=business").status_code == 400
        assert http.get(f"/v1/totals?from={today}&at={tomorrow}&calendar=business").status_code == 200
