"""Tests that every row of a file is imported exactly, or is named with its reason."""

import re
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from zoneinfo import ZoneInfo

import pyarrow as pa
import pytest

from engine.core.formats.records import Flag, Kind
from operations.history_import.tables import FileFormats
from tests.support.apps.old_books import import_books, list_problems, read_rows, write_parquet

ACCOUNTS = "id\nann\nben\nbank\n"
HEADER = "id,booked_at,debit,credit,amount\n"
DEPOSIT = "1,2024-03-04,bank,ann,5.00\n"
STATEMENT = "id,booked_at,account,counterparty,amount\n"
SKIP = '[transfers]\nskip = { status = ["cancelled"] }'
NEW_YORK = FileFormats(zone=ZoneInfo("America/New_York"))
PAYMENT = {"id": [1], "booked_at": ["2024-03-04"], "debit": ["bank"], "credit": ["ann"], "amount": ["5"]}


def to_ns(text: str) -> int:
    return int(datetime.fromisoformat(text).timestamp()) * 10**9


def with_status(title: str, *statuses: str) -> str:
    return f"{HEADER[:-1]},{title}\n" + "".join(f"{n}{DEPOSIT[:-1]},{status}\n" for n, status in enumerate(statuses, 1))


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"accounts": "id,overdraft\nann,5\nTotal,5\n"}, "line 3: 'Total' could be an id or the label of a total"),
        ({"accounts": "id,name,overdraft\n7,Ann,5\n1,Summe:,5\n"}, "line 3: .* or a footer"),
        ({"accounts": "id\nann\n(1 row)\n"}, "line 3: .* or a comment"),
        ({"accounts": "id,name\nann,Ann\nExported by Jo,\n"}, "line 3: .* or a footer"),
        ({"accounts": "id,name\nann,Ann\nBerg\nben,Ben\n"}, "line 3 has 1 of 2 cells"),
        ({"accounts": "id,name\nann,Ann\nname,id\nBen,ben\n"}, "line 3 is a second header"),
        ({"accounts": "id,state\nann,frozen\n"}, "line 2 has 'frozen' under 'state'"),
        ({"accounts": "id,closed_at\nann,2024-01-01\n"}, "line 2 has '2024-01-01' under 'closed_at'"),
        ({"accounts": "n\n1.2E+11\n", "mapping": 'accounts.id = "c:{n}"'}, "line 2: .* a spreadsheet formatted"),
        ({"accounts": "c,n\n\\N,1\n", "mapping": 'accounts.id = "key:{c}~{n}"'}, "line 2: .*key"),
        ({"transfers": f"{HEADER}{DEPOSIT}Total,,,,5.00\n"}, "line 3: 'Total' could be an id or the label"),
        ({"transfers": with_status("state", "ok"), "mapping": SKIP}, "no column 'status'"),
        ({"transfers": [with_status("status", "ok"), with_status("x")], "mapping": SKIP}, "transfers1: .* 'status'"),
        ({"transfers": with_status("status", "ok", "canceled"), "mapping": SKIP}, "line 3 has 'canceled'"),
        ({"transfers": with_status("status", "Failed")}, r'skip.status = \["Failed"\]'),
        ({"balances": "account,balance\n"}, "lists no balance"),
        ({"transfers": HEADER + "1,03/04/2024,bank,ann,5\n"}, "line 2: .* dmy for 2024-04-03, .* mdy for 2024-03-04"),
        ({"transfers": HEADER + "1,2024-03-10 02:30,bank,ann,5\n", "formats": NEW_YORK}, "line 2: .* never occurred"),
        ({"transfers": write_parquet(PAYMENT | {"amount": pa.array([250000.01], "float")})}, "row 1: the amount"),
        ({"transfers": write_parquet(PAYMENT | {"amount": [1e14 + 0.25]})}, "too few digits"),
        ({"transfers": write_parquet(PAYMENT | {"amount": [0.1 + 0.2]})}, "0.30000000000000004"),
        ({"transfers": write_parquet(PAYMENT | {"id": [float(2**53 + 1)]})}, "under 'id' .* lost its last digits"),
    ],
)
def test_doubtful_file_is_refused_with_its_cause(tmp_path: Path, files: dict, message: str) -> None:
    assert re.search(message, list_problems(tmp_path / "data", **{"accounts": ACCOUNTS} | files))
    assert not (tmp_path / "data").exists()


def find_advice(problem: str) -> list[str]:
    """Return the lines of a mapping that a refusal offers."""
    rules = r'(?:skip|keep)\.(?:\w+|".*?") = (?:true|\[".*?"\])|negative_amounts = ".*?"|side = {.*}'
    return re.findall(rules, re.sub("(?m)^ *#.*", "", problem))


