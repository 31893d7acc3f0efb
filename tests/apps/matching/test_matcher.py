"""Tests that statement lines match ledger entries by reference, and that an equal amount only yields a suggestion."""

import random
from collections import Counter
from datetime import date

import pytest

from apps.matching.deduplicate import find_new_lines
from apps.matching.entries import EntryTable
from apps.matching.lines import LineKind, ParsedLine, ParsedStatement, StoredLine
from apps.matching.matcher import MatchResult, MatchState, match_lines
from apps.matching.statement_ledger import build_repair, find_open_item, suggest_match_over_repair
from postingengine import Entry, Side, Transfer
from postingengine.common.ids import id_of_name
from tests.support.apps.matching_samples import BANK, OURS, entry, lines
from tests.support.apps.statement_files import ADYEN, EURO, read
from tests.support.seeds import seeds

FIRST = date(2027, 1, 1)

M, G, T, D = MatchState.MATCHED, MatchState.GROUPED, MatchState.TIMING, MatchState.DUPLICATE
HERE, THERE, DIFFERS, MAYBE = (
    MatchState.MISSING_HERE,
    MatchState.MISSING_THERE,
    MatchState.AMOUNT_DIFFERS,
    MatchState.AMBIGUOUS,
)


def states(bank: list[StoredLine], *ours: Entry) -> tuple[list[MatchState], list[MatchState]]:
    found = match_lines(bank, EntryTable(ours))
    return found.lines, found.entries


def test_lines_with_equal_amounts_are_matched_by_reference() -> None:
    bank = lines((2, 100, "A"), (2, 100, "B"), (2, 100, "C"))
    assert states(bank, entry(2, 100, "C"), entry(2, 100, "A")) == ([M, HERE, M], [M, M])


@pytest.mark.parametrize(
    ("told", "ours"),
    [
        ("our invoice 17, thanks", "invoice 17"),
        ("0190a1b2-0000-7000-8000-000000000001", bytes.fromhex("0190a1b2000070008000000000000001")),
        ("INV/2026/7//ABCD/x", "INV/2026/7"),
        ("TAXRF/FV/AB/2026/7/ABCD/x/", "FV/AB/2026/7"),
        ("RE/2026/1/RE/2026/2", "RE/2026/2"),
        ("Rg.Nr.INV-2027-42", "INV-2027-42"),
        ("RE-1001\\RE-1002", "RE-1002"),
        ("20270001", (20270001).to_bytes(16, "big")),
    ],
)
def test_reference_embedded_in_the_bank_text_matches(told: str, ours: str | bytes) -> None:
    assert states(lines((2, 100, ""), text=told), entry(2, 100, ours)) == ([M], [M])
    assert states(lines((2, 100, told)), entry(2, 100, ours)) == ([M], [M])


def test_bracketed_bank_text_is_not_parsed_as_a_batch_number() -> None:
    bank = lines((2, 100, ""), text="[INV-2027-17] thanks")
    assert (bank[0].batch, bank[0].text) == ("", "[INV-2027-17] thanks")
    assert states(bank, entry(2, 100, "INV-2027-17")) == ([M], [M])


def test_bank_reference_with_a_slash_code_suffix_matches_the_short_ledger_reference() -> None:
    assert states(lines((2, 100, "A-7/XYZ/more")), entry(2, 100, "A-7")) == ([M], [M])


def test_statement_reference_can_match_a_transfer_id() -> None:
    named = id_of_name("payroll 7").bytes
    assert states(lines((2, 100, "payroll 7")), entry(2, 100, id=named)) == ([M], [M])


def test_equal_amount_without_a_matching_reference_is_only_a_suggestion() -> None:
    bank = lines((2, 100, "A"), (2, 70, "B"))
    found = match_lines(bank, EntryTable([entry(3, 100, "X"), entry(3, -70, "Y")]))
    assert (found.lines, found.entries) == ([MAYBE, HERE], [MAYBE, T])
    assert [one.suggested for one in found.items() if one.state is MAYBE] == [(0,), (0,)]


def test_manually_accepted_pairs_match_without_a_shared_reference() -> None:
    bank, ours = lines((2, 100, "A")), EntryTable([entry(3, 60, "X"), entry(3, 40, "Y")])
    found = match_lines(bank, ours, accepted=[(bank[0].id, ours.id(0)), (bank[0].id, ours.id(1))])
    assert (found.lines, found.entries) == ([G], [G, G])


