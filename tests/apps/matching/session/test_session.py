"""Tests importing, matching, repairing and accepting bank statement lines in a matching session."""

import json
import random
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from datetime import date
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from grpc import StatusCode

from apps.matching import reader
from apps.matching.commands.change_reporter import ChangeReporter
from apps.matching.commands.output import describe_opening_difference, describe_skipped_batches
from apps.matching.lines import ParsedLine, ParsedStatement, derive_hashed_id, hash_line, is_fee_or_interest
from apps.matching.matcher import MatchState, OpenItem
from apps.matching.session import session as match_session
from apps.matching.session.folder_watch import watch_folder
from apps.matching.session.reconciliation import compare_balances, summarize_payouts
from apps.matching.session.session import MatchingSession, MatchOptions
from apps.matching.settlement import read_mapping
from apps.matching.statement_ledger import StatementLedger, find_open_item, suggest_match_over_repair
from engine.exit_codes import EngineStopped
from operations.common.values import id_text
from operations.files.errors import MatchingError
from postingengine import Client, Fault, Flag, Side, Transfer, as_id, id_of_name
from postingengine.common.faults import ErrorStatus
from tests.support.apps.matching_session import (
    DAY,
    OTHER,
    OURS,
    again_of,
    client,
    next_day,
    pay,
    saved,
    session,
    statement,
)
from tests.support.apps.statement_client import DAY_NS, UNKNOWN, ListedClient
from tests.support.apps.statement_files import ADYEN, BAI2, CAMT, MT940, camt, entry, payment
from tests.support.seeds import seeds

__all__ = ["client", "session"]  # fixtures


def states(session: MatchingSession) -> dict[MatchState, int]:
    found = session.reconcile().decision.lines
    return {state: found.count(state) for state in MatchState if state in found and state is not MatchState.EARLIER}


def test_files_are_imported_in_date_order(session: MatchingSession, client: ListedClient, tmp_path: Path) -> None:
    later = saved(tmp_path, "a.xml", next_day("1.00", "F-9", "108.00", "109.00"))
    first, torn = saved(tmp_path, "b.xml", CAMT), saved(tmp_path, "c.xml", CAMT[:-50])
    assert list(session.import_files([later, torn, first])) == [torn]
    assert session.import_files([later, first]) == {}
    (held,) = client.balances([session.statement_ledger.statements])
    assert held is not None
    assert held.credits_posted - held.debits_posted == 10900
    assert [one.amount for one in session.statement_ledger.load_lines()] == [10000, 1250, -450, 100]