def follow_advice(folder: Path, kind: str = "transfers", mapping: str = "", **files) -> list[str]:
    """Return the total that each mapping gives which the refusal of some files offers."""
    files, totals = {"accounts": ACCOUNTS, "is_dry_run": True} | files, list[str]()
    for line in find_advice(list_problems(folder, mapping=f"[{kind}]\n{mapping}", **files)):
        import_books(folder, mapping=f"[{kind}]\n{mapping}\n{line}", notes=(notes := []), **files)
        totals.append(notes[-1].split()[-2])
    return totals


@pytest.mark.parametrize(
    "label", ["Endsaldo", "Total", "TOTAL:", "Grand Total", "Closing balance", "# comment", "(40 rows)", "Summe"]
)
def test_labelled_row_with_a_date_and_accounts_is_refused(tmp_path: Path, label: str) -> None:
    rows = HEADER + "".join(f"{id},2024-03-04,bank,ann,5\n" for id in ("TX-1", label, "#1002"))
    assert follow_advice(tmp_path / "data", transfers=rows) == ["10.00", "15.00"]


@pytest.mark.parametrize("ids", [("1", "2", "Yhteensä"), ("A1", "A2", "Übertrag 2024")])
def test_last_id_of_another_form_is_refused(tmp_path: Path, ids) -> None:
    rows = HEADER.replace("id", "Nr.") + "".join(f"{id},2024-03-04,bank,ann,5\n" for id in ids)
    assert follow_advice(tmp_path / "data", mapping='id = "tx-{Nr.}"', transfers=rows) == ["10.00", "15.00"]
    rows = HEADER + "".join(f"{id},2024-03-04,bank,ann,5\n" for id in ("deposit", *ids[:2]))
    assert import_books(tmp_path / "data", accounts=ACCOUNTS, transfers=rows, is_dry_run=True).transfers == 3


def test_total_is_refused_among_holds_and_entries(tmp_path: Path) -> None:
    holds = f"{HEADER}{DEPOSIT}Total{DEPOSIT[1:]}"
    assert follow_advice(tmp_path / "data", "holds", holds=holds) == ["5.00", "10.00"]
    lines = "".join(f"{id},2024-03-04,bank,5,\n{id},2024-03-04,ann,,5\n" for id in ("J1", "Total"))
    entries = f"entry,booked_at,account,debit,credit\n{lines}"
    assert follow_advice(tmp_path / "data", "entries", entries=entries) == ["5.00", "10.00"] * 2


@pytest.mark.parametrize(
    ("title", "sides"),
    [("type", "credit debit"), ("Dr/Cr", "CR DR"), ("Soll/Haben", "H S"), ("sign", "+ -"), ("parquet", "C D")],
)
def test_ignored_side_column_is_refused_until_the_mapping_decides(tmp_path: Path, title: str, sides: str) -> None:
    credit, debit = sides.split()
    text = f"{STATEMENT[:-1]},{title}\n1,2024-03-04,ann,bank,100,{credit}\n2,2024-03-05,ann,bank,30,{debit}\n"
    columns = {title: cells for title, *cells in zip(*(line.split(",") for line in text.split()), strict=True)}
    files = {"accounts": ACCOUNTS, "transfers": write_parquet(columns) if title == "parquet" else text}
    run = partial(import_books, tmp_path / "data", is_dry_run=True)
    for line, balance in zip(find_advice(list_problems(tmp_path / "data", **files))[1:], (130, 70), strict=True):
        assert run(mapping=f"[transfers]\n{line}", balances=f"account,balance\nann,{balance}\n", **files).transfers == 2
    assert run(accounts=ACCOUNTS, transfers=text.replace(",30,", ",-30,")).transfers == 2


@pytest.mark.parametrize(
    "rows", [f"{STATEMENT[:-1]},side\n1,2024-03-04,ann,bank,-5,debit\n", HEADER + "1,2024-03-04,ann,bank,-5\n"]
)
def test_mapping_decides_a_negative_amount_in_a_row_that_names_its_sides(tmp_path: Path, rows: str) -> None:
    files = {"accounts": ACCOUNTS, "transfers": rows, "is_dry_run": True}
    for line, balance in zip(find_advice(list_problems(tmp_path / "data", **files)), (-5, 5), strict=True):
        balances = f"account,balance\nann,{balance}\n"
        assert import_books(tmp_path / "data", mapping=f"[transfers]\n{line}", balances=balances, **files).transfers


