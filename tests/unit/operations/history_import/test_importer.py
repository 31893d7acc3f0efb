"""Tests the checks of an import, its further runs, and its recovery from interruptions."""

import io
import itertools
import random
import re
import shutil
from contextlib import closing, suppress
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from pathlib import Path
from unittest import mock
from zoneinfo import ZoneInfo

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from engine.config import load_config
from engine.core.formats.log_record import Caller, RecordKind, encode_log_record
from engine.core.formats.records import CREDITS_POSTED, ID, RECORD_BYTES, TIMESTAMP, Kind, as_records
from engine.core.formats.texts import encode_texts
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.apply.block_replay import replay_span
from engine.storage.archive import rebuild
from engine.storage.erasure import text_uses
from engine.storage.folder import open_existing
from engine.storage.journal.block_span import join_blocks
from engine.storage.journal.imported_blocks import ImportedJournal
from engine.storage.journal.texts import StoredTexts
from engine.storage.recovery import open_state_machine
from engine.storage.store import Store
from engine.storage.verify.verify import verify
from operations.history_import import check, importer, replicas
from operations.history_import.cells import AmountColumn
from operations.history_import.problems import BadRows
from operations.history_import.row_texts import BatchTexts
from operations.history_import.spool import BatchFiles, Partitions, read_sections, write_sections
from operations.history_import.tables import FileFormats
from operations.history_import.times import TimeColumn
from postingengine import id_of_name
from postingengine.common.texts import with_texts
from tests.support.apps.old_books import (
    ACCOUNTS,
    CUSTOMERS,
    format_payments,
    generate_payments,
    import_books,
    read_rows,
)

HEADER = "id,booked_at,debit,credit,amount\n"
DEPOSIT = "1,1994-01-13,bank,customer:0,10.00\n"
REFUND_HEADER = HEADER.replace("\n", ",reverses\n")
BERLIN = FileFormats(zone=ZoneInfo("Europe/Berlin"))
PAYMENTS = generate_payments(40)


def verify_heads(folder: Path) -> list[bytes]:
    return [verify(replica).head.hash for replica in sorted(folder.glob("group-*/?"))]


@pytest.mark.long
def test_journals_of_three_groups_match_the_reference_model(tmp_path: Path) -> None:
    holds = HEADER + "".join(f"hold-{name},1994-01-05,bank,{name},1\n" for name in CUSTOMERS)
    summary = import_books(tmp_path / "data", 3, accounts=ACCOUNTS, transfers=format_payments(PAYMENTS), holds=holds)
    assert (summary.accounts, summary.transfers, summary.holds) == (9, 40, 8)
    reports = [verify(replica) for replica in tmp_path.glob("data/group-*/a")]
    assert [(len(report.transits), report.open_chains) for report in reports] == [(2, 0)] * 3
    assert max(report.open_reservations for report in reports) == 8


def test_import_that_loses_a_payment_in_one_group_fails_and_cannot_start(tmp_path: Path) -> None:
    encode_rows = ImportedJournal.encode_rows

    def skip_payments_in_group_1(journal, rows, *labels):
        is_kept = (as_records(rows)["kind"] != Kind.POST) | (journal._group != 1)
        return encode_rows(journal, rows[is_kept], *labels) if is_kept.any() else iter(())

    with (
        mock.patch.object(ImportedJournal, "encode_rows", skip_payments_in_group_1),
        pytest.raises(EngineStopped, match="the transit accounts of groups 0 and 1 differ") as stopped,
    ):
        import_books(tmp_path / "data", 2, accounts=ACCOUNTS, transfers=format_payments(PAYMENTS))
    assert stopped.value.code == ExitCode.CHECK_FAILED
    assert (tmp_path / "data" / "cluster.yml").read_bytes() == importer.PLACEHOLDER


