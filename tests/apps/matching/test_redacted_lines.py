"""Tests that redacting a stored statement line changes neither the reconciliation nor a repeated import."""

from datetime import UTC, date, datetime, timedelta
from pathlib import Path

import pytest
from click.testing import CliRunner

from apps.matching.deduplicate import derive_file_id, find_new_lines, list_numbered_lines
from apps.matching.lines import ParsedLine, ParsedStatement, derive_hashed_id, hash_line, is_hashed_id
from apps.matching.redacted_lines import REDACTED_TEXT, recognize_redacted
from cli.main import posting_engine as command
from postingengine import Account, new_id
from postingengine.testing import Engine
from tests.support.apps.matching_samples import BANK, EURO

DAY = date(2026, 3, 2)


def build_file(*texts: str) -> list[ParsedStatement]:
    lines = [ParsedLine(DAY, 500, (), text) for text in texts]
    return [ParsedStatement("S", "", None, None, lines, last_day=DAY, sequence=7)]


def import_texts(*texts: str, imported=(), withdrawn=()) -> list:
    return find_new_lines(BANK, build_file(*texts), imported, EURO, {line.id: line for line in withdrawn})


def test_no_id_of_a_line_or_a_file_depends_on_a_text() -> None:
    def list_ids(*texts: str) -> list[bytes]:
        lines = *import_texts(*texts), *list_numbered_lines(BANK, build_file(*texts), ())
        assert not any(is_hashed_id(line.id) for line in lines)
        return [derive_file_id(BANK, build_file(*texts)), *(line.id for line in lines)]

    assert list_ids("Ann", "Bob") == list_ids("Cy", "Cy")
    assert len(set(list_ids("Ann", "Bob"))) == 5


@pytest.mark.parametrize("is_older", [False, True])
def test_lines_with_one_outline_keep_their_identities(is_older: bool) -> None:
    lines = import_texts("Ann", "Bob")
    if is_older:
        lines = [line._replace(id=derive_hashed_id(hash_line(BANK, line), 0)) for line in lines]
    ann, bob = lines
    (successor,) = import_texts("Bob", withdrawn=lines)
    assert (successor.previous_ids, is_hashed_id(successor.id)) == ((bob.id,), is_older)
    assert import_texts("Cy", withdrawn=lines)[0].previous_ids == ()
    stored = [ann, bob._replace(description=f"{DAY} {REDACTED_TEXT}")]
    for file_lines in (import_texts("Ann", "Bob"), import_texts("Bob", "Ann")):
        assert recognize_redacted(BANK, iter(file_lines), stored, {bob.id}, (), ()) == lines


def test_a_numbered_line_keeps_the_id_of_an_earlier_release() -> None:
    (line,) = import_texts("Ann")
    id = derive_hashed_id(hash_line(BANK, line), 0, f"{DAY} 7")
    assert [line.id for line in list_numbered_lines(BANK, build_file("Ann"), {id})] == [id]


@pytest.mark.parametrize("is_accepted", [False, True])
def test_redacted_line_stays_matched_and_hidden(posting_engine: Engine, tmp_path: Path, is_accepted: bool) -> None:
    bank, wallet, name = new_id(), new_id(), f"Quaxworth{'x' * is_accepted}"
    days = [datetime.now(UTC) - timedelta(days=count) for count in (30, 20, 9)]
    texts = ["E2E-00001", name if is_accepted else f"E2E-00002 {name}", "E2E-00003"]
    rows = (
        f"{day:%Y-%m-%d},{text},5.00,{5 * count}.00\n"
        for count, (day, text) in enumerate(zip(days, texts, strict=True), 1)
    )
    (path := tmp_path / "bank.csv").write_text("Date,Description,Amount,Balance\n" + "".join(rows))

    def run(*words: object) -> str:
        options = ["--account", str(bank), "--server", posting_engine.address]
        return CliRunner().invoke(command, ["match", *map(str, words), *options], catch_exceptions=False).output

    with posting_engine.client() as client:

        def find_named() -> list:
            return [
                stored.transfer
                for stored in client.find_transfers(from_time=days[0])
                if stored.transfer.description.endswith(name)
            ]

        client.create_accounts([Account(bank, 1), Account(wallet, 1)]).results()
        ids = [
            client.post(bank, wallet, 500, ledger=1, reference=f"E2E-0000{number}", effective_at=day).id
            for number, day in enumerate(days, 1)
        ]
        assert "3 new lines" in run(path)
        (line,) = find_named()
        if is_accepted:
            run("accept", line.id, ids[1])
        report = run()
        assert "ambiguous" not in report and "missing" not in report
        client.redact_transfer(line.id)
        assert run() == report
        assert "0 new lines" in run(path)
        assert (run(), find_named()) == (report, [])
        assert "3 lines withdrawn" in run("--forget", path)