def test_signs_of_entries_may_repeat_their_sides(tmp_path: Path) -> None:
    entries = "entry,booked_at,account,amount,side\n1,2024-03-04,ann,-5,debit\n1,2024-03-04,bank,5,credit\n"
    files = {"entries": entries, "mapping": 'entries.negative_amounts = "absolute"'}
    assert import_books(tmp_path / "data", accounts=ACCOUNTS, balances="account,balance\nann,-5\n", **files).transfers


@pytest.mark.parametrize(
    ("title", "cells"),
    [
        ("is_deleted", ("f", "t")),
        ("voided_at", ("", "2024-03-16")),
        ("deletedAt", ("0000-00-00 00:00:00", "2024-03-16 10:00:00")),
        ("deleted_at", ("NULL", "2024-03-16")),
        ("is_active", ("1", "0")),
        ("status", ("booked", "deleted")),
    ],
)
def test_ignored_flag_of_a_deleted_row_is_refused(tmp_path: Path, title: str, cells) -> None:
    assert follow_advice(tmp_path / "data", transfers=with_status(title, *cells)) == ["5.00", "10.00"]


def test_merge_reports_the_lost_id_and_each_changed_value_date(tmp_path: Path) -> None:
    header, notes = f"{STATEMENT[:-1]},value_date\n", list[str]()
    ann = "A1,2024-02-05,ann,ben,-1,2024-02-04\nA2,2024-02-06,ann,ben,-2,\nA3,2024-02-07,ann,ben,-3,\n"
    ben = "B1,2024-02-05,ben,ann,1,2024-02-06\nB2,2024-02-07,ben,ann,2,2024-02-06\nB3,2024-02-08,ben,ann,3,\n"
    files = {"accounts": ACCOUNTS, "transfers": [header + ann, header + ben]}
    formats = FileFormats(zone=ZoneInfo("Europe/Berlin"))
    import_books(tmp_path / "data", formats=formats, mirrored="merge", is_dry_run=True, notes=notes, **files)
    assert "The skipped row's id is not stored" in notes[-4]
    assert notes[-3:-1] == [
        "transfers1, line 2: the value date 2024-02-06 becomes 2024-02-04, as in transfers, line 2",
        "transfers1, line 4: the value date 2024-02-08 becomes 2024-02-07, as in transfers, line 4",
    ]


def test_file_of_one_day_needs_its_order_if_its_ids_fall(tmp_path: Path) -> None:
    files, notes = {"accounts": ACCOUNTS, "is_dry_run": True}, list[str]()
    falling = HEADER + "".join(f"{id}{DEPOSIT[1:]}" for id in (300, 20, 1))
    assert "--order newest-first" in list_problems(tmp_path / "data", transfers=falling, **files)
    assert import_books(tmp_path / "data", transfers=falling, order="oldest-first", **files).transfers == 3
    import_books(tmp_path / "data", transfers=falling.replace("\n1,", "\n400,"), notes=notes, **files)
    assert "all rows have the same time" in notes[0]


def test_expired_hold_can_be_imported_without_a_deadline(tmp_path: Path) -> None:
    files = {"accounts": ACCOUNTS, "holds": with_status("expires_at", "2024-04-01"), "is_dry_run": True}
    (advice,) = re.findall("expires_at = {.*}", list_problems(tmp_path / "data", **files))
    assert import_books(tmp_path / "data", mapping=f"[holds]\n{advice}", **files).holds == 1


def test_report_accounts_for_every_line_and_totals_the_amounts(tmp_path: Path) -> None:
    header, notes = f"{HEADER[:-1]},status,memo\n", list[str]()
    rows = '1,2024-03-04,bank,ann,5,ok,"two\nlines"\n\n2,2024-03-04,bank,ann,9,Cancelled,\n'
    rows += f"{header},,,,,,note\n3,2024-03-05,bank,ben,0.25,reverted,\n"
    files = {"transfers": f"Export\n{header}{rows}", "holds": HEADER + "4,2024-03-06,ann,ben,1\n"}
    files |= {"mapping": SKIP + '\nkeep.status = ["reverted"]', "balances": "account,balance\nann,5\n"}
    summary = import_books(tmp_path / "data", accounts=ACCOUNTS, is_dry_run=True, notes=notes, **files)
    assert notes[notes.index("transfers: 9 lines") + 1 : notes.index("holds: 2 lines")] == [
        "  2 imported: lines 4, 9",
        "  1 above the header: line 1",
        "  2 header: lines 2, 7",
        "  1 continued on the next line: line 3",
        "  1 blank: line 5",
        "  1 empty in all imported columns: line 8",
        "  1 skipped by the mapping for their status: line 6",
    ]
    assert notes[-2:] == ["total of the new transfers: 5.25 EUR", "total of the new holds: 1.00 EUR"]
    assert summary.unchecked_accounts == 2
    assert any(re.match("warning: 2 of the 3 accounts .* ben has 0.25, bank has -5.25", note) for note in notes)


