"""Tests that the command line, the console, HTTP, gRPC and `day report` give the same figures for one period."""

import csv
import json
import subprocess
from collections import Counter
from decimal import Decimal
from pathlib import Path

import pytest

from postingengine import AsyncClient
from postingengine.testing import executable
from tests.support.apps.console_server import console
from tests.support.clusters.gateway_cluster import gateway_cluster

FILES = {
    "chart.toml": """
        512000 = { name = "Bank", type = "asset" }
        411000 = { name = "Customers", type = "liability" }
        110000 = { name = "Retained earnings", type = "equity", closing = true }
        0706 = { name = "Fees", type = "income" }
        613000 = { name = "Rent", type = "expense" }
    """,
    "accounts.csv": "id,code\nbank,512000\nann,411000\nbob,411000\nretained,110000\nfees,0706\nrent,613000\n",
    # In Berlin, November 2025 lasts from Friday 31 October at 23:00 UTC to Friday 28 November at 23:00 UTC.
    "journal.csv": """entry,booked_at,account,debit,credit
J1,2025-10-31T22:30:00Z,bank,901.00,
J1,2025-10-31T22:30:00Z,ann,,900.00
J1,2025-10-31T22:30:00Z,fees,,1.00
J2,2025-10-31T23:30:00Z,bob,400.00,
J2,2025-10-31T23:30:00Z,fees,,400.00
J3,2025-11-14T12:00:00Z,rent,30.00,
J3,2025-11-14T12:00:00Z,bank,,30.00
J4,2025-11-28T12:00:00Z,fees,401.00,
J4,2025-11-28T12:00:00Z,rent,,30.00
J4,2025-11-28T12:00:00Z,retained,,371.00
J5,2025-11-28T23:30:00Z,bank,5000.00,
J5,2025-11-28T23:30:00Z,fees,,5000.00
""",
}
TURNOVERS = {"0706": (401, 400), "110000": (0, 371), "411000": (400, 0), "512000": (0, 30), "613000": (30, 30)}
STATEMENTS = {
    **{("asset", "411000"): 400, ("asset", "512000"): 871, ("liability", "411000"): 900},
    **{("income", "0706"): 400, ("expense", "613000"): 30},
}


def read_csv(text: str) -> tuple[dict, dict]:
    rows = [row for row in csv.DictReader(text.lstrip("\ufeff").splitlines()) if row["code"]]
    return (
        {row["code"]: (Decimal(row["debits"]), Decimal(row["credits"])) for row in rows if not row["type"]},
        {(row["type"], row["code"]): Decimal(row["amount"]) for row in rows if row["type"]},
    )


@pytest.mark.long
async def test_every_interface_gives_the_same_figures_for_a_month_of_an_imported_ledger(tmp_path: Path) -> None:
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    folder, files = tmp_path / "cluster", ["--chart=chart.toml", "--accounts=accounts.csv", "--entries=journal.csv"]
    shape = ["--ledger=EUR:2", "--groups=2", "--replicas=1"]
    subprocess.run([executable(), "import", "history", "--to", folder, *files, *shape], cwd=tmp_path, check=True)
    with gateway_cluster(folder) as cluster, cluster.connect() as http:
        cluster.run("day", "calendar", "--zone=Europe/Berlin", "--weekend=sat,sun")
        cluster.run("day", "close", "2025-11-28", "--through")
        cluster.run("period", "lock", "2025-11-30")
        cluster.run("day", "calendar", "--zone=UTC", "--weekend=")
        assert read_csv(cluster.run("report", "--month=2025-11", "--csv")) == (TURNOVERS, STATEMENTS)

        async with console(folder) as browser:
            await browser.until("/financial-statements", "Debits equal credits")
            download = await browser.get("/financial-statements.csv?period=2025-11")
            assert read_csv(download.text) == (TURNOVERS, STATEMENTS)
            assert "411000 Customers" in (await browser.get("/accounts?code=411000&by=account")).text
            to_date = await browser.get("/financial-statements.csv?end=2025-11-30")
            assert read_csv(to_date.text) == read_csv(cluster.run("report", "--through=2025-11-30", "--csv"))

        totals = http.get("/v1/totals?period=2025-11&by=code&with_statements=true").json()
        assert {
            line["number"]: (Decimal(line["debits"]), Decimal(line["credits"])) for line in totals["codes"]
        } == TURNOVERS
        lines = totals["statements"][0]["balance_sheet"] + totals["statements"][0]["income_statement"]
        assert {(line["type"], line["number"]): Decimal(line["amount"]) for line in lines} == STATEMENTS
        http.post("/v1/accounts", json={"id": "name:cy", "ledger": "EUR", "code_number": "411000"}).raise_for_status()
        assert http.get("/v1/totals?code_number=411000").json()["ledgers"][0]["accounts"] == 3
        assert http.get("/v1/accounts?code_number=411001").status_code == 400

        async with AsyncClient(cluster.state()["routers"][0]["address"]) as client:
            (statements,) = (await client.totals(period="2025-11", with_statements=True)).statements
            lines = statements.balance_sheet + statements.income_statement
            assert {(line.type, line.number): line.amount / 100 for line in lines} == STATEMENTS
            turnovers = Counter[tuple[str, str]]()
        for day in ("2025-11-03", "2025-11-14", "2025-11-28"):
            for line in json.loads(cluster.run("day", "report", day, "--json"))["trial_balance"]:
                turnovers.update({(line["code"], side): Decimal(line[side]) for side in ("debits", "credits")})
        assert {
            number: (turnovers[number, "debits"], turnovers[number, "credits"]) for number in TURNOVERS
        } == TURNOVERS
