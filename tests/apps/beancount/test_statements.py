"""Compares the financial statements of Beancount's example ledger with Beancount's own."""

import asyncio
import csv
import io
import json
import subprocess
import sys
from collections import Counter
from decimal import Decimal
from pathlib import Path

import pytest

from apps.beancount.demo import generate_example_ledger
from apps.beancount.plan import ACCOUNT_CODE_BY_ROOT
from postingengine.common.periods import parse_period
from tests.support.apps.beancount_program import needs_beancount
from tests.support.clusters.running_cluster import running, two_groups

TYPES = {"Assets": "asset", "Liabilities": "liability", "Income": "income", "Expenses": "expense"}
BEANCOUNT_REPORTS = """
import collections, datetime, json, sys
from beancount import loader
from beancount.core import data
from beancount.ops import summarize

entries, _, options = loader.load_file(sys.argv[1])
reports = []
for first, last in json.loads(sys.argv[2]):
    end = datetime.date.fromisoformat(last) + datetime.timedelta(1)
    period, _ = summarize.clamp_opt(entries, datetime.date.fromisoformat(first), end, options)
    sums = collections.Counter()
    for report, selected in (("income", period), ("balance", summarize.cap_opt(period, options))):
        for posting in (posting for entry in data.filter_txns(selected) for posting in entry.postings):
            name = posting.account if ":Earnings:" in posting.account else posting.account.partition(":")[0]
            if (name in ("Income", "Expenses")) == (report == "income") and name != "Equity":
                sums[name + " " + posting.units.currency] += posting.units.number
    reports.append({key: str(amount) for key, amount in sums.items() if amount})
print(json.dumps(reports))
"""
"""A program that prints the sums of Beancount's own statements. It has its own process because of the license."""
RESULTS = {"Result of earlier periods": "Equity:Earnings:Previous", "Result of the period": "Equity:Earnings:Current"}


@pytest.mark.long
@needs_beancount
async def test_statements_of_the_example_ledger_equal_those_of_beancount(tmp_path: Path) -> None:
    generate_example_ledger(path := tmp_path / "example.beancount")
    years = sorted({line[:4] for line in path.read_text().splitlines() if line[10:13] == " * "})
    periods = [("year", year) for year in years] + [("quarter", f"{years[1]}-Q3"), ("month", f"{years[1]}-02")]
    bounds = json.dumps([list(map(str, parse_period(text))) for _, text in periods])
    command = [sys.executable, "-c", BEANCOUNT_REPORTS, str(path), bounds]
    expected = json.loads(await asyncio.to_thread(subprocess.check_output, command))
    (chart := tmp_path / "chart.toml").write_text(
        "".join(
            f'{code} = {{ name = "{root}", type = "{TYPES.get(root, "equity")}" }}\n'
            for root, code in ACCOUNT_CODE_BY_ROOT.items()
        )
    )
    async with running(two_groups(tmp_path)) as cluster:
        await cluster.command("import", "beancount", str(path), "--add-ledgers")
        await cluster.command("chart", "set", str(chart))
        for (unit, text), sums in zip(periods, expected, strict=True):
            # The command fails unless the balance sheet balances, so the equity must be equal too.
            options = ("balance-sheet", "income-statement", f"--{unit}={text}", "--basis=value", "--csv")
            observed = Counter[str]()
            for row in csv.DictReader(io.StringIO(await cluster.command("report", *options))):
                if row["name"] in TYPES | RESULTS and (amount := Decimal(row["amount"])):
                    name = RESULTS.get(row["name"], row["name"])
                    observed[f"{name} {row['ledger']}"] += amount if row["side"] == "debit" else -amount
            assert {"Assets USD", "Income USD", "Expenses USD"} <= sums.keys()
            assert dict(observed) == {key: Decimal(amount) for key, amount in sums.items()}, text