def test_second_file_of_accounts_needs_no_mapping(tmp_path: Path) -> None:
    files = {"accounts": ["number\n1\n", "id\nbank\n"], "mapping": 'accounts.id = "customer:{number}"'}
    assert import_books(tmp_path / "data", is_dry_run=True, **files).accounts == 2


def test_payment_in_both_statements_is_booked_once_also_across_runs(tmp_path: Path) -> None:
    folder, ann = tmp_path / "data", STATEMENT + "1,2024-02-05,ann,ben,-50\n2,2024-02-06,ann,ben,-50\n"
    ben = STATEMENT + "2,2024-02-06,ben,ann,50\n9,2024-02-07,ben,ann,50\n8,2024-03-07,ben,ann,50\n"
    problem = list_problems(folder, accounts=ACCOUNTS, transfers=[ann, ben])
    assert re.fullmatch(r"transfers1, line 2: this row and transfers, line 3 .* --mirrored merge .*: 2\)", problem)
    distinct = [ann, ben.replace("\n2,", "\n7,")]
    assert import_books(folder, accounts=ACCOUNTS, transfers=distinct, mirrored="keep", is_dry_run=True).transfers == 5
    import_books(folder, accounts=ACCOUNTS, transfers=ann)
    assert "a row of an earlier run" in list_problems(folder, transfers=ben)
    assert import_books(folder, transfers=ben, mirrored="merge").mirrored_rows == 2
    assert import_books(folder, transfers=[ben, ann]).row_count == 0
    assert [int.from_bytes(post.id) for post in read_rows(folder)] == [1, 2, 8]


def test_file_that_starts_with_its_newest_row_is_read_from_the_end(tmp_path: Path) -> None:
    rows = "4,2024-05-03,ann,bank,1,\n2,2024-05-02,ann,bank,8,t\n3,2024-05-02,ann,bank,1,\n1,2024-05-02,bank,ann,10,\n"
    files = {"accounts": "id,limit\nann,debits\nbank,\n", "transfers": f"{HEADER[:-1]},linked\n{rows}"}
    assert "--order newest-first" in list_problems(tmp_path / "data", **files)
    assert "lines 4 and 5 have the same time" in list_problems(tmp_path / "data", sorts=True, **files)
    import_books(tmp_path / "data", order="newest-first", **files)
    assert [int.from_bytes(post.id) for post in read_rows(tmp_path / "data")] == [1, 2, 3, 4]


def test_value_date_keeps_its_day_in_every_spelling(tmp_path: Path) -> None:
    days = (
        "2024-04-01",
        "01.04.2024",
        "2024-04-01 00:00:00",
        "2024-04-01T00:00:00+02:00",
        "2024-03-31 22:00Z",
        "1-APR-24",
    )
    rows = "".join(f"{n},2024-04-03 00:00:00,bank,ann,1,{day}\n" for n, day in enumerate(days, 1))
    formats = FileFormats(zone=ZoneInfo("Europe/Berlin"))
    import_books(tmp_path / "data", formats=formats, accounts=ACCOUNTS, transfers=f"{HEADER[:-1]},value_date\n{rows}")
    posts = read_rows(tmp_path / "data")
    assert [post.effective_at for post in posts] == [to_ns("2024-04-01T00:00Z")] * len(days)
    assert posts[0].timestamp == to_ns("2024-04-02T22:00Z") + 1000


@pytest.mark.parametrize(
    ("pattern", "cell"), [("%Y-%d-%m %H:%M", "2024-01-04 00:30"), ("%Y%m%d%H%MZ", "202404010430Z")]
)
def test_pattern_decides_the_order_and_keeps_utc(tmp_path: Path, pattern: str, cell: str) -> None:
    formats = NEW_YORK._replace(dates=pattern)
    import_books(tmp_path / "data", formats=formats, accounts=ACCOUNTS, transfers=f"{HEADER}1,{cell},bank,ann,1\n")
    assert read_rows(tmp_path / "data")[0].timestamp == to_ns("2024-04-01T04:30Z")


