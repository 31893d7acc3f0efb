"""Tests the totals per account of one view run against the run's transfers."""

from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest

from engine.core.formats.records import RECORD_DTYPE, Kind
from engine.exit_codes import EngineStopped
from engine.storage.journal import range_reader
from engine.storage.views.index import run_totals
from engine.storage.views.index.run import SUMMED_ENTRIES_MIN, RunSection
from engine.storage.views.index.run_builder import rebuild_run
from engine.storage.views.index.run_list import ViewRunInfo
from engine.storage.views.index.run_totals import RunTotals
from engine.storage.views.queries.query_types import StatementBasis, decode_side_totals
from tests.support.storage.histories import GENESIS_NS, TINY, apply_all, number_id, opened, record_of, settings_record
from tests.support.storage.views import lines_of, posted

ACCOUNTS = [number_id(number) for number in range(1, 7)]
PAYMENTS = [(0, 1, 300), (2, 0, SUMMED_ENTRIES_MIN), (0, 3, SUMMED_ENTRIES_MIN - 1), (4, 5, 2), (5, 4, 1)]
"""The payer, the payee and the number of transfers of each journal block."""


@pytest.fixture
def machine(tmp_path: Path, monkeypatch):
    monkeypatch.setattr(run_totals, "ACCOUNTS_PER_STEP", 2)
    rng, accounts = np.random.default_rng(1), np.zeros(len(ACCOUNTS), RECORD_DTYPE)
    accounts["id"], accounts["kind"], accounts["ledger"] = ACCOUNTS, Kind.CREATE_ACCOUNT, 1
    with opened(tmp_path, TINY) as machine:
        apply_all(machine, [settings_record(), record_of(accounts, GENESIS_NS)])
        for number, (payer, payee, count) in enumerate(PAYMENTS, 1):
            rows = np.zeros(count, RECORD_DTYPE)
            rows["id"], rows["kind"], rows["ledger"] = [rng.bytes(16) for _ in rows], Kind.POST, 1
            rows["debit"], rows["credit"] = ACCOUNTS[payer], ACCOUNTS[payee]
            rows["amount_low"], rows["amount_high"] = rng.integers(1, 1 << 64, count, np.uint64), 1
            apply_all(machine, [record_of(rows, GENESIS_NS + 1000 * number)])
        machine.save()
        yield machine


def build_run(machine, **options):
    bounds = ViewRunInfo(0, machine.head.next_position, 0, 0, 0)
    return rebuild_run(bounds, machine.store.journal, machine.store.texts, machine.ledger_state, **options)[:2]


@pytest.mark.parametrize(("wanted", "rows_read"), [("111111", 18), ("101010", 3), ("01", 0), ("0001", 15)])
def test_totals_are_exact_and_read_only_the_rows_of_wanted_accounts_without_stored_sums(machine, wanted, rows_read):
    is_wanted, journal = np.array([digit == "1" for digit in wanted]), machine.store.journal
    run, sections = build_run(machine)
    with patch.object(journal, "read", wraps=journal.read) as read:
        source = RunTotals(run, sections, journal, is_wanted)
    assert sum(len(call.args[0]) for call in read.call_args_list) == rows_read
    totals = np.zeros((len(ACCOUNTS), 4), np.uint64)
    source.add_to(totals)
    assert list(map(decode_side_totals, totals)) == [
        posted(lines_of(machine, account, StatementBasis.BOOKED) if digit == "1" else [])
        for account, digit in zip(ACCOUNTS, wanted.ljust(len(ACCOUNTS)), strict=True)
    ]
    source.add_to(totals, negated=True)
    assert not totals.any()


@pytest.mark.parametrize("section", [RunSection.ENTRIES, RunSection.STARTS])
def test_index_beyond_the_run_is_reported_as_damage(machine, section):
    run, sections = build_run(machine)
    sections[section][-1] += 1 << 30 if section is RunSection.ENTRIES else 1
    with pytest.raises(EngineStopped, match="the read models are damaged"):
        RunTotals(run, sections, machine.store.journal, np.ones(len(ACCOUNTS), np.bool_))


def test_journal_is_read_in_steps_with_limited_rows_and_blocks(machine, monkeypatch):
    monkeypatch.setattr(range_reader, "STEP_ROWS_MAX", 200)
    monkeypatch.setattr(range_reader, "STEP_BLOCKS_MAX", 2)
    steps = range_reader.read_in_steps(machine.store.journal, range(machine.head.next_position)[-334:])
    assert [len(offsets) for offsets, _ in steps] == [200, 100 + 16, 15 + 2, 1]


@pytest.mark.parametrize("is_damaged", [False, True])
def test_stored_amounts_replace_the_journal_unless_they_are_damaged(machine, monkeypatch, is_damaged):
    monkeypatch.setattr("engine.storage.views.index.short_amounts.ROWS_PER_STEP", 5)
    (run, sections), journal = build_run(machine, stores_amounts=True), machine.store.journal
    sections[RunSection.SHORT_AMOUNTS][-1] += is_damaged
    totals = np.zeros((len(ACCOUNTS), 4), np.uint64)
    with patch.object(journal, "read", wraps=journal.read) as read:
        RunTotals(run, sections, journal, np.ones(len(ACCOUNTS), np.bool_)).add_to(totals)
    assert read.called == is_damaged
    expected = [posted(lines_of(machine, account, StatementBasis.BOOKED)) for account in ACCOUNTS]
    assert list(map(decode_side_totals, totals)) == expected