def test_entries_that_moved_nothing_are_no_open_items(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    assert session.import_files([saved(tmp_path, "a.xml", CAMT)]) == {}
    empty_leg, payment_id = pay(client, 0, "F-1"), pay(client, 300, "F-1")
    assert empty_leg not in (ids := session.reconcile().entries.ids) and payment_id in ids


def test_repair_of_an_item_without_a_difference_is_refused(session: MatchingSession, tmp_path: Path) -> None:
    assert session.import_files([saved(tmp_path, "a.xml", CAMT)]) == {}
    reconciliation = session.reconcile()
    item = find_open_item(reconciliation.decision, session.lines, session.entries, session.lines[-1].id)
    assert item is not None
    with pytest.raises(MatchingError, match="the same amount"):
        session.repair(reconciliation, item._replace(difference=0), OTHER, anyway=True)


def test_missing_net_zero_statement_is_detected_by_its_number(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    def told(number: int) -> str:
        lines = entry("1.00", payment(f"F-{number}")) + entry("-1.00", payment(f"G-{number}"))
        numbered = camt(lines, closing="100.00").replace("<Id>S1</Id>", f"<Id>S1</Id><LglSeqNb>{number}</LglSeqNb>")
        return numbered.replace("2027-01-02", f"2027-01-{number:02}")

    files = {number: saved(tmp_path, f"{number}.xml", told(number)) for number in (11, 12, 13)}
    assert session.import_files([files[11], files[13]]) == {}
    (gap,) = session.find_missing_statements()
    assert (gap.before.number, gap.after.number) == (11, 13)
    assert session.statement_ledger.load_statement_numbers() == session.statement_numbers, "another session knows"
    assert session.import_files([files[12]]) == {}
    assert session.find_missing_statements() == []
    session.withdraw_files([files[13]])
    assert {one.number for one in session.statement_ledger.load_statement_numbers()} == {11, 12}
    assert session.import_files([files[13]]) == {}
    assert {one.number for one in session.statement_ledger.load_statement_numbers()} == {11, 12, 13}


def test_same_day_statements_with_a_recurring_balance_are_all_imported(
    session: MatchingSession, tmp_path: Path
) -> None:
    def told(number: int, lines: str, *, opening: str, closing: str) -> Path:
        numbered = f"<Id>S1</Id><LglSeqNb>{number}</LglSeqNb>"
        text = camt(lines, opening=opening, closing=closing).replace("<Id>S1</Id>", numbered)
        return saved(tmp_path, f"{number}.xml", text)

    swept, back = entry("-5.00"), entry("5.00")
    files = [
        told(1, swept + back, opening="100.00", closing="100.00"),
        told(2, swept, opening="100.00", closing="95.00"),
        told(3, back + entry("1.00"), opening="95.00", closing="101.00"),
    ]
    for _ in range(2):
        for path in files:
            assert session.import_files([path]) == {}
        assert [one.amount for one in session.lines] == [10000, -500, 500, -500, 500, 100]


def test_undoing_the_import_of_one_of_two_identical_bank_statements_keeps_the_other(
    session: MatchingSession, tmp_path: Path
) -> None:
    def told(number: int) -> Path:
        text = camt(entry("-5.00") + entry("5.00"), closing="100.00")
        return saved(
            tmp_path, f"{number}.xml", text.replace("<Id>S1</Id>", f"<Id>S1</Id><LglSeqNb>{number}</LglSeqNb>")
        )

    files, lines = [told(1), told(2)], [10000, -500, 500, -500, 500]
    for _ in range(2):
        assert again_of(session).import_files(files) == {}
        assert [one.amount for one in session.statement_ledger.load_lines()] == lines
        again_of(session).withdraw_files([files[1]])
        assert [one.amount for one in session.statement_ledger.load_lines()] == lines[:3]
    again_of(session).withdraw_files([files[0]])
    assert session.statement_ledger.load_lines() == []


def test_identical_unnumbered_bank_statements_count_as_two_only_if_they_are_in_one_file(
    session: MatchingSession, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    told = camt(entry("-5.00") + entry("5.00"), closing="100.00")
    one, other = saved(tmp_path, "1.xml", told), saved(tmp_path, "2.xml", told.replace("<Id>S1</Id>", "<Id>S2</Id>"))
    assert session.import_files([one]) == {}
    assert "put both" not in capsys.readouterr().err
    assert session.import_files([other]) == {}
    assert "2.xml: 0 new lines; if the bank wrote another" in capsys.readouterr().err
    statement = f"<Stmt>{told.partition('<Stmt>')[2].partition('</Stmt>')[0]}</Stmt>"
    both = saved(tmp_path, "both.xml", told.replace(statement, 2 * statement))
    for path in (both, one, both):
        assert session.import_files([path]) == {}
        assert [line.amount for line in session.lines] == [10000, -500, 500, -500, 500]


def test_in_transit_entry_becomes_missing_at_the_bank_after_a_later_empty_statement(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    pay(client, 500, "F-5")
    quiet = camt("", opening="108.00", closing="108.00").replace("<Id>S1</Id>", "<Id>S2</Id><LglSeqNb>2</LglSeqNb>")
    session.import_files([saved(tmp_path, "1.xml", CAMT)])
    assert session.reconcile().decision.entries == [MatchState.TIMING]
    session.import_files([saved(tmp_path, "2.xml", quiet.replace("2027-01-02", "2027-01-05"))])
    assert (
        session.reconcile().decision.entries
        == again_of(session).reconcile().decision.entries
        == [MatchState.MISSING_THERE]
    )


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_entries_up_to_the_opening_date_are_covered_by_the_opening_balance(
    session: MatchingSession, client: ListedClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_upgraded: bool
) -> None:
    pay(client, 500, "F-5")
    told = of_a_day(2, 10000, 500, day=9).replace(":60F:C270109", ":60F:C270102")
    path = saved(tmp_path, "1.sta", told)
    with monkeypatch.context() as patched:
        if is_upgraded:  # earlier versions knew of no such balance
            patched.setattr(ParsedStatement, "is_first_day_over", False)
        session.import_files([path])
    assert session.reconcile().decision.entries == [MatchState.MISSING_THERE if is_upgraded else MatchState.EARLIER]
    session.withdraw_files([path])
    assert session.statement_ledger.load_lines() == []


TAKEN_BEFORE = """\
:20:P1
:25:NL20INGB0001234567EUR
:28C:60
:60F:C270101EUR100,00
:61:2701020102C12,50NTRFEREF//26060012345679
:86:/EREF/ORDER-88812//CNTP/NL32INGB0000012346/INGBNL2A/J JANSEN///REMI/
USTD//Bestelling/
:61:2701020102C7,50N166NONREF
:86:166?00GUTSCHRIFT?20RE-2026-0817?21DANKE?32Erika Beispiel
:61:2701020102C3,00NTRFINV-9
:86:plain
:62F:C270102EUR123,00
"""
IDS_BEFORE = [
    "42a596d58bdf83049422dc2e570d2709",
    "ef82b2e38fe98ad7a19233c6e32008d1",
    "4736ee5e66bb88599bb2f3d930a8c044",
    "80614fab3e698bd2b377fa8650e65219",
]


def test_lines_parsed_differently_by_an_earlier_version_are_deduplicated(
    session: MatchingSession, client: ListedClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It made these ids of what it read."""
    file = saved(tmp_path, "a.sta", TAKEN_BEFORE)
    with monkeypatch.context() as earlier:
        earlier.setattr(match_session, "reword_repeated_lines", as_read_before)
        earlier.setattr("apps.matching.lines.hash_outline", hash_line)
        earlier.setattr("apps.matching.lines.derive_line_id", derive_hashed_id)
        assert session.import_files([file]) == {}
    assert [one.id.hex() for one in session.lines] == IDS_BEFORE
    later = of_a_day(61, 12300, 500, day=3).replace("NL1", "NL20INGB0001234567EUR")
    both = saved(tmp_path, "both.sta", TAKEN_BEFORE + later)
    for _ in range(2):
        again = again_of(session)
        assert again.import_files([both, file]) == {}
        assert [one.id.hex() for one in again.lines[:4]] == IDS_BEFORE
        assert len(again.lines) == 6
    pay(client, 1250, "ORDER-88812")
    pay(client, 750, "RE-2026-0817")
    assert again.reconcile().decision.lines[1:3] == [MatchState.MATCHED, MatchState.AMBIGUOUS]
    again_of(session).withdraw_files([both])
    assert [one.id.hex() for one in session.statement_ledger.load_lines()] == IDS_BEFORE
    again_of(session).withdraw_files([file])
    assert session.statement_ledger.load_lines() == []


def as_read_before(_account: bytes, statements: list[ParsedStatement], *_: object) -> list[ParsedStatement]:
    def before(line: ParsedLine) -> ParsedLine:
        return (
            line._replace(references=line.legacy_fields[0], text=line.legacy_fields[1]) if line.legacy_fields else line
        )

    return [one._replace(lines=list(map(before, one.lines))) for one in statements]


def test_statement_reimported_in_another_format_is_deduplicated(session: MatchingSession, tmp_path: Path) -> None:
    assert session.import_files([saved(tmp_path, "a.xml", CAMT)]) == {}
    longer = MT940.replace(":62F:C270102EUR108,00", ":61:270103C1,NTRFF-9\n:62F:C270103EUR109,00")
    other = saved(tmp_path, "other.sta", longer.replace("INVOICE-17", "INVOICE-18"))
    assert "other lines of 2027-01-02 were already imported with that opening balance" in str(
        session.import_files([other])[other]
    )
    for content, new in ((MT940, []), (longer, [100]), (CAMT, [100]), (longer, [100])):
        assert session.import_files([saved(tmp_path, "b.txt", content)]) == {}
        assert [one.amount for one in session.statement_ledger.load_lines()] == [10000, 1250, -450, *new]


def test_statement_that_repeats_earlier_amounts_after_a_numbering_gap_is_rejected_not_deduplicated(
    session: MatchingSession, tmp_path: Path
) -> None:
    assert session.import_files([saved(tmp_path, "a.sta", MT940)]) == {}
    assert session.import_files([saved(tmp_path, "b.sta", MT940.replace("12/1", "14/1").replace("fee", "charge"))])


def test_net_zero_statement_is_deduplicated_by_its_number(session: MatchingSession, tmp_path: Path) -> None:
    swept = MT940.replace("D4,5", "D12,5").replace("108,00", "100,00")
    for content, count in ((swept, 3), (swept.replace("monthly fee", "swept"), 3), (swept.replace("-17", "-18"), 5)):
        assert session.import_files([saved(tmp_path, "a.sta", content)]) == {}
        assert len(session.lines) == count


@pytest.mark.parametrize(("number", "words"), [(13, "monthly fee"), (345, "monthly fee"), (345, "swept"), (3, "swept")])
def test_renumbered_net_zero_statement_is_deduplicated_with_a_warning(
    session: MatchingSession, tmp_path: Path, capsys: pytest.CaptureFixture[str], number: int, words: str
) -> None:
    swept = MT940.replace("D4,5", "D12,5").replace("108,00", "100,00")
    again = swept.replace("12/1", f"{number}/1").replace("monthly fee", words)
    for content in (swept, again):
        assert session.import_files([saved(tmp_path, "a.sta", content)]) == {}
        assert len(session.lines) == 3
    assert "0 new lines; if the bank wrote another statement" in capsys.readouterr().err
    assert session.import_files([saved(tmp_path, "both.sta", swept + again)]) == {}
    assert len(session.lines) == 5


def test_provider_row_is_deduplicated_across_languages_and_time_zones(session: MatchingSession, tmp_path: Path) -> None:
    english = "Date,Type,Status,Currency,Gross,Fee,Net,Transaction ID,Invoice Number\n"
    english += "2027-01-02,General Withdrawal,Completed,EUR,-9.00,-1.00,-10.00,1AB23C,INV-1\n"
    french = "Date,Type,Devise,Brut,Frais,Net,Numéro de transaction\n2027-01-01,Retrait,EUR,-9.00,-1.00,-10.00,1AB23C\n"
    for content, count in ((english, 2), (french, 2), (french.replace("1AB23C", "2AB23C"), 4)):
        assert session.import_files([saved(tmp_path, "a.csv", content)]) == {}
        assert len(session.lines) == count


@pytest.mark.parametrize(("first", "second"), [("a.xml", "b.csv"), ("b.csv", "a.xml"), ("b.csv", "c.csv")])
def test_bank_csv_is_rejected_if_another_file_has_the_same_day_and_amounts(
    session: MatchingSession, tmp_path: Path, first: str, second: str
) -> None:
    mapping = saved(tmp_path, "own.toml", '[columns]\ndate = "Day"\nnet = "Sum"\ntext = "Text"\n')
    session._read_options = reader.ReadOptions(mapping=read_mapping(mapping))
    rows = "Day,Sum,Text\n2027-01-02,12.50,rent\n2027-01-02,-4.50,fee\n"
    files = {"a.xml": CAMT, "b.csv": rows, "c.csv": rows.replace("rent", "RENT")}
    assert session.import_files([saved(tmp_path, first, files[first])]) == {}
    (why,) = session.import_files([saved(tmp_path, second, files[second])]).values()
    assert "lines of 2027-01-02 with the same amounts were imported from another file" in str(why)
    assert session.import_files([saved(tmp_path, "d.csv", rows.replace("01-02", "01-03"))]) == {}


@pytest.mark.parametrize(
    ("amount", "reference", "is_it"),
    [(1250, "", True), (1300, "invoice-17", True), (1300, "", False), (1260, "", True)],
)
def test_correcting_entry_is_refused_if_an_open_reservation_may_explain_the_bank_line(
    session: MatchingSession, client: ListedClient, tmp_path: Path, amount: int, reference: str, *, is_it: bool
) -> None:
    assert session.import_files([saved(tmp_path, "a.xml", CAMT)]) == {}
    held = Transfer(OURS, OTHER, amount, 1, reference=reference or bytes(16))
    client.reserved.append(SimpleNamespace(transfer=held, remaining=amount))
    found = session.reconcile()
    item = next(found.decision.items())
    if is_it:
        with pytest.raises(
            MatchingError,
            match=f"nothing was posted: this statement line may be the money reserved by {id_text(as_id(held.id))}",
        ):
            session.repair(found, item, OTHER, checked=True)
    else:
        with pytest.raises(MatchingError, match="may be a part of the open reservation"):
            session.repair(found, item, OTHER)
    assert session.repair(found, item, OTHER, anyway=is_it, checked=True).amount == 1250


def test_repeating_a_reconciliation_correction_posts_only_one_transfer(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    pay(client, 1250, "INVOICE-17")
    session.import_files([saved(tmp_path, "a.xml", CAMT)])
    found = session.reconcile()
    (item,) = found.decision.items()
    before = len(client.posted)
    for _ in range(2):
        repair = session.repair(found, item, OTHER)
    assert (repair.debit, repair.credit, repair.amount) == (OTHER, OURS, 450)
    assert len(client.posted) == before + 1
    assert states(session) == {MatchState.MATCHED: 2}


def test_reconciliation_writes_off_amount_differences_only_up_to_the_tolerance(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    pay(client, 798, "F-2")
    session.import_files([saved(tmp_path, "a.xml", camt(entry("8.00", payment("F-2"))))])
    session.book_differences(1, OTHER)
    assert states(session) == {MatchState.AMOUNT_DIFFERS: 1}
    session.book_differences(2, OTHER)
    assert states(session) == {MatchState.GROUPED: 1}


@pytest.mark.parametrize("is_turned", [True, False])
def test_tolerance_write_off_skips_opposite_sign_matches_and_reversed_corrections(
    session: MatchingSession, client: ListedClient, tmp_path: Path, *, is_turned: bool
) -> None:
    pay(client, 798, "F-2")
    told = camt(entry("-8.00", payment("F-2")), closing="92.00") if is_turned else camt(entry("8.00", payment("F-2")))
    session.import_files([saved(tmp_path, "a.xml", told)])
    if not is_turned:
        found = session.reconcile()
        repair = session.repair(found, *found.decision.items(), OTHER)
        client.post_transfer(repair.reverse())
    session.book_differences(2000, OTHER)
    assert states(session) == {MatchState.AMOUNT_DIFFERS: 1}


def test_bank_charge_on_a_payment_matched_by_reference_can_be_booked_without_an_override(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    pay(client, 33856, "INV-303")
    pay(client, 84685, "DEPOSIT-7")
    session.import_files([saved(tmp_path, "a.xml", camt(entry("323.56", payment("INV-303")), closing="423.56"))])
    found = session.reconcile()
    assert session.repair(found, *found.decision.linked_items, OTHER).amount == 1500


def test_payout_summary_does_not_count_balance_transfers_as_payments(session: MatchingSession, tmp_path: Path) -> None:
    path = saved(tmp_path, "a.csv", ADYEN.replace("ideal,Settled", "ideal,Balancetransfer"))
    for _ in range(2):
        assert session.import_files([path]) == {}
        parts = summarize_payouts(session.lines, session.batches)["7"]
        assert (parts["payment"], parts["other"], parts["rest"]) == (4000, 110000, 0)


def test_undoing_the_correction_for_a_removed_bank_line_needs_a_bank_file_covering_its_day(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    told = saved(tmp_path, "own.toml", '[columns]\ndate = "Day"\nnet = "Sum"\ntext = "Text"\naccount = "Konto"')
    session._read_options = reader.ReadOptions(mapping=read_mapping(told))

    def file(name: str, *rows: str, account: str = "DE01") -> Path:
        return saved(tmp_path, name, "\n".join(["Day;Sum;Text;Konto", *(f"2027-01-{one};{account}" for one in rows)]))

    first, second = file("a.csv", "01;-700,00;rent", "02;3,00;card"), file("b.csv", "02;3,00;shop", "20;1,00;x")
    session.import_files([first])
    found = session.reconcile()
    repair = session.repair(found, found.decision.linked_items[0], OTHER)
    client.posted[as_id(repair.id)] = replace(repair, effective_at=DAY + DAY_NS)
    other = file("c.csv", "21;1,00;y", account="DE02")
    refused = session.import_files([second, other])
    assert "a file that covers all of its days" in str(refused[second])
    assert "for bank account DE02" in str(refused[other])
    session.withdraw_files([first])
    assert session.import_files([second]) == {}
    found = session.reconcile()
    (item,) = (one for one in found.decision.items() if not one.lines)
    with pytest.raises(MatchingError, match="2027-01-01 that was withdrawn, and no imported file covers that day"):
        session.repair(found, item, OTHER)
    assert session.repair(found, item, OTHER, checked=True).amount == 70000


def test_manual_match_is_stored_idempotently(session: MatchingSession, client: ListedClient, tmp_path: Path) -> None:
    ours = pay(client, 800, "without a number")
    session.import_files([saved(tmp_path, "a.xml", camt(entry("8.00", payment("F-1"))))])
    assert states(session) == {MatchState.AMBIGUOUS: 1}
    for _ in range(2):
        session.statement_ledger.accept(session.lines[-1].id, [ours], 2)
    assert states(session) == {MatchState.MATCHED: 1}
    assert len(session.statement_ledger.load_accepted_pairs()) == 1


def twice(session: MatchingSession, client: ListedClient, folder: Path) -> tuple[list[bytes], list[bytes]]:
    """Two lines and two entries of one amount, without references."""
    ours = [pay(client, 3333, name) for name in ("one", "other")]
    told = camt(entry("33.33") + entry("33.33"), opening="100.00", closing="166.66")
    session.import_files([saved(folder, "a.xml", told)])
    return [one.id for one in session.lines[1:]], ours


def test_manual_match_rejects_a_ledger_entry_already_matched_to_another_bank_line(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    (first, second), (one, other) = twice(session, client, tmp_path)
    for _ in range(2):
        session.accept(session.reconcile(), first, [one])
    with pytest.raises(MatchingError) as refused:
        session.accept(session.reconcile(), second, [one])
    assert (
        str(refused.value) == f"{id_text(one)} is already matched with line {id_text(first)}; "
        f"unmatched entries with the same amount: {id_text(other)}"
    )
    assert session.statement_ledger.load_accepted_pairs() == [(first, one)]
    session.accept(session.reconcile(), second, [other])
    assert list(session.reconcile().decision.items()) == []
    with pytest.raises(MatchingError, match="unmatched entries with the same amount: none"):
        session.accept(session.reconcile(), second, [one])


def test_manually_rematching_a_bank_line_frees_its_previous_ledger_entry(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    (first, second), (one, other) = twice(session, client, tmp_path)
    session.accept(session.reconcile(), first, [one])
    session.accept(session.reconcile(), first, [other])
    (kept,) = session.accept(session.reconcile(), second, [one])
    client.post_transfer(client.posted[kept].reverse())
    (line, left) = session.reconcile().decision.items()
    assert (line.suggested, left.suggested) == (left.entries, line.lines)
    session.accept(session.reconcile(), second, [one])
    assert list(session.reconcile().decision.items()) == []


def test_correcting_entry_for_a_bank_line_is_refused_if_an_unmatched_entry_has_its_amount(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    (first, second), (one, other) = twice(session, client, tmp_path)
    for line in (first, second):  # as if at the same time
        session.statement_ledger.accept(line, [one], 2)
    found = session.reconcile()
    advised = {second: f"{id_text(second)} {id_text(other)}", other: f"{id_text(second)} {id_text(other)}"}
    for id, accept in advised.items():
        item = find_open_item(found.decision, found.lines, found.entries, id)
        assert item is not None
        with pytest.raises(
            MatchingError, match=f"nothing was posted: line .*match accept {accept} --account .*--anyway"
        ):
            session.repair(found, item, OTHER)
    posted = len(client.posted)
    session.accept(found, second, [other])
    assert list(session.reconcile().decision.items()) == []
    assert len(client.posted) == posted + 2, "one says so, and one takes back what was said before"


def test_override_flag_books_a_bank_line_despite_an_unmatched_entry_of_the_same_amount(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    (first, _), _ = twice(session, client, tmp_path)
    found = session.reconcile()
    item = find_open_item(found.decision, found.lines, found.entries, first)
    assert item is not None
    assert session.repair(found, item, OTHER, anyway=True).amount == 3333
    assert states(session) == {MatchState.MATCHED: 1, MatchState.AMBIGUOUS: 1}


def test_operator_confirmation_books_a_bank_line_with_a_possible_match_but_not_a_likely_one(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    for number in range(40):
        pay(client, 1009 + 13 * number**2, "sale")
    session.import_files([saved(tmp_path, "a.xml", camt(entry("1000.01") + entry("10.09"), closing="1110.10"))])
    found = session.reconcile()
    unsure, likely = found.decision.linked_items
    with pytest.raises(MatchingError, match=r"among open entries \(40\) and lines cannot be ruled out.*--checked"):
        session.repair(found, unsure, OTHER)
    with pytest.raises(MatchingError, match="match accept"):
        session.repair(found, likely, OTHER, checked=True)
    assert session.repair(found, unsure, OTHER, checked=True).amount == 100001


def test_amount_difference_is_not_written_off_if_an_unmatched_ledger_entry_explains_it(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    first, rest = pay(client, 798, "F-2"), pay(client, 2, "rounding")
    session.import_files([saved(tmp_path, "a.xml", camt(entry("8.00", payment("F-2"))))])
    session.book_differences(2, OTHER)
    assert states(session) == {MatchState.AMOUNT_DIFFERS: 1}
    found = session.reconcile()
    line = session.lines[-1].id
    for item in found.decision.items():
        assert suggest_match_over_repair(found.decision, found.lines, found.entries, item) == (line, [first, rest])
    session.accept(found, line, [first, rest])
    assert states(session) == {MatchState.GROUPED: 1}


def test_no_correcting_entry_is_allowed_if_a_bank_line_equals_a_sum_of_unmatched_entries(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    first, rest = pay(client, 300, "cash"), pay(client, 500, "card")
    session.import_files([saved(tmp_path, "a.xml", camt(entry("8.00", payment("F-2"))))])
    found = session.reconcile()
    (item,) = found.decision.items()
    posted = len(client.posted)
    with pytest.raises(MatchingError, match=f"{id_text(first)} and {id_text(rest)}, which no other line has"):
        session.repair(found, item, OTHER)
    server, ours = session._server, cast(Client, client)
    with pytest.raises(MatchingError, match="money comes in on the debits of this account"):
        MatchingSession(server, ours, MatchOptions(OURS, Side.CREDIT, 3))
    assert len(client.posted) == posted
    after = MatchingSession(server, ours, MatchOptions(OURS, None, 3))
    after.accept(found, session.lines[-1].id, [first, rest])
    assert list(after.reconcile().decision.items()) == []


def test_payout_components_cannot_be_booked_while_a_lump_sum_ledger_entry_is_unmatched(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    ours = pay(client, 113105, "all of it")
    payout = camt(entry("1131.05", payment("TX77001XT BATCH 7 SHOP")), opening="100.00", closing="1231.05")
    session.import_files([saved(tmp_path, "a.xml", payout.replace("2027-01-02", "2027-01-06"))])
    session.import_files([saved(tmp_path, "b.csv", ADYEN)])
    found = session.reconcile()
    items = list(found.decision.items())
    assert len(items) > 4
    for item in items:
        with pytest.raises(MatchingError, match=f"match accept {id_text(session.lines[1].id)} {id_text(ours)} "):
            session.repair(found, item, OTHER)
    session.accept(found, session.lines[1].id, [ours])
    assert list(session.reconcile().decision.items()) == []


def test_several_lines_can_be_matched_to_one_entry_up_to_its_amount(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    ours = pay(client, 1000, "both")
    told = camt(entry("6.00") + entry("4.00") + entry("1.00"), opening="100.00", closing="111.00")
    session.import_files([saved(tmp_path, "a.xml", told)])
    six, four, one = (line.id for line in session.lines[1:])
    for line in (six, four, six):
        session.accept(session.reconcile(), line, [ours])
    assert states(session) == {MatchState.GROUPED: 2, MatchState.MISSING_HERE: 1}
    with pytest.raises(
        MatchingError, match=r"is already matched with line .*; unmatched entries with the same amount: none"
    ):
        session.accept(session.reconcile(), one, [ours])
    for unknown in ((OURS, [ours]), (one, [OURS])):
        with pytest.raises(EngineStopped, match=r"is not (a line|an entry) of this account"):
            session.accept(session.reconcile(), *unknown)


def test_new_manual_match_replaces_the_previous_one(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    first, second = pay(client, 800, "one"), pay(client, 800, "other")
    session.import_files([saved(tmp_path, "a.xml", camt(entry("8.00", payment("F-1"))))])
    line = session.lines[-1].id
    for entries in ([first], [second], [first], [first, second], [second]):
        kept = session.statement_ledger.accept(line, entries, 2)
        assert sorted(session.statement_ledger.load_accepted_pairs()) == sorted((line, one) for one in entries)
    client.post_transfer(client.posted[kept[0]].reverse())
    assert session.statement_ledger.load_accepted_pairs() == []
    session.statement_ledger.accept(line, [second], 2)
    assert session.statement_ledger.load_accepted_pairs() == [(line, second)]


def test_reversed_reconciliation_correction_can_be_posted_again_to_any_account(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    pay(client, 1250, "INVOICE-17")
    session.import_files([saved(tmp_path, "a.xml", CAMT)])
    for other in (OTHER, id_of_name("a third").bytes, OTHER):
        found = session.reconcile()
        (item,) = found.decision.items()
        repair = session.repair(found, item, other)
        assert states(session) == {MatchState.MATCHED: 2}
        client.post_transfer(repair.reverse())
        assert states(session) == {MatchState.MATCHED: 1, MatchState.MISSING_HERE: 1}


def test_reversing_a_correcting_entry_unmatches_its_bank_line_even_after_a_reimport(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    path = saved(tmp_path, "a.xml", camt(entry("8.00", payment("F-1"))))
    session.import_files([path])
    found = session.reconcile()
    (item,) = found.decision.items()
    repair = session.repair(found, item, OTHER)
    session.withdraw_files([path])
    session.import_files([path])
    assert states(session) == {MatchState.MATCHED: 1}
    client.post_transfer(repair.reverse())
    assert states(session) == {MatchState.MISSING_HERE: 1}


def test_reversing_a_reconciliation_correction_makes_its_ledger_entry_unmatched_again(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    ours = pay(client, 1250, "our own")
    later = next_day("1.00", "F-9", "100.00", "101.00").replace("-01-", "-02-")
    first = saved(tmp_path, "0.xml", camt("", opening="100.00", closing="100.00"))
    assert session.import_files([first, saved(tmp_path, "1.xml", later)]) == {}
    for other in (OTHER, id_of_name("a third").bytes):
        found = session.reconcile()
        item = find_open_item(found.decision, found.lines, found.entries, ours)
        assert item is not None
        repair = session.repair(found, item, other)
        found = session.reconcile()
        assert find_open_item(found.decision, found.lines, found.entries, ours) is None
        client.post_transfer(repair.reverse())


def test_concurrent_reconciliation_correction_to_a_different_account_is_refused(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    pay(client, 1250, "INVOICE-17")
    session.import_files([saved(tmp_path, "a.xml", CAMT)])
    found = session.reconcile()
    (item,) = found.decision.items()
    session.repair(found, item, OTHER)
    warning = "repair this item with another account; .* may have moved money: look it up .* and reverse it"
    with pytest.raises(EngineStopped, match=warning):
        session.repair(found, item, id_of_name("a third").bytes)


def test_reversing_imported_lines_undoes_a_wrong_import(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    session.import_files([saved(tmp_path, "0.xml", camt("", opening="100.00", closing="100.00"))])
    lines = entry("8.00", payment("F-1")), entry("5.00", payment("F-2")), entry("6.00", payment("F-2"))
    wrong = saved(tmp_path, "wrong.xml", camt(lines[0] + lines[1], opening="100.00", closing="113.00"))
    right = saved(tmp_path, "right.xml", camt(lines[0] + lines[2], opening="100.00", closing="114.00"))
    for _ in range(2):
        for path in (wrong, right):
            assert session.import_files([path]) == {}
            taken = session.lines[1:]
            assert session.import_files([path]) == {}
            assert session.lines[1:] == taken
            (held,) = client.balances([session.statement_ledger.statements])
            assert held is not None
            assert held.credits_posted - held.debits_posted == sum(one.amount for one in session.lines)
            for one in taken:
                client.post_transfer(client.posted[one.id].reverse())
            session.lines = session.statement_ledger.load_lines()
            assert len(session.lines) == 1
            assert states(session) == {}


@pytest.mark.parametrize("content", [CAMT, ADYEN])
def test_bank_file_can_be_imported_again_after_its_import_is_undone(
    session: MatchingSession, client: ListedClient, tmp_path: Path, content: str
) -> None:
    path = saved(tmp_path, "a.txt", content)
    session.import_files([path])
    first = session.lines
    for _ in range(2):
        session.withdraw_files([path])
        assert session.lines == session.statement_ledger.load_lines() == []
        session.import_files([path])
        assert [one.amount for one in session.statement_ledger.load_lines()] == [one.amount for one in first]


def test_manual_matches_and_corrections_survive_undoing_and_repeating_a_bank_file_import(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    ours, others = pay(client, 700, "F-1"), pay(client, 300, "another name")
    told = camt(entry("8.00", payment("F-1")) + entry("3.00", payment("F-2")), opening="100.00", closing="111.00")
    path = saved(tmp_path, "a.xml", told)
    assert session.import_files([path]) == {}
    found = session.reconcile()
    (item,) = (one for one in found.decision.items() if one.state is MatchState.AMOUNT_DIFFERS)
    session.repair(found, item, OTHER)
    session.statement_ledger.accept(session.lines[-1].id, [others], 2)
    for _ in range(2):
        session.withdraw_files([path])
        session.import_files([path])
        for one in (session, again_of(session)):
            assert states(one) == {MatchState.MATCHED: 1, MatchState.GROUPED: 1}
            assert [item for item in one.reconcile().decision.items() if item.lines] == []
    moved = sum(one.amount for one in client.posted.values() if OTHER in (one.debit, one.credit))
    assert moved == 700 + 300 + 100, "the difference is booked once"
    line = session.lines[-1]
    assert line.previous_ids
    session.statement_ledger.accept(line.id, [ours], 2, line.previous_ids)
    assert session.statement_ledger.load_accepted_pairs() == [(line.id, ours)]


def repair_all(session: MatchingSession) -> list[tuple[MatchState, int]]:
    """Repair what is open, and return what that was."""
    done = list[tuple[MatchState, int]]()
    while item := next((found := session.reconcile()).decision.items(), None):
        session.repair(found, item, OTHER)
        done.append((item.state, item.difference))
        assert len(done) < 5
    return done


def one_line(folder: Path, amount: int, reference: str) -> Path:
    told = camt(entry(f"{amount}.00", payment(reference) if reference else ""), closing=f"{100 + amount}.00")
    return saved(folder, f"{amount}{reference}.xml", told)


@pytest.fixture
def later(client: ListedClient, monkeypatch: pytest.MonkeyPatch) -> None:
    """What has no date, as repairs, is posted some weeks after the statements."""
    post = client.post_transfer

    def dated(transfer: Transfer) -> Any:
        return post(replace(transfer, effective_at=transfer.effective_at or DAY + 20 * DAY_NS))

    monkeypatch.setattr(client, "post_transfer", dated)


@pytest.mark.usefixtures("later")
@pytest.mark.parametrize(
    ("before", "after", "repairs"),
    [
        ("F-1", "F-1", [(MatchState.AMOUNT_DIFFERS, 1000)]),
        ("", "", [(MatchState.AMOUNT_DIFFERS, 1000)]),
        ("F-1", "F-2", [(MatchState.MISSING_HERE, 11000), (MatchState.MISSING_THERE, -10000)]),
    ],
)
def test_correcting_entry_carries_over_to_the_banks_amended_statement_line(
    session: MatchingSession, tmp_path: Path, before: str, after: str, repairs: list[tuple[MatchState, int]]
) -> None:
    wrong, right = one_line(tmp_path, 100, before), one_line(tmp_path, 110, after)
    assert session.import_files([wrong]) == {}
    repair_all(session)
    session.withdraw_files([wrong])
    assert session.import_files([right]) == {}
    assert repair_all(again_of(session)) == repairs
    assert sum(session.reconcile().entries.amounts) == 11000
    session.withdraw_files([right])
    assert session.import_files([wrong]) == {}
    repair_all(session)
    assert sum(session.reconcile().entries.amounts) == 10000


@pytest.mark.usefixtures("later")
def test_payment_posted_after_reconciliation_booked_its_bank_line_is_flagged_as_a_duplicate(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    session.import_files([one_line(tmp_path, 100, "F-1")])
    repair_all(session)
    pay(client, 10000, "F-1")
    assert repair_all(session) == [(MatchState.DUPLICATE, -10000)]


@pytest.mark.usefixtures("later")
def test_payment_after_the_last_statement_is_not_reversed_as_a_duplicate_of_a_correction(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    session.import_files([one_line(tmp_path, 100, "F-1")])
    repair_all(session)
    client.post_transfer(Transfer(OURS, OTHER, 10000, 1, reference="F-1"))
    with pytest.raises(MatchingError, match="a later one may include it"):
        repair_all(session)


@pytest.mark.usefixtures("later")
def test_correcting_entry_becomes_unmatched_if_the_bank_later_reports_the_payment(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    pay(client, 500, "F-5")
    quiet = saved(tmp_path, "1.sta", of_a_day(1, 10000, day=1) + of_a_day(2, 9990, day=9))
    assert session.import_files([quiet]) == {}
    assert (MatchState.MISSING_THERE, -500) in repair_all(session)
    told = next_day("5.00", "F-5", "99.80", "104.80").replace("2027-01-03", "2027-01-10")
    session.bank_account_numbers.clear()
    assert session.import_files([saved(tmp_path, "2.xml", told)]) == {}
    assert repair_all(session) == [(MatchState.MISSING_THERE, 500)]


@pytest.mark.parametrize(("line", "closing"), [("", "0,00"), (":61:270115C7,00NTRFF-7\n", "7,00")])
def test_first_statement_with_a_zero_opening_balance_covers_its_full_period(
    session: MatchingSession, client: ListedClient, tmp_path: Path, line: str, closing: str
) -> None:
    pay(client, 500, "F-5")
    told = f":20:S\n:25:NL1\n:28C:1\n:60F:C270101EUR0,00\n{line}:62F:C270120EUR{closing}\n"
    path = saved(tmp_path, "1.sta", told)
    assert session.import_files([path]) == {}
    assert (
        session.reconcile().decision.entries
        == again_of(session).reconcile().decision.entries
        == [MatchState.MISSING_THERE]
    )
    session.withdraw_files([path])
    assert session.import_files([saved(tmp_path, "2.sta", told.replace("C270101", "C270110"))]) == {}
    assert (
        session.reconcile().decision.entries == again_of(session).reconcile().decision.entries == [MatchState.EARLIER]
    )


def take_rows(session: MatchingSession, folder: Path, rows: str) -> str:
    """Take a bank's CSV, and return why it is refused."""
    told = '[columns]\ndate = "Day"\nnet = "Sum"\nreferences = ["Ref"]\ntext = ["Text"]\n'
    session._read_options = reader.ReadOptions(mapping=read_mapping(saved(folder, "own.toml", told)))
    return "".join(map(str, session.import_files([saved(folder, "a.csv", f"Day,Sum,Ref,Text\n{rows}\n")]).values()))


@pytest.mark.parametrize(
    ("rows", "why"),
    [
        ("2027-01-02,1,250.00,,\n2027-01-02,20.00,7,b", "line 2: 1,250.00 could be one amount"),
        ("2027-01-02,1,250.00,x\n2027-01-02,20.00,,b", "line 2: 1,250.00 could be one amount"),
        ('2027-01-02,10.00,,"screen\n2027-01-03,-3.50,,tv 27"', "line 3 ends a quoted cell that starts in line 2"),
    ],
)
def test_csv_rows_corrupted_by_stray_commas_or_quotes_are_rejected(
    session: MatchingSession, tmp_path: Path, rows: str, why: str
) -> None:
    assert why in take_rows(session, tmp_path, rows)


def test_row_without_an_amount_is_skipped_and_reported(
    session: MatchingSession, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert not take_rows(session, tmp_path, '2027-01-02,,,20.00\n2027-01-02,10,4711,"rent\nof 2027-01-02, a, b, c"')
    assert "1 new line; left out: 1 row without an amount, first in line 2" in capsys.readouterr().err


@pytest.mark.parametrize("row", ["2027-01-04,-30.50,TX-1,Shop", "2027-01-03,-33.50,TX-1,Shop"])
def test_row_corrected_by_a_later_export_is_not_imported_twice(
    session: MatchingSession, tmp_path: Path, row: str
) -> None:
    first, old = "2027-01-02,10.00,,a", "2027-01-03,-30.50,TX-1,Shop"
    assert not take_rows(session, tmp_path, f"{first}\n{old}")
    assert "TX-1 of 2027-01-03 was imported from another file" in take_rows(session, tmp_path, f"{first}\n{row}")
    assert not take_rows(session, tmp_path, f"{first}\n{old}\n{row}")
    assert not take_rows(session, tmp_path, "2027-01-05,-30.50,TX-1,Shop")
    assert len(session.lines) == 4


def swept_on(number: int, *days: int, amount: int = 50, word: str = "in") -> str:
    told = "".join(
        f":61:2701{day:02}C{amount},NTRFF-1\n:86:{word}\n:61:2701{day:02}D{amount},NTRFNONREF\n" for day in days
    )
    return f":20:S\n:25:NL1\n:28C:{number}\n:60F:C2701{days[0]:02}EUR0,\n{told}:62F:C2701{days[-1]:02}EUR0,\n-\n"


@pytest.mark.parametrize(("number", "first", "word"), [(1, 1, "in"), (4, 2, "in"), (12, 3, "in"), (12, 1, "paid")])
def test_multi_day_export_of_a_swept_account_imports_only_new_days(
    session: MatchingSession, tmp_path: Path, number: int, first: int, word: str
) -> None:
    days = [saved(tmp_path, f"{day}.sta", swept_on(day, day)) for day in (1, 2, 3)]
    export = saved(tmp_path, "export.sta", swept_on(number, *range(first, 5), word=word))
    for paths in (days, [export], [export]):
        assert session.import_files(paths) == {}
    assert [one.day.day for one in session.lines] == [1, 1, 2, 2, 3, 3, 4, 4]
    session.withdraw_files([export])
    assert len(session.lines) == 6


def test_duplicate_or_corrected_swept_account_statement_is_rejected(session: MatchingSession, tmp_path: Path) -> None:
    (why,) = session.import_files([saved(tmp_path, "a.sta", 2 * swept_on(7, 2))]).values()
    assert "statement 7 of 2027-01-02 appears twice" in str(why)
    assert session.import_files([saved(tmp_path, "a.sta", swept_on(7, 2))]) == {}
    (why,) = session.import_files([saved(tmp_path, "b.sta", swept_on(7, 2, amount=55))]).values()
    assert "F-1 of 2027-01-02 was imported from another file" in str(why)
    assert session.import_files([saved(tmp_path, "b.sta", swept_on(8, 2, amount=55))]) == {}


@pytest.mark.parametrize(
    ("before", "rows", "why"),
    [
        ("po_1:1", "po_1:1 po_1:2", "batch po_1 was imported before with only some of these rows"),
        ("po_1:1 po_1:2", "po_1:1", "batch po_1 was imported before with only some of these rows"),
        (":1", "po_1:1", "the row txn_1 was imported from another file"),
        ("po_2:2", "po_1:1 po_1:1", "the row txn_1 appears twice"),
        ("po_1:1", "po_1:2", ""),
        ("po_1:1", "po_1:1 po_2:2", ""),
    ],
)
def test_stripe_row_is_not_imported_twice(
    session: MatchingSession, tmp_path: Path, before: str, rows: str, why: str
) -> None:
    def take(told: str) -> str:
        text = "automatic_payout_id,balance_transaction_id,created,currency,gross,net,reporting_category,source_id,"
        text += "automatic_payout_effective_at\n"
        for payout, row in (one.split(":") for one in told.split()):
            text += f"{payout},txn_{row},2027-01-02,eur,{row}0.00,{row}.00,charge,ch_{row},2027-01-05\n"
        return "".join(map(str, session.import_files([saved(tmp_path, "a.csv", text)]).values()))

    assert not take(before)
    refused = take(rows)
    assert why in refused
    assert bool(why) == bool(refused)


def test_paypal_file_with_only_holds_adds_no_line_and_no_balance_gap(session: MatchingSession, tmp_path: Path) -> None:
    head = "Date,Type,Status,Currency,Gross,Net,Transaction ID,Balance\n"
    rows = (
        "2,Payment,Completed,EUR,9,9,T1,9",
        "3,Payment Hold,Completed,EUR,-4,-4,T2,5",
        "4,Payment,Completed,EUR,1,1,T3,6",
    )
    for row in rows:
        assert session.import_files([saved(tmp_path, "a.csv", f"{head}2027-01-0{row}\n")]) == {}
    assert ([one.amount for one in session.lines], session.find_balance_gaps()) == ([900, 100], [])


CHARGE, PAYOUT = "ch_3AbCdEfGhIjKlMnO", "po_1AbCdEfGhIjKlMnO"
OF_STRIPE = {
    "balance": "id,Type,Source,Amount,Fee,Net,Currency,Created (UTC),Description\n"
    f"txn_1,charge,{CHARGE},20.00,0.55,19.45,eur,2027-01-02 23:30,ORDER-17\n"
    "txn_2,charge,ch_2,5.00,0.10,4.90,usd,2027-01-02 23:40,ORDER-18\n",
    "activity": "balance_transaction_id,created,currency,gross,fee,net,reporting_category,description\n"
    "txn_1,2027-01-03 00:30:00,eur,20.00,0.55,19.45,charge,ORDER-17\n",
    "of a payout": "Type,ID,Created,Description,Amount,Currency,Converted Amount,Fees,Net,Converted Currency\n"
    f"Charge,{CHARGE},2027-01-02 23:30,ORDER-17,23.00,usd,20.00,0.55,19.45,eur\n",
}


@pytest.mark.parametrize("name", OF_STRIPE)
@pytest.mark.parametrize("is_first", [False, True])
def test_all_stripe_export_formats_yield_the_same_lines(
    session: MatchingSession, client: ListedClient, tmp_path: Path, name: str, is_first: bool
) -> None:
    pay(client, 2000, "ORDER-17")
    for one in (name, "balance") if is_first else ("balance", name):
        assert session.import_files([saved(tmp_path, "a.csv", OF_STRIPE[one])]) == {}
        assert [line.amount for line in session.lines] == [2000, -55]
    assert session.reconcile().decision.lines[0] is not MatchState.MISSING_HERE


def test_provider_payout_report_extends_statement_coverage_only_to_its_last_payment_date(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    ours = pay(client, 5000_00, "ORDER-18")
    rows = "automatic_payout_id,automatic_payout_effective_at,source_id,created,currency,gross,net,reporting_category\n"
    session.import_files([saved(tmp_path, "a.csv", f"{rows}po_1,2027-01-08,ch_1,2027-01-01,eur,9,8,charge\n")])
    assert session.reconcile().decision.entries == [MatchState.TIMING]
    session.import_files([saved(tmp_path, "1.sta", statement(1, 1, 0, 1) + statement(2, 11, 1))])
    found = session.reconcile()
    item = find_open_item(found.decision, found.lines, found.entries, ours)
    assert item is not None
    with pytest.raises(MatchingError, match="statements end on 2027-01-01"):
        session.repair(found, item, OTHER)


def test_stripe_payout_already_imported_from_another_file_is_rejected(session: MatchingSession, tmp_path: Path) -> None:
    rows = "automatic_payout_id,balance_transaction_id,created,currency,gross,net,reporting_category\n"
    assert session.import_files([saved(tmp_path, "a.csv", f"{rows}{PAYOUT},txn_1,2027-01-02,eur,9,8,charge\n")]) == {}
    rows = OF_STRIPE["balance"].partition("txn_1")[0] + f"txn_3,payout,{PAYOUT},-8,0,-8,eur,2027-01-05,\n"
    assert f"{PAYOUT} was imported from another file" in str(session.import_files([saved(tmp_path, "b.csv", rows)]))


def test_reconciliation_correction_refused_by_the_ledger_can_be_retried(
    session: MatchingSession, tmp_path: Path
) -> None:
    session.import_files([one_line(tmp_path, 100, "F-1")])
    found = session.reconcile()
    (item,) = found.decision.items()
    for _ in range(2):
        with pytest.raises(EngineStopped, match="CREDIT_ACCOUNT_UNKNOWN"):
            session.repair(found, item, UNKNOWN)
    assert session.repair(found, item, OTHER) == session.repair(found, item, OTHER)
    assert session.reconcile().entries.amounts == [10000]


def test_correcting_entry_is_refused_for_a_duplicate_or_partly_reserved_bank_line(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    pay(client, 800, "F-1")
    pay(client, 1000, "cash")
    client.reserved.append(SimpleNamespace(transfer=Transfer(OURS, OTHER, 3000, 1), remaining=3000))
    session.import_files(
        [saved(tmp_path, "a.xml", camt(2 * entry("8.00", payment("F-1")) + entry("40.00"), closing="156.00"))]
    )
    found = session.reconcile()
    for item, why in zip(found.decision.linked_items, ("is booked already", "reserved"), strict=True):
        with pytest.raises(MatchingError, match=f"nothing was posted: .*{why}"):
            session.repair(found, item, OTHER)
        assert session.repair(found, item, OTHER, anyway=True).amount == item.difference


@pytest.mark.parametrize("content", [MT940, CAMT])
def test_statement_imported_by_two_sessions_concurrently_is_stored_once(
    session: MatchingSession, tmp_path: Path, content: str
) -> None:
    other, path = again_of(session), saved(tmp_path, "b.txt", content)
    assert session.import_files([saved(tmp_path, "a.xml", CAMT)]) == {}
    assert ("at the same time" in str(other.import_files([path]))) == (content != CAMT)
    assert again_of(session).import_files([path]) == {}
    assert [one.amount for one in session.statement_ledger.load_lines()] == [10000, 1250, -450]


def test_reimport_with_day_and_month_swapped_is_rejected(session: MatchingSession, tmp_path: Path) -> None:
    assert not take_rows(session, tmp_path, "2027-02-10,5.00,,a\n2027-02-11,6.00,,b")
    assert "day and month swapped" in take_rows(session, tmp_path, "2027-10-02,5.00,,a\n2027-11-02,6.00,,b")
    assert not take_rows(session, tmp_path, "2027-10-02,5.00,,a\n2027-11-02,7.00,,b")


def test_opening_balance_that_differs_from_the_ledger_is_reported(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    session.import_files([saved(tmp_path, "1.sta", of_a_day(1, 10000, day=9))])
    assert "add up to 0.00" in describe_opening_difference(session.reconcile())
    pay(client, 8000, "F-1")
    assert compare_balances(session.reconcile())["opening"] == {"bank": 10000, "ours": 8000}
    assert "opens with 100.00, and our `earlier` entries add up to 80.00" in describe_opening_difference(
        session.reconcile()
    )
    pay(client, 2000, "F-2")
    assert not describe_opening_difference(session.reconcile())


def refusals(session: MatchingSession, **flags: bool) -> list[str]:
    """Try to repair each open line, and return why not."""
    found, told = session.reconcile(), []
    for item in (one for one in found.decision.linked_items if one.lines):
        try:
            session.repair(found, item, OTHER, **flags)
            told.append("")
        except MatchingError as why:
            told.append(str(why))
    return told


def test_csv_rows_for_days_covered_by_statements_are_rejected(session: MatchingSession, tmp_path: Path) -> None:
    assert (
        session.import_files([saved(tmp_path, "1.sta", statement(1, 2, 0, 60, 40) + statement(2, 4, 100, -25))]) == {}
    )
    repair_all(session)
    for row in ("2027-01-02,100.00,,both", "2027-01-03,-25.00,,by value"):
        assert "statements already cover 2027-01-02 to 2027-01-04" in take_rows(session, tmp_path, row)
    assert not take_rows(session, tmp_path, "2027-01-01,60.00,,by value\n2027-01-05,7.00,,new")
    twice, new = refusals(session, checked=True)
    assert ("may report this payment twice" in twice, new) == (True, "")


def test_correcting_entry_is_refused_if_a_csv_and_a_statement_may_list_the_same_payment(
    session: MatchingSession, tmp_path: Path
) -> None:
    assert not take_rows(session, tmp_path, "2027-01-02,100.00,,both\n2027-01-02,3.00,,open")
    found = session.reconcile()
    session.repair(found, found.decision.linked_items[0], OTHER)
    assert session.import_files([saved(tmp_path, "1.sta", statement(1, 2, 0, 63, 40, -9))]) == {}
    assert ["twice" in one for one in refusals(session)] == [True, True, True, False]


@pytest.mark.parametrize(("amount", "text"), [(600, ""), (617, "Teilzahlung"), (617, ""), (50, "")])
def test_bank_line_that_may_be_part_of_an_unmatched_entry_gets_no_correcting_entry(
    session: MatchingSession, client: ListedClient, tmp_path: Path, amount: int, text: str
) -> None:
    pay(client, 1000_00, "INV-70001")
    session.import_files([saved(tmp_path, "1.sta", statement(1, 2, 0, amount, text=text))])
    assert "may be a part of the open entry" in refusals(session)[0]
    assert not any(refusals(session, checked=True))
    session.import_files([saved(tmp_path, "2.sta", statement(2, 3, amount, 1000 - amount))])
    assert "it adds up to the open entry" in refusals(session, checked=True)[0]


@pytest.mark.parametrize(
    ("amount", "text", "why"),
    [
        (80, "Invalidenstr 5, 10115 Berlin", "has exactly its amount"),
        (301, "ACME INC /OCMT/EUR500,00/ /CHGS/EUR199,00/", "which leaves a difference of -199.00"),
        (463, "ACME INC", "with charges"),
    ],
)
def test_bank_line_that_resembles_an_unmatched_ledger_entry_gets_no_correcting_entry(
    session: MatchingSession, client: ListedClient, tmp_path: Path, amount: int, text: str, why: str
) -> None:
    pay(client, 500_00, "10115")
    pay(client, 80_00, "10116")
    session.import_files([saved(tmp_path, "1.sta", statement(1, 2, 0, amount, text=text))])
    assert why in refusals(session)[0]


def test_monthly_statement_after_daily_ones_causes_no_gap_or_duplicate(
    session: MatchingSession, tmp_path: Path
) -> None:
    days = statement(1, 1, 0, 5) + statement(2, 2, 5, 6)
    month = statement(12, 9, 0, 5, 6, 7).replace("270109C5", "270101C5").replace("270109C6", "270102C6")
    for told in (days, month.replace("C270109EUR0", "C270101EUR0")):
        assert session.import_files([saved(tmp_path, "1.sta", told)]) == {}
    assert (len(session.lines), session.find_missing_statements()) == (3, [])


def test_balance_and_pending_rows_in_a_bank_csv_are_skipped(
    session: MatchingSession, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    rows = ["2027-01-02,1.00,,a", "2027-01-03,2.00,,Umsatz vorgemerkt", "2027-01-02,3.00,,closing balance"]
    assert not take_rows(session, tmp_path, "\n".join([*rows, "2027-01-01,9.00,Anfangssaldo,", "Kontostand:,13.00,,"]))
    assert [one.amount for one in session.lines] == [100, 300]
    assert "left out: 1 row marked 'umsatz vorgemerkt', 1 row marked 'anfangssaldo'" in capsys.readouterr().err


def test_gap_in_settlement_batch_numbers_is_reported(session: MatchingSession, tmp_path: Path) -> None:
    for number in (7, 9, 500):
        assert session.import_files([saved(tmp_path, "a.csv", ADYEN.replace(",7,2027", f",{number},2027"))]) == {}
    assert describe_skipped_batches(session.lines) == "no imported file contains the batch 8: import its report"
    ours = cast(ListedClient, session._client).post_transfer(Transfer(OURS, OTHER, 7, 1, effective_at=DAY + 2 * DAY_NS))
    found = session.reconcile()
    item = OpenItem(MatchState.MISSING_THERE, (), (found.entries.ids.index(ours.id),), -7)
    assert any("are missing, and may include it" in one.message for one in session._collect_objections(found, item, ()))


def test_reconciliation_books_a_bank_fee_but_not_a_line_that_may_be_a_net_batch_settlement(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    for amount in (1000_00, 2100_00, 3300_00, 4700_00, 5900_00):
        pay(client, amount, "sale")
    session.import_files([saved(tmp_path, "1.sta", statement(1, 2, 0, 13693, 9))])
    batch, fee = refusals(session)
    assert ("some of 5 open entries" in batch, fee) == (True, "")


@pytest.mark.parametrize("seed", seeds(6, 200))
def test_correcting_entries_are_refused_however_the_bank_splits_or_merges_booked_payments(
    session: MatchingSession, client: ListedClient, tmp_path: Path, seed: int
) -> None:
    """Only some of the parts are told so far, less what banks kept."""
    chance = random.Random(seed)
    ours = [chance.randint(100, 3000) for _ in range(chance.randint(1, 4))]
    for amount in ours:
        pay(client, 100 * amount, "sale")
    cuts = sorted(chance.sample(range(0, sum(ours), 41), chance.randint(2, 3)))
    told = [after - before - chance.randint(0, 9) for before, after in pairwise(cuts)]
    assert session.import_files([saved(tmp_path, "1.sta", statement(1, 2, 0, *told))]) == {}
    assert all(refusals(session))


def test_small_bank_lines_that_may_be_parts_of_one_ledger_entry_get_no_correcting_entries(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    pay(client, 5000_01, "sales of the day")
    session.import_files([saved(tmp_path, "1.sta", statement(1, 2, 0, *range(20, 30)))])
    assert all(refusals(session))


def test_ledger_entry_that_may_be_part_of_an_unmatched_bank_line_is_not_backed_out(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    ours = pay(client, 300_00, "sale")
    session.import_files([saved(tmp_path, "1.sta", statement(1, 2, 0, 817) + statement(2, 9, 817))])
    found = session.reconcile()
    item = find_open_item(found.decision, found.lines, found.entries, ours)
    assert item is not None
    with pytest.raises(MatchingError, match="may be a part of the open line"):
        session.repair(found, item, OTHER)


@pytest.mark.parametrize("days", [0, 1])
def test_repeated_payment_is_not_backed_out_if_a_later_bank_statement_may_list_it(
    session: MatchingSession, client: ListedClient, tmp_path: Path, days: int
) -> None:
    pay(client, 100_00, "F-1")
    session.import_files([one_line(tmp_path, 100, "F-1")])
    client.post_transfer(Transfer(OURS, OTHER, 100_00, 1, reference="F-1", effective_at=DAY + days * DAY_NS))
    with pytest.raises(MatchingError, match="statements end on 2027-01-02, and a later one may include it"):
        repair_all(session)


@pytest.mark.parametrize(
    ("number", "day", "why"),
    [(3, 20, "lines from 2027-01-01 to 2027-01-20 are missing"), (2, 5, "a later one may include it"), (2, 6, "")],
)
def test_unmatched_entry_is_not_backed_out_if_a_statement_gap_or_weekend_may_explain_it(
    session: MatchingSession, client: ListedClient, tmp_path: Path, number: int, day: int, why: str
) -> None:
    pay(client, 49_00, "F-1")  # on a Saturday
    assert session.import_files([saved(tmp_path, "1.sta", statement(1, 1, 0) + statement(number, day, 0))]) == {}
    with pytest.raises(MatchingError, match=why) if why else nullcontext():
        assert repair_all(session) == [(MatchState.MISSING_THERE, -49_00)]


@pytest.mark.parametrize(("amount", "is_part"), [(61, True), (91, False)])
def test_reconciliation_does_not_write_off_a_partial_payment_whose_remainder_may_follow(
    session: MatchingSession, client: ListedClient, tmp_path: Path, amount: int, is_part: bool
) -> None:
    pay(client, 100_00, "F-1")
    session.import_files([one_line(tmp_path, amount, "F-1")])
    assert ("a later one may include it" in refusals(session)[0]) == is_part


def test_bank_line_is_not_booked_if_an_entry_before_the_opening_balance_may_explain_it(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    pay(client, 1000_00, "sale")
    session.import_files([saved(tmp_path, "1.sta", statement(1, 5, 0, 617))])
    assert "may be a part" in refusals(session)[0]


@pytest.mark.parametrize(
    ("amount", "text", "is_posted"),
    [
        (-12, "805?00ENTGELTABSCHLUSS", True),
        (-12, "116?00ENTGELTABSCHLUSS", False),
        (-12, "Monthly account fee", True),
        (37, "Habenzinsen", True),
        (-12, "ACME", False),
        (12, "Membership fee", False),
        (-120, "Legal fees", False),
        (-90, "with charges", False),
    ],
)
def test_reconciliation_can_book_a_bank_initiated_line_while_payments_are_in_transit(
    session: MatchingSession, client: ListedClient, tmp_path: Path, amount: int, text: str, is_posted: bool
) -> None:
    pay(client, 310_07, "sale")
    for units in (100_01, 450_03):
        client.post_transfer(Transfer(OTHER, OURS, units, 1, effective_at=DAY))
    session.import_files([saved(tmp_path, "1.sta", statement(1, 2, 500, amount, text=text))])
    assert (refusals(session) == [""]) == is_posted


@pytest.mark.parametrize(
    "content",
    [
        MT940.replace("NMSC", "NCHG").replace("monthly fee", "Q4"),
        CAMT.replace("</Ntry></S", "<BkTxCd><Domn><Fmly><SubFmlyCd>CHRG</SubFmlyCd></Fmly></Domn></BkTxCd></Ntry></S"),
        BAI2.replace("FEE", "Q4").replace("010,+", "040,+"),
    ],
    ids=["MT940", "camt.053", "BAI2"],
)
def test_bank_transaction_code_identifies_fees_and_lines_stored_without_it_are_not_reimported(
    session: MatchingSession, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, content: str
) -> None:
    path = saved(tmp_path, "a.txt", content)
    session.import_files([path])
    assert [is_fee_or_interest(one) for one in session.lines[-2:]] == [False, True]
    other = MatchingSession(session._server, session._client, MatchOptions(OTHER, None, 3))
    with monkeypatch.context() as earlier:
        earlier.setattr("apps.matching.lines.is_fee_or_interest", lambda _: True)
        other.import_files([path])
    assert other.import_files([path]) == {}
    assert [is_fee_or_interest(one) for one in other.lines] == [False] * len(session.lines)
    other.withdraw_files([path])
    assert other.lines == []


def test_ledger_side_for_incoming_bank_funds_can_change_unless_fewer_lines_would_match(
    session: MatchingSession, client: ListedClient, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def anew() -> MatchingSession:
        return MatchingSession(session._server, session._client, MatchOptions(OURS, None, 3))

    session.import_files([saved(tmp_path, "a.xml", CAMT)])
    found = session.reconcile()
    repair = session.repair(found, found.decision.linked_items[1], OTHER)
    client.post_transfer(Transfer(OTHER, OURS, 1250, 1, reference="INVOICE-17", effective_at=DAY))
    for side in (Side.CREDIT, Side.CREDIT):
        anew().change_side(side)
        assert anew().money_in_side is side
    assert "reverse the 1 repair from before" in capsys.readouterr().err
    client.post_transfer(repair.reverse())
    session.read_lines()
    assert states(session) == states(anew()) == {MatchState.MATCHED: 1, MatchState.MISSING_HERE: 1}
    with pytest.raises(MatchingError, match="1 entries match with the current setting, but only 0 would"):
        session.change_side(Side.DEBIT)
    assert session.money_in_side is anew().money_in_side is Side.CREDIT
    session.withdraw_files([tmp_path / "a.xml"])
    for side in (Side.DEBIT, Side.CREDIT):
        anew().change_side(side)
        assert anew().money_in_side is side


def test_line_with_another_invoice_number_is_not_treated_as_a_partial_payment(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    pay(client, 100_00, "INV-70001")
    session.import_files([one_line(tmp_path, 50, "INV-70002")])
    assert refusals(session) == [""]


def test_first_bank_import_is_rejected_if_debit_and_credit_sides_look_inverted(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    pay(client, 100_00, "F-1")
    wrong = MatchingSession(session._server, cast(Client, client), MatchOptions(OURS, Side.CREDIT, 3))
    assert "pass --money-in debits" in str(wrong.import_files([one_line(tmp_path, 100, "F-1")]))
    assert again_of(session).import_files([one_line(tmp_path, 100, "F-1")]) == {}


@pytest.mark.parametrize("reference", ["F-1", ""])
def test_opposite_sign_bank_line_is_not_booked_until_a_match_confirms_the_sign_convention(
    session: MatchingSession, client: ListedClient, tmp_path: Path, reference: str
) -> None:
    pay(client, 70_00, "F-1")
    assert session.import_files([one_line(tmp_path, -70, reference)]) == {}
    assert "was --money-in wrong?" in refusals(session, checked=bool(reference))[0]
    pay(client, 5_00, "F-2")
    assert session.import_files([saved(tmp_path, "b.xml", next_day("5.00", "F-2", "30.00", "35.00"))]) == {}
    assert refusals(session) == [""]


def test_suggested_manual_match_command_either_balances_or_states_the_remaining_difference(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    ours = [pay(client, amount, "sale") for amount in (30_00, 50_00)]
    both = saved(tmp_path, "1.sta", statement(1, 2, 0, 21, 59))
    session.import_files([both])
    lines = [id_text(one.id) for one in session.lines]
    told = refusals(session)[0]
    assert f"lines {lines[0]} and {lines[1]} together may be" in told
    assert "the lines are 21.00, 59.00" in told
    assert all(f"match accept {one} {' '.join(map(id_text, ours))}" in told for one in lines)
    session.withdraw_files([both])
    session.import_files([saved(tmp_path, "1.sta", statement(1, 2, 0, 79))])
    assert "says so, which leaves a difference of -1.00" in refusals(session)[0]


def test_correcting_entry_can_be_backdated_to_the_date_of_its_bank_line(
    session: MatchingSession, tmp_path: Path
) -> None:
    session.import_files([one_line(tmp_path, 100, "F-1")])
    found = session.reconcile()
    repair = session.repair(found, found.decision.linked_items[0], OTHER, dated=True)
    assert (session.reconcile().entries.day(0), repair.flags) == (date(2027, 1, 2), Flag.LATE)


MIXED = camt(
    "".join(entry(amount, payment(f"F-{amount}")) for amount in ("8.00", "-3.00", "5.00", "-2.00")),
    opening="100.00",
    closing="108.00",
)


def test_bank_statement_lines_are_stored_in_file_order(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    session.import_files([saved(tmp_path, "a.xml", MIXED)])
    assert [one.amount for one in session.statement_ledger.load_lines()] == [10000, 800, -300, 500, -200]
    again = again_of(session)
    again.import_files([saved(tmp_path, "b.xml", next_day("1.00", "F-9", "108.00", "109.00"))])
    assert len(list(client.find_accounts(ledger=2, reference=session.statement_ledger.statements))) == 1
    part = camt(entry("8.00", payment("F-8.00")) + entry("-3.00", payment("F--3.00")), closing="105.00")
    again.import_files([saved(tmp_path, "part.xml", part)])
    assert len(again.statement_ledger.load_lines()) == 6, "a part of the day has no new lines"


@pytest.mark.parametrize("is_taken_again", [False, True])
def test_bank_import_stored_in_another_order_by_an_earlier_version_can_be_undone(
    session: MatchingSession,
    client: ListedClient,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    is_taken_again: bool,
) -> None:
    first = saved(tmp_path, "a.xml", MIXED)
    with monkeypatch.context() as earlier:
        earlier.setattr(StatementLedger, "_find_counter_account", lambda *_: id_of_name("banks of ledger 2").bytes)
        session.import_files([first])
    again = again_of(session)
    assert [one.amount for one in again.lines] == [10000, -200, 500, -300, 800]
    (told,) = again.files.values()
    assert len(told) < 4, "the order of the file is not that of booking"
    if is_taken_again:
        again.import_files([first])
        assert {len(told) for told in again_of(session).files.values()} == {4}
    later = saved(tmp_path, "b.xml", next_day("1.00", "F-9", "108.00", "109.00"))
    again.import_files([later])
    with pytest.raises(MatchingError, match="lines of 2027-01-03 were imported after this file"):
        again_of(session).withdraw_files([first])
    again_of(session).withdraw_files([first, later])
    assert session.statement_ledger.load_lines() == []
    assert session.statement_ledger.load_files() == {}


def test_bank_import_partly_undone_by_an_earlier_version_can_be_undone_completely(
    session: MatchingSession, client: ListedClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = saved(tmp_path, "a.xml", MIXED)
    with monkeypatch.context() as earlier:
        earlier.setattr(StatementLedger, "_find_counter_account", lambda *_: id_of_name("banks of ledger 2").bytes)
        session.import_files([path])
    session.statement_ledger.withdraw_lines([one for one in session.lines[1:] if one.amount > 0])
    (file,) = session.files
    session.statement_ledger.delete_file(file, 2)
    again_of(session).withdraw_files([path])
    assert session.statement_ledger.load_lines() == []


def test_later_bank_file_imports_must_be_undone_before_earlier_ones(session: MatchingSession, tmp_path: Path) -> None:
    first = saved(tmp_path, "a.xml", camt(entry("8.00", payment("F-8")), opening="100.00", closing="108.00"))
    later = saved(tmp_path, "b.xml", next_day("1.00", "F-9", "108.00", "109.00"))
    session.import_files([first, later])
    with pytest.raises(
        MatchingError, match=r"a\.xml: .* lines of 2027-01-03 were imported after this file: --forget the later"
    ):
        session.withdraw_files([first])
    lines = entry("8.00", payment("F-8")) + entry("1.00", payment("F-7"))
    with pytest.raises(MatchingError, match="not all lines of this file were imported"):
        session.withdraw_files([saved(tmp_path, "other.xml", camt(lines, opening="100.00", closing="109.00"))])
    session.withdraw_files([later])
    assert [one.amount for one in session.lines] == [10000, 800]
    session.import_files([later])
    session.withdraw_files([first, later])
    assert session.lines == []


def test_manual_transfers_on_reconciliation_accounts_are_not_mistaken_for_bank_lines(
    session: MatchingSession, client: ListedClient, tmp_path: Path
) -> None:
    session.import_files([saved(tmp_path, "a.xml", camt(entry("8.00", payment("F-1"))))])
    lines = session.statement_ledger.load_lines()
    session.statement_ledger.accept(lines[-1].id, [pay(client, 800, "one")], 2)
    for account in {as_id(one) for one in client.made}:
        client.post_transfer(Transfer(OTHER, account, 1, 2, description="by hand"))
    assert session.statement_ledger.load_lines() == lines
    assert len(session.statement_ledger.load_accepted_pairs()) == 1


def of_a_day(number: int, opening: int, *amounts: int, day: int = 4) -> str:
    """Return a statement in MT940, one of several of its day; each has the same fee."""

    def balance(units: int) -> str:
        return f"C2701{day:02}EUR{units // 100},{units % 100:02}"

    told = "".join(f":61:2701{day:02}D{units // 100},{units % 100:02}NTRFSHOP-{units}\n" for units in amounts)
    fee = f":61:2701{day:02}D0,10NCHGNONREF\n:86:Card fee\n"
    closing = balance(opening - 10 - sum(amounts))
    return f":20:S\n:25:NL1\n:28C:{number}/1\n:60F:{balance(opening)}\n{fee}{told}:62F:{closing}\n-\n"


def test_undoing_a_bank_import_keeps_an_identical_line_of_another_statement(
    session: MatchingSession, tmp_path: Path
) -> None:
    morning = saved(tmp_path, "m.sta", of_a_day(1, 10000, 500))
    evening = saved(tmp_path, "e.sta", of_a_day(2, 9490, 700))
    for _ in range(2):
        for path in (morning, evening):
            assert session.import_files([path]) == {}
        with pytest.raises(MatchingError, match=r"m\.sta: .* lines of 2027-01-04 were imported after this file"):
            session.withdraw_files([morning])
        for _ in range(2):
            session.withdraw_files([evening])
            assert [one.amount for one in session.statement_ledger.load_lines()] == [10000, -10, -500]
        assert session.import_files([evening]) == {}
        session.withdraw_files([evening, morning])
        assert session.statement_ledger.load_lines() == []


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("again", [False, True], ids=["by one command", "by several"])
def test_undoing_the_import_of_a_full_day_bank_file_keeps_lines_of_an_overlapping_file(
    session: MatchingSession, tmp_path: Path, again: bool
) -> None:
    def now() -> MatchingSession:
        return again_of(session) if again else session

    told = of_a_day(1, 10000, 500), of_a_day(2, 9490, 700)
    morning, day = saved(tmp_path, "m.sta", told[0]), saved(tmp_path, "d.sta", "".join(told))
    for _ in range(2):
        assert now().import_files([morning]) == {}
        assert now().import_files([day]) == {}
        now().withdraw_files([day])
        assert [one.amount for one in session.statement_ledger.load_lines()] == [10000, -10, -500]
        assert {one.number for one in session.statement_ledger.load_statement_numbers()} == {1}
        assert now().import_files([day]) == {}
        now().withdraw_files([morning])
        assert [one.amount for one in session.statement_ledger.load_lines()] == [10000, -10, -500, -10, -700]
        now().withdraw_files([day])
        assert session.statement_ledger.load_lines() == []
        assert session.statement_ledger.load_statement_numbers() == set()


@pytest.mark.parametrize("names", ["abc", "bca", "cab", "cba"])
def test_same_day_statements_are_ordered_by_their_balances(
    session: MatchingSession, tmp_path: Path, names: str
) -> None:
    told = of_a_day(1, 10000, 500), of_a_day(2, 9490, 700), of_a_day(3, 8780, 600)
    paths = [saved(tmp_path, f"{name}.sta", one) for name, one in zip(names, told, strict=True)]
    assert session.import_files(sorted(paths)) == {}
    assert [one.amount for one in session.lines] == [10000, -10, -500, -10, -700, -10, -600]
    session.withdraw_files(sorted(paths))
    assert session.lines == []


class Ended(Exception):
    """Instead of a signal."""


def test_bank_folder_watcher_sees_imports_made_or_undone_by_other_sessions(
    session: MatchingSession, client: ListedClient, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    elsewhere, folder = tmp_path / "elsewhere", tmp_path / "folder"
    elsewhere.mkdir()
    folder.mkdir()
    first, second = (
        saved(elsewhere, f"{number}.sta", of_a_day(number, opening, 500, day=number))
        for number, opening in ((1, 10000), (2, 9490))
    )
    steps: list[Callable[[], Any]] = [
        lambda: saved(folder, "3.sta", of_a_day(3, 8980, 500, day=3)),
        lambda: None,
        lambda: None,
        lambda: again_of(session).import_files([second]),
        lambda: None,
        lambda: again_of(session).withdraw_files([folder / "3.sta"]),
        lambda: None,
    ]
    session.import_files([first])

    def pause(_: float) -> None:
        if not steps:
            raise Ended
        steps.pop(0)()

    with pytest.raises(Ended):
        watch_folder(session, folder, ChangeReporter(10_000, as_json=True), pause)
    said = capsys.readouterr().err
    assert said.index("not imported:") < said.index("2.sta: 2 new lines") < said.index("3.sta: 2 new lines")
    assert {one.number for one in session.statement_numbers} == {1, 2}, "the third one was taken back"
    assert session.files == again_of(session).files


def test_folder_watcher_rereads_all_entries_after_a_cluster_outage(
    session: MatchingSession,
    client: ListedClient,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(match_session, "REREAD_WINDOW_NS", 0)
    session.import_files([saved(tmp_path, "a.xml", camt(entry("8.00", payment("F-8"))))])
    pay(client, 100, "F-1")

    def book_behind_later_ones() -> None:
        id = pay(client, 800, "F-8")
        client.posted = {id: client.posted.pop(id), **client.posted}

    def go_away() -> None:
        def fail(_: object) -> Any:
            monkeypatch.setattr(client, "balances", balances)
            raise Fault(ErrorStatus(StatusCode.UNAVAILABLE, "away"), outcome_unknown=False)

        balances = client.balances
        monkeypatch.setattr(client, "balances", fail)

    steps: list[Callable[[], Any]] = [book_behind_later_ones, go_away, *[lambda: None] * 3]

    def pause(_: float) -> None:
        if not steps:
            raise Ended
        steps.pop(0)()

    with pytest.raises(Ended):
        watch_folder(session, tmp_path, ChangeReporter(10_000, as_json=False), pause)
    assert f"settled: {id_text(session.lines[-1].id)}" in capsys.readouterr().out


def test_reconciliation_rereads_the_ledger_to_match_a_late_entry_with_an_earlier_timestamp(
    session: MatchingSession, client: ListedClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(match_session, "REREAD_WINDOW_NS", 0)
    session.import_files([saved(tmp_path, "a.xml", camt(entry("8.00", payment("F-8"))))])
    pay(client, 100, "F-1")
    assert states(session) == {MatchState.MISSING_HERE: 1}
    id = pay(client, 800, "F-8")
    client.posted = {id: client.posted.pop(id), **client.posted}  # under its coordinator's time
    assert states(session) == {MatchState.MATCHED: 1}
    read = len(client.asked)
    assert states(session) == {MatchState.MATCHED: 1}
    assert client.asked[read:] == [client.asked[-1]], "all of it is read again only if something lacks"


def test_folder_watcher_imports_arriving_files_and_reports_rejected_ones(
    session: MatchingSession, client: ListedClient, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    steps: list[Callable[[], Any]] = [
        lambda: saved(tmp_path, "b.xml", next_day("1.00", "F-9", "108.00", "109.00")),
        lambda: saved(tmp_path, "c.xml", next_day("1.00", "F-0", "150.00", "151.00")),
        lambda: None,
        lambda: saved(tmp_path, "a.xml", camt(entry("8.00", payment("F-8")))),
        lambda: None,
        lambda: None,
        lambda: pay(client, 800, "F-8"),
        (tmp_path / "c.xml").unlink,
        lambda: saved(tmp_path, "d.xml", CAMT[:-50]),
        lambda: None,
        lambda: None,
    ]
    session.import_files([saved(tmp_path, "0.xml", camt("", opening="100.00", closing="100.00"))])

    def pause(_: float) -> None:
        if not steps:
            raise Ended
        steps.pop(0)()

    with pytest.raises(Ended):
        watch_folder(session, tmp_path, ChangeReporter(10_000, as_json=True), pause)
    said = capsys.readouterr()
    told = [json.loads(line) for line in said.out.splitlines()]
    assert [one["open"]["lines"][0]["reference"] for one in told[:2]] == ["F-8", "F-9"]
    assert told[2:] == [{"settled": told[0]["open"]["lines"][0]["id"]}]
    assert said.err.count("b.xml: 1 new line\n") == 1  # once the one before it was there
    assert "not imported:" in said.err
    assert "c.xml" in said.err
    assert "d.xml" in said.err
    assert "cannot be read" not in said.err, "who took a wrong file away hears no more of it"