@pytest.mark.parametrize("is_from_spark", [True, False])
def test_zone_never_shifts_an_int96_instant(tmp_path: Path, is_from_spark: bool) -> None:
    columns = PAYMENT | {"booked_at": [datetime(2024, 4, 1, 2, 30, tzinfo=UTC)], "amount": pa.array([0.1], "float")}
    metadata = {"org.apache.spark.version": "3.5.1"} if is_from_spark else {}
    data = write_parquet(columns, metadata, use_deprecated_int96_timestamps=True, store_schema=False)
    files = {"accounts": ACCOUNTS, "transfers": data, "formats": NEW_YORK}
    if not is_from_spark:
        (advice,) = re.findall("booked_at = {.*}", list_problems(tmp_path / "data", **files))
        files["mapping"] = f"[transfers]\n{advice}"
    import_books(tmp_path / "data", **files)
    assert [(post.timestamp, post.amount) for post in read_rows(tmp_path / "data")] == [
        (to_ns("2024-04-01T02:30Z"), 10)
    ]


def test_allowing_overdrafts_forces_only_the_rows_that_need_it(tmp_path: Path) -> None:
    accounts, folder = "id,limit,overdraft\nann,debits,2\nben,credits,\nbank,,\n", tmp_path / "data"
    rows = ("bank,ann,5", "ann,bank,7", "ann,bank,1", "bank,ann,4", "ann,ben,1", "ann,bank,2")
    lines = [f"{n},2024-03-04,{row}\n" for n, row in enumerate(rows, 1)]
    assert "--allow-overdrafts" in list_problems(folder, accounts=accounts, transfers=HEADER + "".join(lines))
    import_books(folder, accounts=accounts, transfers=HEADER + "".join(lines[:2]))
    holds = HEADER + "7,2024-03-05,ann,bank,0.01\n"
    assert import_books(folder, transfers=HEADER + "".join(lines), holds=holds, allows_overdrafts=True).forced_rows == 3
    rows = read_rows(folder) + read_rows(folder, Kind.RESERVE)
    assert [int.from_bytes(row.id) for row in rows if row.flags & Flag.FORCE] == [3, 5, 7]


@pytest.mark.parametrize(
    ("cell", "dates", "time"),
    [
        ("1709548270", None, "2024-03-04T10:31:10Z"),
        ("1709548270000", None, "2024-03-04T10:31:10Z"),
        ("1709548270.0", None, "2024-03-04T10:31:10Z"),
        ("1503141030", "epoch", "2017-08-19T11:10:30Z"),
        ("946684801000", "epoch", "2000-01-01T00:00:01Z"),
    ],
)
def test_time_since_1970_is_read_unless_it_spells_a_date(tmp_path: Path, cell: str, dates: str, time: str) -> None:
    files = {"accounts": ACCOUNTS, "transfers": f"{HEADER}1,{cell},bank,ann,1\n"}
    assert not dates or "--dates epoch" in list_problems(tmp_path / "data", **files)
    import_books(tmp_path / "data", formats=NEW_YORK._replace(dates=dates), **files)
    assert read_rows(tmp_path / "data")[0].timestamp == to_ns(time)


def test_amount_with_an_exponent_is_read_only_if_it_is_exact(tmp_path: Path) -> None:
    exact = {"1.25E7": 12_500_000_00, "1E+2": 100_00, "5e-02": 5, "1e+05": 100_000_00, "1.23456E+03": 1234_56}
    rows = "".join(f"{n},2024-03-04,bank,ann,{cell}\n" for n, cell in enumerate(exact, 1))
    for cell in ("1.23457E+11", "1.23E+03", "1.23457e+06", "1e-3", "1e999"):
        problem = list_problems(
            tmp_path / "data", accounts=ACCOUNTS, transfers=f"{HEADER}{rows}9,2024-03-04,bank,ann,{cell}"
        )
        assert re.fullmatch("transfers, line 7: .*", problem)
    import_books(tmp_path / "data", accounts=ACCOUNTS, transfers=HEADER + rows)
    assert [post.amount for post in read_rows(tmp_path / "data")] == list(exact.values())


def test_parquet_page_must_match_its_checksum(tmp_path: Path) -> None:
    options = {"write_page_checksum": True, "write_statistics": False, "use_dictionary": False, "compression": "none"}
    data = write_parquet(PAYMENT | {"amount": [1250]}, **options).replace(b"\xe2\x04\0\0", b"\xe2\x04\1\0")
    assert "checksum" in list_problems(tmp_path / "data", accounts=ACCOUNTS, transfers=data)


def test_early_int96_time_does_not_wrap_around(tmp_path: Path) -> None:
    data = write_parquet(
        PAYMENT | {"booked_at": [datetime(1430, 1, 1)]}, use_deprecated_int96_timestamps=True, store_schema=False
    )
    assert "'1430-01-01 00:00:00.000000' is not within" in list_problems(
        tmp_path / "data", accounts=ACCOUNTS, transfers=data
    )