def test_shared_reference_matches_one_to_many_and_many_to_one() -> None:
    assert states(lines((2, 100, "A")), entry(2, 60, "A"), entry(2, 40, "A")) == ([G], [G, G])
    assert states(lines((2, 60, "A"), (2, 40, "A")), entry(2, 100, "A")) == ([G, G], [G])


def test_amount_mismatch_is_reported_with_the_difference() -> None:
    found = match_lines(lines((2, 100, "A")), EntryTable([entry(2, 97, "A")]))
    assert (found.lines, found.entries) == ([DIFFERS], [DIFFERS])
    assert [one.difference for one in found.items()] == [3]


def test_matcher_flags_a_payment_repeated_within_days_as_a_duplicate_but_not_a_monthly_one() -> None:
    assert states(lines((2, 100, "A"), (3, 100, "A")), entry(2, 100, "A")) == ([M, D], [M])
    assert states(lines((2, 100, "A"), (9, 1, "")), entry(2, 100, "A"), entry(2, 100, "A")) == ([M, HERE], [M, D])
    bank = lines((2, 100, "rent"), (28, 100, "rent"))
    assert states(bank, entry(2, 100, "rent")) == ([M, HERE], [M])
    assert states(bank, entry(28, 100, "rent")) == ([HERE, M], [M])


def test_duplicate_bank_line_and_its_reversal_cancel_out() -> None:
    assert states(lines((2, 100, "A"), (2, 100, "A"), (3, -100, "A")), entry(2, 100, "A")) == ([M, G, G], [M])
    assert states(lines((2, 100, "A"), (3, -100, "A")), entry(2, 100, "A")) == ([M, HERE], [M])


def test_payment_resent_after_a_return_is_not_a_duplicate() -> None:
    bank, ours = lines((2, -100, "A"), (3, 100, "A")), [entry(2, -100, "A"), entry(3, 100, "A")]
    assert states(bank, *ours, entry(4, -100, "A")) == ([M, M], [M, M, T])


@pytest.mark.parametrize(("text", "amount"), [("", -20), ("DEP 20270401 3", 800)])
def test_bank_line_with_an_amount_mismatch_gets_no_spurious_combined_match_suggestion(text: str, amount: int) -> None:
    ours = EntryTable([entry(2, 300, "INV-20270401"), entry(2, amount, "DEP-20270401-3")])
    (item,) = match_lines(lines((2, 285, "INV-20270401"), text=text), ours).linked_items
    assert (item.state, item.combination) == (DIFFERS, ())


@pytest.mark.parametrize(("later", "difference"), [(5000, -15), (-1000, -15), (-10, -5)])
def test_later_ledger_entry_with_the_same_reference_never_widens_a_reconciliation_difference(
    later: int, difference: int
) -> None:
    (item,) = match_lines(
        lines((2, 985, "KD-1")), EntryTable([entry(2, 1000, "KD-1"), entry(9, later, "KD-1")])
    ).items()
    assert item.difference == difference


def test_recurring_reference_does_not_match_an_entry_of_a_later_period() -> None:
    bank = lines((1, -99, "C"), (8, -110, "C"))
    assert states(bank, entry(1, -99, "C"), entry(15, -120, "C")) == ([M, HERE], [M, T])
    assert states(bank[:1], entry(30, -120, "C")) == ([HERE], [T]), "next month's, where none matched yet"
    assert states(bank, entry(1, -99, "C"), entry(9, -120, "C")) == ([M, DIFFERS], [M, DIFFERS])


def test_opening_balance_can_match_a_funding_entry_booked_later() -> None:
    told = ParsedStatement("S", "", 500, 497, [ParsedLine(date(2027, 1, 30), -3, (), "fee")], FIRST)
    bank = find_new_lines(BANK, [told], [], EURO)
    assert states(bank, entry(5, 500, "funding"))[1] == [MatchState.EARLIER]
    assert states(bank, entry(5, 500, "INV-1"))[1] == states(bank, entry(5, 501))[1] == [THERE]


def test_unmatched_entry_is_in_transit_during_the_grace_days() -> None:
    bank = lines((5, 1, "A"), (20, 1, "B"))
    assert states(bank, entry(18, 5), entry(17, 6), entry(4, 7)) == ([HERE, HERE], [T, THERE, MatchState.EARLIER])


