"""Tests that the report of a closed day matches the posted transfers and stays byte-identical afterwards."""

import csv
import io
import json
import shutil
import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from cli.day.report import format_report_csv, report_to_json
from engine.core.business_days import DAY_NS
from engine.service.reading import day_report
from engine.service.replica import Replica
from engine.storage.sums import account_copy, day_reservations
from engine.storage.sums.account_copy import AccountTotalsCopy
from engine.storage.sums.day_reservations import count_by_age
from operations.common.values import id_text
from postingengine import Ledger
from postingengine.common.amounts import int128
from postingengine.days import build_day_report
from postingengine.v1.day_report_pb2 import DayCount, DayLine, GroupDay, LateTransfer, LedgerCount
from postingengine.v1.outcome_pb2 import Outcome
from postingengine.v1.transfer_pb2 import Transfer, TransferFlag, TransferKind
from postingengine.v1.types_pb2 import Uint128
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.clusters.running_node import identity, transfer
from tests.support.service.business_days import SOME_DAY, close_now
from tests.support.service.day_reports import FORMS, NEXT_DAY, reports

LATE = {"flags": [TransferFlag.TRANSFER_FLAG_LATE], "effective_at": 5}


@pytest.mark.long
async def test_closed_day_report_balances_and_never_changes(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    async with running(config) as cluster:
        alice, bob, carol, dave = (*cluster.accounts(0, 2), *cluster.accounts(1, 2))
        await cluster.node.make_accounts(alice, carol, code=7)
        await cluster.node.make_accounts(bob, code=8)
        await cluster.node.make_accounts(dave, code=9)
        await cluster.split(dave)
        paid = [(alice, bob, 100), (alice, carol, 200), (carol, bob, 50), (dave, alice, 30), (bob, dave, 5)]
        posted = await cluster.post(*(cluster.pay(*one) for one in paid), cluster.pay(alice, identity(9_999)))
        assert posted == [Outcome.OUTCOME_POSTED] * 5 + [Outcome.OUTCOME_CREDIT_ACCOUNT_UNKNOWN]
        assert await cluster.post(cluster.pay(alice, bob, ledger=77)) == [Outcome.OUTCOME_LEDGER_UNKNOWN]
        await close_now(cluster, time.time_ns())
        first = await reports(cluster)
        told = json.loads(first[1])
        balances = {line["code"]: (line["debits"], line["credits"], line["closing"]) for line in told["trial_balance"]}
        assert balances == {
            "7": ("3.50", "2.30", "-1.20"),
            "8": ("0.05", "1.50", "1.45"),
            "9": ("0.30", "0.05", "-0.25"),
        }
        assert told["took_effect"] == {"POST": 5}
        assert told["refused"] == {"CREDIT_ACCOUNT_UNKNOWN": 1, "LEDGER_UNKNOWN": 1}
        assert (told["balanced"], told["approval_percent"], told["late"]["count"]) == (True, "71.4", 0)
        later = [transfer(number, alice, to, 7, **LATE) for number, to in ((501, bob), (502, carol), (503, dave))]
        more = [transfer(600 + number, carol, bob) for number in range(50)]
        assert set(await cluster.post(*later, *more)) == {Outcome.OUTCOME_POSTED}
        await cluster.split(alice)
        await cluster.merge(dave)
        await cluster.command("ledgers", "rename", "EUR", "EUX")
        await cluster.command("ledgers", "add", "EUX-STATEMENTS:2", "--number", "77")
        await cluster.command("day", "calendar", "--ends", "18:00", "--zone", "Asia/Tokyo")
        assert await reports(cluster) == first
    for group in config.groups:
        shutil.rmtree(Path(group.replicas[0].folder) / "views")
    async with running(config) as cluster:
        assert await reports(cluster) == first
        await close_now(cluster, time.time_ns(), NEXT_DAY)
        restated = json.loads(
            await cluster.command("day", "report", str(SOME_DAY), "--known-at", str(NEXT_DAY), "--json")
        )
        differences = {one["code"]: (one["restated"], one["difference"]) for one in restated["restated"]["differences"]}
        assert differences == {"7": ("-1.34", "-0.14"), "8": ("1.52", "0.07"), "9": ("-0.18", "0.07")}
        assert sorted(one["transfer"][-3:] for one in restated["restated"]["transfers"]) == ["1f5", "1f6", "1f7"]
        following = json.loads(await cluster.command("day", "report", str(NEXT_DAY), "--json"))
        assert following["late"]["count"] == len(later)
        assert [line["opening"] for line in following["trial_balance"]] == ["-1.20", "1.45", "-0.25"]
        assert {line["ledger"] for line in following["trial_balance"]} == {"EUX"}


@pytest.mark.long
async def test_day_report_lists_reservations_that_were_open_at_the_cutoff(tmp_path: Path) -> None:
    async with running(two_groups(tmp_path)) as cluster:
        alice, bob, carol = (*cluster.accounts(0, 2), *cluster.accounts(1, 1))
        await cluster.node.make_accounts(alice, bob, carol)
        pairs = [(alice, bob), (alice, carol), (carol, alice), (bob, alice)]

        def reserve() -> list[Transfer]:
            return [cluster.pay(*pair, 10, kind=TransferKind.TRANSFER_KIND_RESERVE) for pair in pairs]

        def follow(held: Transfer, kind: TransferKind, amount: int = 4, **fields: Any) -> Transfer:
            return cluster.pay(held.debit_account, held.credit_account, amount, kind=kind, followed=held.id, **fields)

        ended, kept, committed, released = reserve(), reserve(), reserve(), reserve()
        assert set(await cluster.post(*ended, *kept, *committed, *released)) == {Outcome.OUTCOME_POSTED}
        before = [follow(held, TransferKind.TRANSFER_KIND_COMMIT) for held in ended]
        assert set(await cluster.post(*before)) == {Outcome.OUTCOME_POSTED}
        await close_now(cluster, time.time_ns())
        first = await reports(cluster)
        assert json.loads(first[1])["open_reservations"] == {"0-1": len([*kept, *committed, *released])}
        more, keep = reserve(), {"flags": [TransferFlag.TRANSFER_FLAG_KEEP_REST]}
        after = [follow(held, TransferKind.TRANSFER_KIND_COMMIT, **keep) for held in [*committed, *released]]
        assert set(await cluster.post(*more, *after)) == {Outcome.OUTCOME_POSTED}
        last = [follow(held, TransferKind.TRANSFER_KIND_COMMIT) for held in [*committed, *more]]
        gone = [follow(held, TransferKind.TRANSFER_KIND_RELEASE, 0) for held in released]
        assert set(await cluster.post(*last, *gone)) == {Outcome.OUTCOME_POSTED}
        assert await reports(cluster) == first


@pytest.mark.long
async def test_day_report_is_unaffected_by_transfers_posted_while_it_is_computed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(two_groups(tmp_path)) as cluster:
        accounts = cluster.accounts(0, 3)
        for code, account in enumerate(accounts):
            await cluster.node.make_accounts(account, code=code)
        pairs = [(accounts[one], accounts[one - 1]) for one in range(3)]
        holds = [cluster.pay(*pair, kind=TransferKind.TRANSFER_KIND_RESERVE) for pair in pairs]
        assert set(await cluster.post(*holds)) == {Outcome.OUTCOME_POSTED}
        await close_now(cluster, time.time_ns())
        before, read, parts, numbers = (
            await reports(cluster),
            Replica.read,
            list[int](),
            iter(range(900, 999)),
        )

        async def read_slowly(self: Replica, *asked: Any, **more: Any) -> Any:
            found = await read(self, *asked, **more)
            if getattr(getattr(asked[-1], "func", None), "__name__", "") == AccountTotalsCopy.copy_part.__name__:
                parts.append(asked[-1].args[-1])
                await cluster.node.make_accounts(identity(next(numbers)), code=0)
                assert set(await cluster.post(*(cluster.pay(*pair, 7) for pair in pairs[1:]))) == {
                    Outcome.OUTCOME_POSTED
                }
                if len(holds) > 1:
                    held, kind = holds.pop(), TransferKind.TRANSFER_KIND_COMMIT
                    commit = cluster.pay(held.debit_account, held.credit_account, kind=kind, followed=held.id)
                    assert await cluster.post(commit) == [Outcome.OUTCOME_POSTED]
            return found

        monkeypatch.setattr(Replica, "read", read_slowly)
        monkeypatch.setattr(account_copy, "ACCOUNTS_PER_COPY", 2)
        for module in (day_reservations, day_report):
            monkeypatch.setattr(module, "RESERVATIONS_PER_SCAN", 1)
        assert await reports(cluster) == before
        assert len(parts) > 2 * len(FORMS)


def test_reservation_ages_are_counted_in_whole_days() -> None:
    cut_ns, days = 100 * DAY_NS, [0, 1, 2, 7, 8, 30, 31, 99]
    made = np.array([cut_ns - day * DAY_NS for day in days], np.uint64)
    assert count_by_age(made, cut_ns) == [2, 2, 2, 2]
    assert count_by_age(made[2:3] + np.uint64(1), cut_ns) == [1, 0, 0, 0]


def test_day_report_omits_lines_that_cancel_out_between_groups() -> None:
    def part(closing: int) -> GroupDay:
        line = DayLine(ledger=1, code=200, closing=int128(closing))
        return GroupDay(state_hash=b"1", lines=[line, DayLine(ledger=1, code=100, debits=Uint128(low=5))])

    report = build_day_report(
        "2026-01-01", "2026-01-01", [part(-7), part(7)], {1: Ledger(ledger=1, code="EUR", scale=2)}
    )
    assert [(line.code, line.debits) for line in report.lines] == [(100, 10)]


LEDGERS = {1: Ledger(ledger=1, code="EUR", scale=2), 2: Ledger(ledger=2, code="EUR-STATEMENTS", scale=2)}


def test_late_reversal_is_reported_with_debit_and_credit_swapped() -> None:
    bank, customer = identity(1), identity(2)
    sides = {"debit_account": bank, "credit_account": customer, "ledger": 1, "amount": Uint128(low=5)}
    kinds = (TransferKind.TRANSFER_KIND_POST, TransferKind.TRANSFER_KIND_REVERSE)
    late = [LateTransfer(id=identity(10 + kind), kind=kind, **sides) for kind in kinds]
    part = GroupDay(state_hash=b"1", late=late, later=late, late_count=2, later_count=2)
    found = build_day_report("2026-01-01", "2026-01-02", [part], {1: Ledger(ledger=1, code="EUR", scale=2)})
    told: Any = report_to_json(found)
    both = [(id_text(bank), id_text(customer)), (id_text(customer), id_text(bank))]
    for listed in (told["late"], told["restated"]):
        assert [(one["debit"], one["credit"]) for one in listed["transfers"]] == both


def test_day_report_excludes_bank_statement_lines_from_its_transfers() -> None:
    def count(outcome: Outcome, by_ledger: dict[int, int], unknown: int = 0) -> DayCount:
        ledgers = [LedgerCount(ledger=ledger, count=count) for ledger, count in by_ledger.items()]
        total = sum(by_ledger.values()) + unknown
        return DayCount(kind=TransferKind.TRANSFER_KIND_POST, outcome=outcome, count=total, ledgers=ledgers)

    posted, refused = Outcome.OUTCOME_POSTED, Outcome.OUTCOME_LEDGER_UNKNOWN
    counts = [count(posted, {1: 3, 2: 34}), count(refused, {}, 1), count(Outcome.OUTCOME_DAY_CLOSED, {2: 1})]
    lines = [DayLine(ledger=ledger, code=7, debits=Uint128(low=5), credits=Uint128(low=5)) for ledger in LEDGERS]
    report = build_day_report("2026-01-01", "2026-01-01", [GroupDay(counts=counts, lines=lines)], LEDGERS)
    assert (report.kinds, report.refused, report.approval_percent) == ({"POST": 3}, {"LEDGER_UNKNOWN": 1}, "75.0")
    assert [line.ledger.code for line in report.lines] == ["EUR"]
    odd = GroupDay(lines=[DayLine(ledger=2, code=7, closing=int128(1))])
    assert not build_day_report("2026-01-01", "2026-01-01", [odd], LEDGERS).is_balanced


def test_csv_duplicates_column_sums_to_the_days_duplicate_count() -> None:
    lines = [DayLine(ledger=1, code=code, debits=Uint128(low=5)) for code in (7, 8, 9)]
    report = build_day_report("2026-01-01", "2026-01-01", [GroupDay(lines=lines, duplicates=4)], LEDGERS)
    rows = list(csv.DictReader(io.StringIO(format_report_csv(report))))
    assert [row["duplicates"] for row in rows] == ["4", "", ""]
    later = report._replace(known_at="2026-01-05", lines=[report.lines[0]._replace(restatement=250)])
    assert ("restated" in rows[0], next(csv.DictReader(io.StringIO(format_report_csv(later))))["restated"]) == (
        False,
        "2.50",
    )