def test_import_whose_debits_and_credits_differ_fails_and_cannot_start(tmp_path: Path) -> None:
    def replay_wrongly(ledger_state, span):
        replay_span(ledger_state, span)
        ledger_state.account_rows()[:1, CREDITS_POSTED] += np.uint64(100_000)

    with (
        mock.patch("engine.storage.recovery.replay_span", replay_wrongly),
        pytest.raises(EngineStopped, match="do not balance"),
    ):
        import_books(tmp_path / "data", accounts=ACCOUNTS, transfers=HEADER + DEPOSIT)
    assert (tmp_path / "data" / "cluster.yml").read_bytes() == importer.PLACEHOLDER


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ("1,1994-01-14,bank,customer:1,1", "also used by .*line 2"),
        (DEPOSIT.strip(), "remove this row"),
        ("2,1994-01-12,bank,customer:1,1", "before the previous row"),
        ("2,2200-01-12,bank,customer:1,1", "in the future"),
        ("2,940114,bank,customer:1,1", "--dates"),
        ("2,45296,bank,customer:1,1", "spreadsheet's day number"),
        ("2,1994-01-14,bank,customer:1,1.23457E+11", "scientific notation"),
        ("2,,bank,customer:1,1", "booked_at is empty"),
        ("2,1994-01-14,bank,nobody,1", "'nobody' is in no file"),
        ("2,1994-01-14,bank,late,1", "opens after"),
        ("2,1994-01-14,customer:0,bank,10.01", "INSUFFICIENT_FUNDS"),
        ("2,1994-01-14,bank,customer:1,-1", "negative"),
        ("2,1994-01-14,bank,customer:1,", "amount is empty"),
        ("2,1994-01-14,bank,customer:1,0.001", "0.001"),
        (f"2,1994-01-14,bank,customer:1,{10**40}", "1000"),
        ("2,1994-01-14,bank,customer:1,1,50", "more cells"),
        ("1.2E+11,1994-01-14,bank,customer:1,1", "spreadsheet"),
        ("0,1994-01-14,bank,customer:1,1", "zero"),
    ],
)
def test_bad_row_is_named_by_its_line_and_nothing_is_written(tmp_path: Path, row: str, message: str) -> None:
    with pytest.raises(BadRows) as raised:
        import_books(
            tmp_path / "data", accounts=ACCOUNTS + "late,1995-01-01,\n", transfers=f"{HEADER}{DEPOSIT}\n{row}\n"
        )
    (problem,) = raised.value.problems
    assert re.search(f"line 4.*{message}", problem)
    assert not (tmp_path / "data").exists()


def build_parquet() -> bytes:
    row = {"id": (1).to_bytes(16), "booked_at": datetime(1994, 1, 13, 14, 30, tzinfo=UTC), "debit": "bank"}
    row |= {"credit": "customer:0", "amount": Decimal("1234.500"), "description": "Café 1", "metadata.Shop": 7}
    table, output = pa.Table.from_pylist([row]), io.BytesIO()
    pq.write_table(table.set_column(0, "id", table["id"].cast(pa.binary(16))), output)
    return output.getvalue()


SPREADSHEET = (
    "Export\r\n\r\nID;Date;Debit;Credit;Amount;Description;metadata.Shop\r\n"
    '1;1/13/1994 3:30 PM;bank; customer:0 ;1.234,50 €;"Café\n1";7\r\n;;;;;;\r\n'
)
STATEMENT = "No,date,number,type,amount,text,state\n1,1994-01-13 15:30,0,IN,1234.5,Café,\n2,,0,IN,1,x,Void\n"
MAPPING = """[transfers]
id = "No"
account = "customer:{number}"
counterparty = { value = "bank" }
side = { column = "type", values = { IN = "credit" } }
description = "{text} {No}"
metadata.Shop = { value = 7 }
skip = { state = ["void"] }
"""