def test_statement_period_without_lines_counts_toward_the_grace_days() -> None:
    bank, ours = lines((5, 1, "A")), EntryTable([entry(17, 5), entry(18, 6)])
    assert match_lines(bank, ours).entries == [T, T]
    assert match_lines(bank, ours, covered_until=date(2027, 1, 20)).entries == [THERE, T]
    assert match_lines(bank, ours, covered_until=date(2027, 1, 4)).entries == [T, T]
    assert match_lines([], ours, covered_until=date(2027, 1, 20)).entries == [T, T], "no balance was told yet"


def test_provider_report_does_not_extend_the_bank_statement_period(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    payments = settlement(tmp_path_factory)  # of the 4th and 5th
    ours = EntryTable([entry(4, 70), entry(1, 80)])
    before, after = lines((1, 1, "A")), lines((12, 1, "A"))
    for told in ([*before, *payments], [*payments, *before]):
        assert match_lines(told, ours, grace_days=0).entries == [T, THERE], "the bank's next statement may have it"
    assert match_lines([*after, *payments], ours).entries == [MatchState.EARLIER, MatchState.EARLIER]
    assert match_lines(payments, ours, grace_days=0).entries == [THERE, MatchState.EARLIER], "there is no bank"


def test_unmatched_transfer_and_its_reversal_cancel_out() -> None:
    bank, original = lines((1, 1, "A"), (20, 1, "B")), b"x" * 16
    found = states(bank, entry(2, 100, id=original), entry(3, -100, followed=original), entry(4, 9))
    assert found == ([HERE, HERE], [G, G, THERE])


def settlement(tmp_path_factory: pytest.TempPathFactory) -> list[StoredLine]:
    return find_new_lines(BANK, read(tmp_path_factory.mktemp("files"), ADYEN), [], EURO)


def by_kind(bank: list[StoredLine], found: MatchResult) -> dict[str, set[MatchState]]:
    told: dict[str, set[MatchState]] = {}
    for one, state in zip(bank, found.lines, strict=True):
        told.setdefault(LineKind(one.kind).name, set()).add(state)
    return told


def test_bank_payout_line_is_matched_to_ledger_payments_through_the_settlement_report(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    payout = lines((6, 113105, "TX77001XT BATCH 7 SHOP"))
    bank = [*payout, *settlement(tmp_path_factory)]
    payments = [
        entry(4, 2000, "ORDER-1"),
        entry(4, 2000, "ORDER-2"),
        entry(4, 110000, "ORDER-3"),
        entry(4, -500, "ORDER-2"),
    ]
    found = match_lines(bank, EntryTable(payments))
    assert set(found.entries) == {M}
    assert by_kind(bank, found) == {"BANK": {G}, "PAYMENT": {M}, "REFUND": {M}, "FEE": {HERE}, "PAYOUT": {G}}


def test_payout_booked_as_one_sum_matches_its_entire_batch(tmp_path_factory: pytest.TempPathFactory) -> None:
    bank = [*lines((6, 113105, "TX77001XT BATCH 7 SHOP")), *settlement(tmp_path_factory)]
    found = match_lines(bank, EntryTable([entry(6, 113105, "TX77001XT")]))
    assert found.entries == [M]
    assert Counter(found.lines) == {M: 1, G: len(bank) - 1}


def test_unbooked_settlement_batch_is_reported_missing_although_it_nets_to_zero(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    bank = settlement(tmp_path_factory)
    assert sum(one.amount for one in bank) == 0
    found = match_lines(bank, EntryTable([]))
    assert set(found.lines) == {HERE}
    assert [one.difference for one in found.items()] == [one.amount for one in bank]
    payout = entry(5, -113105, "TX77001XT")
    assert by_kind(bank, match_lines(bank, EntryTable([payout]))) == {
        "PAYMENT": {HERE},
        "REFUND": {HERE},
        "FEE": {HERE},
        "PAYOUT": {M},
    }
    sums = [payout, entry(5, 113105, "batch 7")]
    assert by_kind(bank, match_lines(bank, EntryTable(sums))) == {
        "PAYMENT": {G},
        "REFUND": {G},
        "FEE": {G},
        "PAYOUT": {M},
    }


def test_payments_booked_net_of_fees_leave_only_the_payout_unmatched(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    bank = settlement(tmp_path_factory)
    net = [(1970, "ORDER-1"), (1970, "ORDER-2"), (109975, "ORDER-3"), (-500, "ORDER-2"), (-310, "Fees of January 4")]
    found = match_lines(bank, EntryTable(entry(4, *one) for one in net))
    assert [(one.state, one.difference) for one in found.items()] == [(HERE, -113105)]


def test_unbooked_payout_confirmed_by_the_bank_reports_its_parts_as_missing(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    bank = [*lines((6, 113105, "TX77001XT BATCH 7 SHOP")), *settlement(tmp_path_factory)]
    found = match_lines(bank, EntryTable([]))
    assert by_kind(bank, found) == {"BANK": {G}, "PAYMENT": {HERE}, "REFUND": {HERE}, "FEE": {HERE}, "PAYOUT": {G}}
    assert sum(one.difference for one in found.items()) == 113105


def test_offsetting_lines_without_ledger_entries_are_reported_missing() -> None:
    assert states(lines((2, 100, "A"), (3, 50, "A"), (4, -50, "A")), entry(2, 100, "A")) == ([M, HERE, HERE], [M])


def suggested(found: MatchResult) -> dict[tuple[MatchState, str], tuple[int, ...]]:
    """What is open, by its state and its first line (L) or entry (E), and what it may be."""
    named = {(one.state, f"L{one.lines[0]}" if one.lines else f"E{one.entries[0]}"): one for one in found.items()}
    return {name: one.suggested for name, one in named.items()}


def test_identical_bank_lines_each_get_a_different_ledger_entry_as_top_match_suggestion() -> None:
    bank = lines(*[(2, 3333, "")] * 5)
    found = match_lines(bank, EntryTable([entry(2, 3333) for _ in bank]))
    firsts = {name: one[0] for name, one in suggested(found).items()}
    assert {firsts[MAYBE, f"L{place}"] for place in range(5)} == set(range(5))
    assert all(firsts[MAYBE, f"E{firsts[MAYBE, f'L{place}']}"] == place for place in range(5))
    assert all(len(set(one)) == len(one) == 3 for one in suggested(found).values())


def test_match_suggestions_prefer_the_nearest_date_and_offer_a_sole_entry_to_every_bank_line() -> None:
    found = suggested(match_lines(lines((2, 70, ""), (9, 70, "")), EntryTable([entry(9, 70), entry(1, 70)])))
    assert (found[MAYBE, "L0"][0], found[MAYBE, "L1"][0]) == (1, 0)
    assert suggested(match_lines(lines((2, 70, ""), (2, 70, "")), EntryTable([entry(2, 70)]))) == {
        (MAYBE, "L0"): (0,),
        (MAYBE, "L1"): (0,),
        (MAYBE, "E0"): (0, 1),
    }


def test_bank_line_whose_manual_match_is_already_used_is_offered_another_ledger_entry() -> None:
    bank, ours = lines((2, 3333, ""), (2, 3333, "")), EntryTable([entry(2, 3333), entry(2, 3333)])
    both = [(bank[1].id, ours.id(0)), (bank[0].id, ours.id(0))]
    found = match_lines(bank, ours, accepted=both)
    assert (found.lines, found.entries) == ([D, M], [M, MAYBE])
    assert suggested(found) == {(D, "L0"): (1,), (MAYBE, "E1"): (0,)}
    assert match_lines(bank, ours, accepted=[both[0], (bank[0].id, ours.id(1))]).lines == [M, M]


def test_manual_match_takes_precedence_over_date_order() -> None:
    bank, ours = lines((2, 100, "A"), (3, 100, "A")), EntryTable([entry(2, 100, "A"), entry(3, 100)])
    found = match_lines(bank, ours, accepted=[(bank[0].id, ours.id(1))])
    assert (found.lines, found.settled_lines_by_entry) == ([M, M], {0: (1,), 1: (0,)})


def test_entry_manually_matched_to_a_bank_line_that_has_a_correcting_entry_is_a_duplicate() -> None:
    bank = lines((2, 3333, ""), (2, 1, "A"))
    ours = EntryTable([entry(2, 3333), entry(28, 3333, bank[0].id)])
    found = match_lines(bank, ours, accepted=[(bank[0].id, ours.id(0))])
    assert (found.lines[0], found.entries) == (M, [D, M])


def test_duplicate_ledger_entry_is_suggested_as_a_match_for_a_bank_line_without_a_reference() -> None:
    found = match_lines(lines((2, 100, "A"), (2, 100, "")), EntryTable([entry(2, 100, "A"), entry(2, 100, "A")]))
    assert suggested(found) == {(D, "E1"): (1,), (MAYBE, "L1"): (1,)}


def test_reconciliation_suggests_the_ledger_entry_that_explains_an_amount_difference() -> None:
    bank, ours = lines((2, 100, "A")), EntryTable([entry(2, 60, "A"), entry(3, 40), entry(3, 100)])
    found = match_lines(bank, ours)
    assert suggested(found) == {(DIFFERS, "L0"): (1,), (MAYBE, "E1"): (0,)}
    assert match_lines(bank, ours, accepted=[(bank[0].id, ours.id(1))]).lines == [G]


def test_bank_payout_line_is_suggested_as_the_match_for_a_lump_sum_entry_without_a_reference(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    bank = [*lines((6, 113105, "TX77001XT BATCH 7 SHOP")), *settlement(tmp_path_factory)]
    ours = EntryTable([entry(6, 113105)])
    found = match_lines(bank, ours)
    assert suggested(found)[MAYBE, "E0"] == (0,)
    assert not list(match_lines(bank, ours, accepted=[(bank[0].id, ours.id(0))]).items())
    parts = [entry(4, 2000, "ORDER-1"), entry(4, 2000, "ORDER-2"), entry(4, 110000, "ORDER-3")]
    assert match_lines(bank, EntryTable([entry(6, 113105), *parts])).entries == [T, M, M, M], "its parts are booked"


@pytest.mark.long
def test_bank_line_is_not_reported_as_unbooked_if_unmatched_entries_could_explain_it() -> None:
    """Else a repair would book money that is there."""
    both = [(2, 3000, "INV-1006"), (2, 5000, "INV-1007")]
    many = [(1 + one % 8, 100000 + 14 * one**3, "") for one in range(40)]
    pay = [(9, 250000 + 2 * one**2, "") for one in range(90)]
    cases: dict[str, tuple[list[tuple[int, int, str]], str, list[tuple[int, int, str]], list[MatchState]]] = {
        "several invoices in one word": ([(2, 8000, "")], "INV-1006/INV-1007", both, [G]),
        "the bank writes in capitals": ([(2, 3000, "")], "INV-1006 THANKS", [(2, 3000, "Inv-1006")], [M]),
        "named, but not all of them": ([(2, 8000, "")], "invoices INV 1006/7", both, [MAYBE]),
        "named, with another amount": ([(2, 7900, "")], "inv.no. 01006", [(2, 3000, "INV.NO.1006")], [MAYBE]),
        "one order in two parts": ([(2, 8000, "O-2027-5")], "", [(2, 1, "O-2027-5/1"), (2, 2, "O-2027-5/2")], [MAYBE]),
        "parts without a reference": ([(2, 8000, "ORDER-5")], "", [(1, 3000, "cash"), (4, 5000, "rest")], [MAYBE]),
        "less a refund": ([(2, 8000, "")], "", [(1, 9000, "sale"), (1, -1000, "back")], [MAYBE]),
        "twelve at once": ([(2, 7800, "")], "", [(1, 100 * one, "") for one in range(1, 13)], [MAYBE]),
        "all of a day of many": ([(2, 60000, "")], "", [(1, 1000, "")] * 60 + [(2, 7, "")] * 60, [MAYBE]),
        "two of many": ([(2, 1003, "")], "", [(1, 10 * one, "") for one in range(1, 150)] + [(3, 3, "")], [MAYBE]),
        "an invoice in two payments": ([(2, 3000, ""), (3, 5000, "")], "", [(2, 8000, "INV-1")], [MAYBE, MAYBE]),
        "one of them with its name": ([(2, 3000, "INV-1"), (3, 5000, "X")], "", [(2, 8000, "INV-1")], [DIFFERS, MAYBE]),
        "other amounts": ([(2, 8000, "INV-1009")], "", both[:1], [HERE]),
        "paid late": ([(1, 1, ""), (28, 8000, "")], "", [(2, 3000, "cash"), (2, 5000, "rest")], [HERE, MAYBE]),
        "before the first statement": ([(20, 8000, "")], "", [(2, 3000, "cash"), (3, 5000, "rest")], [MAYBE]),
        "a fee that no opening balance has": ([(3, 1, ""), (30, -450, "")], "", [(1, -450, "")], [HERE, MAYBE]),
        "booked late": ([(2, 8000, "")], "", [(28, 8000, "cash")], [MAYBE]),
        "by their numbers, less a discount": ([(2, 7840, "")], "Rechnungen 1006, 1007", both, [MAYBE]),
        "a year names nothing": ([(2, 7840, "")], "fees 2027", [(2, 3000, "RENT/2027")], [HERE]),
        "less what banks kept": ([(2, 98500, "")], "", [(2, 100000, "INV-1")], [MAYBE]),
        "a day's, less 1 %": ([(2, 7920, "")], "", [(2, 3000, ""), (2, 5000, "")], [MAYBE]),
        "with their charges": ([(2, -101500, "")], "", [(2, -100000, "INV-1")], [MAYBE]),
        "of two days, with a charge": (
            [(3, -30150, "")],
            "",
            [(1, -10000, ""), (2, -20000, ""), (2, -900, "")],
            [MAYBE],
        ),
        "all of a week, with a charge": ([(9, -70150, "")], "", [(day, -10000, "") for day in range(1, 8)], [MAYBE]),
        "more than was asked": ([(2, 101500, "")], "", [(2, 100000, "INV-1")], [HERE]),
        "seven of twenty": ([(9, sum(one[1] for one in many[:20:3]), "")], "", many[:20], [MAYBE]),
        "none of twenty": ([(9, sum(one[1] for one in many[:20:3]) + 1, "")], "", many[:20], [HERE]),
        "a payroll but two, among others": ([(9, sum(one[1] for one in pay[2:]), "")], "", [*many, *pay], [MAYBE]),
        "two for two": ([(2, 2000, ""), (3, 6000, "")], "", both, [MAYBE, MAYBE]),
        "a month's fees": ([(day, -35, "") for day in range(1, 29)], "", [(28, -980, "FEES")], [MAYBE] * 28),
        "a day's, less fees": ([(2, 1000, ""), (2, -35, "")] * 20, "", [(3, 19300, "DAY")], [MAYBE] * 40),
        "long ago": ([(28, 8000, "")], "", [(2, 3000, "cash"), (2, 5000, "rest")], [MAYBE]),
    }
    for name, (told, text, ours, expected) in cases.items():
        bank, entries = lines(*told, text=text), EntryTable([entry(*one) for one in ours])
        found = match_lines(bank, entries)
        assert found.lines == expected, name
        for item in found.items():
            explained = suggest_match_over_repair(found, bank, entries, item)
            assert (explained is None) == (item.state not in (MAYBE, DIFFERS)), name
        for line in (one for one in found.linked_items if one.state is MAYBE):
            accepted = [(bank[line.lines[0]].id, entries.id(one)) for one in line.combination or line.suggested[:1]]
            after = match_lines(bank, entries, accepted=accepted)
            assert after.lines[line.lines[0]] in (M, G, DIFFERS), name


def test_offsetting_bank_lines_are_not_suggested_for_an_entry_that_another_line_explains() -> None:
    assert states(lines((2, -97, ""), (2, 700, ""), (2, -700, "")), entry(2, -97))[0] == [MAYBE, HERE, HERE]


def test_bank_lines_that_coincidentally_sum_to_a_ledger_entry_are_not_suggested_as_its_match() -> None:
    batch = [entry(2, -50_00), entry(2, -71_00)]
    found = match_lines(lines((2, -20_00, ""), (2, -30_00, ""), (2, -121_00, "")), EntryTable(batch))
    assert [(one.state, one.combination) for one in found.linked_items] == [(MAYBE, ()), (MAYBE, ()), (MAYBE, (1, 0))]
    others = [(1 + one % 3, 900_001 + 7 * one**3, "") for one in range(20)]
    found = match_lines(lines((2, -34_566, ""), (2, 123_586, ""), (2, -94_020, ""), *others), EntryTable(batch[:1]))
    assert [(one.state, one.combination) for one in found.linked_items[:3]] == [(MAYBE, ())] * 3


def test_ledger_entry_covered_by_the_opening_balance_is_not_suggested_for_a_bank_line() -> None:
    told = ParsedStatement("S", "", -450, -900, [ParsedLine(date(2027, 1, 30), -450, (), "fee")], date(2027, 1, 28))
    assert states(find_new_lines(BANK, [told], [], EURO), entry(1, -450))[0] == [MatchState.EARLIER, HERE]


@pytest.mark.parametrize("seed", seeds(3, 40))
def test_bank_line_equal_to_a_sum_of_unmatched_entries_is_never_reported_as_unbooked(seed: int) -> None:
    chance = random.Random(seed)
    signs = chance.choice([(1,), (1, 1, -1)])
    told = [(chance.randint(1, 31), chance.choice(signs) * chance.randint(1, 10**9), "") for _ in range(20 + seed % 40)]
    total = sum(amount for _, amount, _ in chance.sample(told, chance.randint(4, 12)))
    assert states(lines((31, total, "")), *(entry(*one) for one in told))[0] == [MAYBE]
    assert HERE not in _of_parts(told, chance)


def _of_parts(told: list[tuple[int, int, str]], chance: random.Random) -> list[MatchState]:
    """Return the states of some lines that one entry is the sum of."""
    chosen = chance.sample(range(len(told)), chance.randint(4, 12))
    found = states(lines(*told), entry(31, sum(told[place][1] for place in chosen)))[0]
    return [found[place] for place in chosen]


def test_bank_line_is_reported_as_unbooked_only_if_no_sum_of_unmatched_entries_can_equal_it() -> None:
    chance = random.Random(1)
    ours = EntryTable(entry(2, 5 * chance.randint(2000, 100_000)) for _ in range(60))
    for amount, among in ((-450, 0), (995, 0), (900_001, 0), (10**9, 0), (900_000, 60)):
        (item,) = match_lines(lines((2, amount, "")), ours).linked_items
        assert (item.state, item.candidate_count, item.combination) == (MAYBE if among else HERE, among, ()), amount


def booked(transfer: Transfer, day: int) -> Entry:
    amount = int(transfer.amount) if transfer.debit == OURS else -int(transfer.amount)
    assert isinstance(transfer.reference, bytes)
    return entry(day, amount, transfer.reference, id=bytes(transfer.id))  # type: ignore[arg-type]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("seed", seeds(5, 60))
def test_ledger_and_bank_totals_agree_after_all_repairs(seed: int) -> None:
    chance = random.Random(seed)
    refs = [f"R-{number:04}" for number in range(12)]

    def some(number: int) -> list[tuple[int, int, str]]:
        amounts = (100, 100, 250, -70)
        return [(chance.randint(1, 20), chance.choice(amounts), chance.choice([*refs, ""])) for _ in range(number)]

    bank = lines(*some(20), (28, 1, "last"))
    ours = [entry(*one) for one in some(20)]
    for _ in range(100):
        entries = EntryTable(ours)
        found = match_lines(bank, entries)
        item = next(found.items(), None)
        if item is None:
            break
        id = bank[item.lines[0]].id if item.lines else entries.id(item.entries[0])
        assert find_open_item(found, bank, entries, id) == item
        repair = build_repair(item, bank, entries, (OURS, BANK), 1, Side.DEBIT)
        assert repair == build_repair(item, bank, entries, (OURS, BANK), 1, Side.DEBIT)
        ours.append(booked(repair, 28))
    assert item is None
    earlier = sum(
        amount for amount, state in zip(entries.amounts, found.entries, strict=True) if state is MatchState.EARLIER
    )
    assert sum(entries.amounts) - earlier == sum(one.amount for one in bank)


def test_refund_in_transit_leaves_a_receipt_of_two_legs_settled() -> None:
    legs = [entry(2, 97, "A"), entry(2, 3, "A")]
    refund = [entry(3, -leg.amount, followed=leg.transfer_id) for leg in legs]
    assert states(lines((2, 100, "A")), *legs, *refund) == ([G], [G, G, T, T])
    assert states(lines((2, 100, "A"), (3, -100, "A")), *legs, *refund) == ([G, G], [G] * 4)
    found = match_lines(lines((2, 99, "A")), EntryTable([*legs, *refund]))
    assert [(item.state, item.difference) for item in found.items()] == [(DIFFERS, -1)]