@pytest.mark.parametrize(
    "files",
    [
        {"transfers": build_parquet()},
        {"transfers": SPREADSHEET.encode("utf-16"), "mapping": 'transfers.encoding = "utf-16"'},
        {"transfers": STATEMENT, "mapping": MAPPING},
    ],
)
def test_each_file_format_gives_the_row_that_a_client_would_send(tmp_path: Path, files: dict) -> None:
    import_books(tmp_path / "data", formats=FileFormats(zone=ZoneInfo("Europe/Prague")), accounts=ACCOUNTS, **files)
    (post,) = read_rows(tmp_path / "data")
    assert post[:5] == ((1).to_bytes(16), Kind.POST, id_of_name("bank").bytes, id_of_name("customer:0").bytes, 123450)
    assert post.reference == with_texts(bytes(16), "Café 1", {"Shop": "7"})[0]
    assert post.timestamp == int(datetime(1994, 1, 13, 14, 30, tzinfo=UTC).timestamp()) * 10**9


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("late_account", ["", "late,1999-01-01,\n"], ids=["appended", "written again"])
def test_overlapping_runs_book_the_same_order_as_one_run(tmp_path: Path, late_account: str) -> None:
    run = partial(import_books, tmp_path / "data", 1, 2, accounts=ACCOUNTS + late_account)
    run(transfers=format_payments(PAYMENTS[:15]))
    run(transfers=format_payments(PAYMENTS[10:30]))
    summary = run(transfers=format_payments(PAYMENTS[25:]))
    assert (summary.row_count, bool(summary.merged_rows)) == (10, bool(late_account))
    posts = [(int.from_bytes(post.id), post.timestamp // 1000) for post in read_rows(tmp_path / "data")]
    assert posts == [(payment.id, round(payment.booked_at.timestamp() * 1e6)) for payment in PAYMENTS]
    first_head, second_head = verify_heads(tmp_path / "data")
    assert first_head == second_head


def test_refused_further_run_leaves_the_cluster_unchanged(tmp_path: Path) -> None:
    run = partial(import_books, tmp_path / "data")
    run(accounts=ACCOUNTS, transfers=HEADER + DEPOSIT)
    with pytest.raises(BadRows, check=lambda error: "other fields" in error.problems[0]):
        run(transfers=HEADER + DEPOSIT.replace("10.00", "11.00"))
    with pytest.raises(
        BadRows, check=lambda error: "is 10.00, but the account's credits minus debits are 20.00" in error.problems[0]
    ):
        run(transfers=f"{HEADER}2{DEPOSIT}", balances="account,balance\ncustomer:0,10\n")
    (tmp_path / "data/group-0/a/log/newer").write_text("a write that only the log has")
    with pytest.raises(EngineStopped, match="has been started"):
        run(transfers=f"{HEADER}2{DEPOSIT}")
    assert len(read_rows(tmp_path / "data")) == 1
    assert load_config(tmp_path / "data/cluster.yml").groups


@pytest.mark.long
@pytest.mark.parametrize(
    "late_account",
    ["", pytest.param("late,1999-01-01,\n", marks=pytest.mark.extra_seed)],
    ids=["appended", "written again"],
)
def test_run_that_stops_after_any_write_resumes_to_the_same_journals(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, late_account: str
) -> None:
    writes_left = -1

    def interrupt_after(write):
        def interrupted(*arguments):
            nonlocal writes_left
            write(*arguments)
            if not (writes_left := writes_left - 1):
                raise KeyboardInterrupt

        return interrupted

    def run(name: str, count: int) -> None:
        import_books(tmp_path / name, 2, accounts=ACCOUNTS + late_account, transfers=format_payments(PAYMENTS[:count]))

    def generate_equal_keys(batch: BatchFiles, generate=importer.generate_batch_keys) -> None:
        with mock.patch("os.urandom", random.Random(batch.folder.name).randbytes):
            generate(batch)

    monkeypatch.setattr(importer, "generate_batch_keys", generate_equal_keys)
    monkeypatch.setattr(replicas, "SPANS_PER_TRANSACTION", 1)
    monkeypatch.setattr(replicas, "join_blocks", partial(replicas.join_blocks, bytes_max=10_000))
    for owner, name in ((importer, "write_durably"), (importer, "create_logs"), (Store, "append_spans")):
        monkeypatch.setattr(owner, name, interrupt_after(getattr(owner, name)))
    run("before", 5)
    shutil.copytree(tmp_path / "before", tmp_path / "after")
    run("after", 40)
    before, after = verify_heads(tmp_path / "before"), verify_heads(tmp_path / "after")
    for step in itertools.count(1):
        folder, writes_left = shutil.copytree(tmp_path / "before", tmp_path / str(step)), step
        with suppress(KeyboardInterrupt):
            run(folder.name, 40)
            break
        assert (folder / "cluster.yml").read_bytes() == importer.PLACEHOLDER or verify_heads(folder) in (before, after)
        run(folder.name, 40)
        assert verify_heads(folder) == after
        assert load_config(folder / "cluster.yml").groups
        shutil.rmtree(folder)
    assert step > 10


def test_partitions_return_their_spilled_and_buffered_items_in_order(tmp_path: Path) -> None:
    partitions = Partitions(tmp_path / "items", 512)
    for item in (b"b1", b"a1", b"b2", b"b3"):
        partitions.add([item])
    assert list(filter(None, partitions.drain())) == [[b"a1"], [b"b1", b"b2", b"b3"]]


def test_truncated_working_file_is_detected(tmp_path: Path) -> None:
    write_sections(path := tmp_path / "rows", [b"first", b"second"])
    path.write_bytes(path.read_bytes().partition(b"first")[0] + b"first")
    with pytest.raises(EngineStopped, match="damaged"):
        list(read_sections(path))


def test_further_run_keeps_the_zone_and_orders_the_repeated_hour(tmp_path: Path) -> None:
    import_books(tmp_path / "data", formats=BERLIN, accounts=ACCOUNTS)
    rows = (f"{minute},27.10.2024 02:{minute},bank,customer:0,1\n" for minute in (50, 10, 55))
    import_books(tmp_path / "data", transfers=HEADER + "".join(rows))
    assert [post.timestamp // 10**9 % 86_400 // 60 for post in read_rows(tmp_path / "data")] == [50, 70, 115]
    with pytest.raises(BadRows, check=lambda error: "start before that hour" in error.problems[0]):
        import_books(tmp_path / "data", transfers=HEADER + "58,27.10.2024 02:58,bank,customer:0,1\n")


def test_sorting_refuses_only_the_local_times_of_the_repeated_hour(tmp_path: Path) -> None:
    times = ("03:10", "02:50", "02:10", "02:05+02:00", "01:50")
    rows = "".join(f"at {time},2024-10-27 {time},bank,customer:0,1\n" for time in times)
    with pytest.raises(BadRows, match="stopped before the ledger rules") as raised:
        import_books(tmp_path / "data", formats=BERLIN, sorts=True, accounts=ACCOUNTS, transfers=HEADER + rows)
    assert re.findall(r"line \d", "".join(raised.value.problems)) == ["line 3", "line 4"]


def test_account_number_must_keep_its_leading_zeros_in_every_run(tmp_path: Path) -> None:
    run = partial(import_books, tmp_path / "data")
    run(accounts="id\n0042\n7\n")
    with pytest.raises(BadRows, match="stopped before the transfers"):
        run(accounts="id\n42\n")
    with pytest.raises(BadRows) as raised:
        run(transfers=HEADER + "1,1994-01-13,42,7,1\n2,1994-01-13,0042,7,1\n3,1994-01-13,0042,07,1\n")
    assert re.findall(r"(line \d).*leading zeros", "\n".join(raised.value.problems)) == ["line 2", "line 4"]


def test_refunds_and_id_claims_match_the_reference_model(tmp_path: Path) -> None:
    rows = "".join(
        f"{name},1994-01-13,bank,{name},9,\na{name},1994-01-13,{name},bank,2,{name}\nb{name},1994-01-13,{name},bank,7,{name}\n"
        for name in CUSTOMERS
    )
    balances = "account,balance\nbank,0\n"
    import_books(
        tmp_path / "data", 2, unique_ids=True, accounts=ACCOUNTS, transfers=REFUND_HEADER + rows, balances=balances
    )
    assert [verify(replica).open_chains for replica in tmp_path.glob("data/group-*/a")] == [0, 0]
    assert load_config(tmp_path / "data/cluster.yml").unique_ids


def test_refund_is_checked_against_the_originals_and_refunds_of_earlier_runs(tmp_path: Path) -> None:
    run, unit = partial(import_books, tmp_path / "data"), 10**17  # Two units need more than 64 bits.
    rows = f"1,1994-01-13,a,b,{3 * unit},\n2,1994-01-13,b,a,{unit},1\n3,1994-01-13,b,a,{unit},1\n"
    run(accounts="id\na\nb\n", transfers=REFUND_HEADER + rows, holds=HEADER + "4,1994-01-13,a,b,1\n")
    refunds = ("a,b,1,1", "b,a,1,99", "b,a,1,2", "b,a,1,4", f"b,a,{unit},1", "b,a,0.01,1")
    with pytest.raises(BadRows) as raised:
        run(transfers=REFUND_HEADER + "".join(f"{id},1994-01-14,{row}\n" for id, row in enumerate(refunds, 5)))
    assert re.findall(r"line (\d).* with (\w+):", "\n".join(raised.value.problems)) == [
        ("2", "FOLLOWED_DEBIT_ACCOUNT_DIFFERS"),
        ("3", "FOLLOWED_MISSING"),
        ("4", "FOLLOWED_OF_WRONG_KIND"),
        ("5", "FOLLOWED_OF_WRONG_KIND"),
        ("7", "AMOUNT_EXCEEDS_ORIGINAL"),
    ]


def test_further_run_refuses_unique_ids_that_the_first_run_did_not_have(tmp_path: Path) -> None:
    import_books(tmp_path / "data", 2, accounts=ACCOUNTS)
    config = tmp_path / "data/cluster.yml"
    config.write_text(config.read_text().replace("unique_ids: false", "unique_ids: true"))
    with pytest.raises(EngineStopped, match="--unique-ids"):
        import_books(tmp_path / "data", transfers=HEADER + DEPOSIT)


def test_row_with_an_extra_cell_does_not_hide_other_bad_rows(tmp_path: Path) -> None:
    rows = "id,date,amount,debit,credit\n1,1994-01-13,1,bank,customer:0,x\n2,1994-01-13,1,bank,nobody\n"
    with pytest.raises(BadRows) as raised:
        import_books(tmp_path / "data", accounts=ACCOUNTS, transfers=rows)
    assert re.findall(r"line \d", "".join(raised.value.problems)) == ["line 2", "line 3"]


@pytest.mark.parametrize(
    ("cells", "amounts"),
    [
        (["7", "-0,5", "012,34", "1,234"], [700, -50, 1234, 1234]),
        *((["1", cell, "1", "1"], None) for cell in ("1,234", "1.234", "9" * 17, "1\n2", "", "1,")),
    ],
)
def test_column_of_amounts_is_parsed_at_once_only_if_that_is_exact(cells, amounts) -> None:
    table = mock.Mock(layout=mock.Mock(sources={}), has_typed_numbers=lambda _: False, find_exact_bound=lambda _: None)
    column = AmountColumn(table, "amount", FileFormats(decimal=","))
    assert column.parse_plain(cells, np.array([2, 2, 2, 3])) == amounts


@pytest.mark.parametrize("offsets", [("", "", ""), ("Z", "+02", "-05:30"), ("", "Z", ""), ("Z", "", "")])
def test_column_of_iso_times_equals_the_times_of_its_cells(offsets) -> None:
    cells = list(
        map(
            str.__add__, ("2026-03-29 03:30", "2026-10-25T02:30:00.000001", "1994-01-01 00:00:00"), offsets, strict=True
        )
    )
    column = TimeColumn(mock.Mock(layout=mock.Mock(sources={})), "booked_at", BERLIN)
    assert column.parse(cells).tolist() == column.parse([*cells, ""]).tolist()[:-1]


def test_texts_for_the_index_equal_the_stored_texts_without_a_lookup(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(check, "CHUNK_ROWS", 5)
    header = HEADER.replace("\n", ",reference,description,metadata.shop\n")
    texts = enumerate(itertools.product(("", "r{0}"), ("", "d{0}"), ("", "m{0}")))
    lines = [("t{0},1994-02-1{0},bank,customer:{0},1.00," + ",".join(cells) + "\n").format(n) for n, cells in texts]
    for part in (lines[::2], lines[::-2]):
        import_books(tmp_path / "data", 2, sorts=True, accounts=ACCOUNTS, transfers=header + "".join(part))
    for group in (0, 1):
        with Store(tmp_path / f"data/group-{group}/a/store", readonly=True) as store:
            parts = np.array_split(store.journal.rows_at(np.arange(1, store.head().next_position, dtype=np.uint64)), 3)
            expected = list(map(store.texts.open_row_values, parts))
            batch_texts = BatchTexts(store, BatchFiles(tmp_path / "data/.import/batch-1"))
            with mock.patch.object(StoredTexts, "read_row_values", side_effect=AssertionError):
                assert list(map(batch_texts.open_row_values, parts)) == expected
            assert any(expected)
            assert list(map(batch_texts.open_row_values, parts)) == expected


def import_described_payments(folder: Path, monkeypatch) -> None:
    """Import two batches into two groups. Some descriptions have several users, and occur in both batches."""
    monkeypatch.setattr(check, "CHUNK_ROWS", 7)
    monkeypatch.setattr(check, "LOG_RECORD_BYTES_TARGET", 1)
    monkeypatch.setattr(replicas, "SPANS_PER_TRANSACTION", 1)
    header = HEADER.replace("\n", ",description\n")
    lines = [f"t{n},1994-02-{1 + n // 3:02},bank,customer:{n % 8},1.00,d{n % 45}\n" for n in range(60)]
    for part in (lines[:40], lines[40:]):
        import_books(folder, 2, accounts=ACCOUNTS, transfers=header + "".join(part))


def check_text_users(store: Store) -> None:
    """Check that a store lists exactly the users that the rows of its journal name."""
    rows = store.journal.rows_at(np.arange(1, store.head().next_position, dtype=np.uint64))
    expected = {(use[:2].tobytes(), use[2].tobytes()) for use in text_uses.list_uses([rows])}
    recorded = set()
    with store.environment.begin() as transaction:
        for key in {key for key, _ in expected}:
            for use in store.texts.uses._scan_uses(transaction, key):
                start = text_uses._USE_HEADER.size + text_uses._USE_HEADER.unpack_from(use)[1]
                recorded |= {(key, use[offset : offset + 8]) for offset in range(start, len(use), 8)}
    assert recorded == expected
    assert len(expected) > len({key for key, _ in expected}) > 5


def test_an_import_records_the_users_of_each_text_that_a_replay_of_its_journal_records(tmp_path, monkeypatch) -> None:
    import_described_payments(tmp_path / "data", monkeypatch)
    for group in (0, 1):
        with Store(tmp_path / f"data/group-{group}/a/store", readonly=True) as store:
            check_text_users(store)


@pytest.mark.parametrize("span_bytes", [1, 2000, 1 << 20])
def test_restore_stores_imported_texts_with_their_users_and_adds_later_users(tmp_path, monkeypatch, span_bytes) -> None:
    import_described_payments(tmp_path / "data", monkeypatch)
    monkeypatch.setattr(rebuild, "TRANSACTION_BYTES", 1)
    monkeypatch.setattr(rebuild, "REBUILD_PORTION_BYTES", 10_000)
    with open_existing(tmp_path / "data/group-0/a") as folder, closing(open_state_machine(folder, 0)[0]) as machine:
        # Unlike an imported row, a live transfer may use a text that was stored before the latest block of texts.
        rows = machine.store.journal.rows_at(np.arange(1, machine.head.next_position, dtype=np.uint64))
        later_row = rows[-1:].copy()
        later_row[:, ID] += np.uint64(1)
        later_row[:, TIMESTAMP], as_records(later_row)["outcome"] = 0, 0
        for kind, request, extra in (
            (RecordKind.TEXTS, b"", encode_texts([(bytes(6) + b"\x80\0\x80" + bytes(7), b"\1x")])),
            (RecordKind.EVENTS, later_row.tobytes(), b""),
        ):
            time_ns = machine.ledger_state.last_timestamp_ns + 1
            callers = [Caller(0, len(request) // RECORD_BYTES, "import", time_ns)]
            record = encode_log_record(kind, request, timestamp_ns=time_ns, callers=callers, extra=extra)
            machine.apply(machine.applied_index + 1, 2, record)
    with Store(tmp_path / "data/group-0/a/store", readonly=True) as store:
        blocks = [bytes(data) for _, data in store.journal.raw_blocks_after(0, 0)]
        assert store.head().next_position == len(rows) + 2
        entries = read_text_keys(store)
    (tmp_path / "restored").mkdir()
    with open_existing(tmp_path / "restored") as folder:
        rebuild.rebuild_store(folder, 0, join_blocks(blocks, span_bytes))
    with Store(tmp_path / "restored/store", readonly=True) as store:
        check_text_users(store)
        assert read_text_keys(store) == entries


def read_text_keys(store: Store) -> list[bytes]:
    """Return the keys of the database of texts, without the log indexes of their uses."""
    return [key[:17] for key, _ in store.texts.scan_saved(b"", 1000)]
