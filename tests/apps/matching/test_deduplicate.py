"""Tests that overlapping bank files import each line once, while lines that are really identical are all kept."""

from collections.abc import Sequence
from datetime import date

import pytest

from apps.matching.deduplicate import find_new_lines
from apps.matching.lines import LineKind, ParsedLine, ParsedStatement, StoredLine
from apps.matching.ordering import collect_statement_numbers
from operations.files.errors import MatchingError
from tests.support.apps.statement_files import EURO

ACCOUNT = bytes(range(16))
DAY = date(2027, 1, 2)


def line(day: int, amount: int, reference: str = "") -> ParsedLine:
    return ParsedLine(date(2027, 1, day), amount, (reference,) if reference else (), "interest")


def statement(opening: int, *lines: ParsedLine) -> ParsedStatement:
    return ParsedStatement("S", "1", opening, opening + sum(one.amount for one in lines), list(lines), date(2027, 1, 1))


def taken(known: Sequence[StoredLine], *statements: ParsedStatement) -> list[StoredLine]:
    return find_new_lines(ACCOUNT, statements, known, EURO)


def counted(first: int, opening: int, *told: Sequence[int]) -> list[ParsedStatement]:
    """Statements of one day that the bank counts; their lines differ by nothing but amounts."""
    found = []
    for number, some in enumerate(told, first):
        found.append(statement(opening, *(line(2, one) for one in some))._replace(last_day=DAY, sequence=number))
        opening += sum(some)
    return found


def amounts(lines: Sequence[StoredLine]) -> list[int]:
    return [one.amount for one in lines]


def test_first_statement_imports_its_opening_balance_as_a_line() -> None:
    first = taken([], statement(1000, line(2, 5), line(2, 5), line(2, 5)))
    assert amounts(first) == [1000, 5, 5, 5]
    assert len({one.id for one in first}) == 4
    assert taken(first, statement(1000, line(2, 5), line(2, 5), line(2, 5))) == []


def test_overlapping_files_import_only_new_lines() -> None:
    known = taken([], statement(0, line(2, 5), line(3, 7)))
    assert amounts(taken(known, statement(5, line(3, 7), line(3, 7), line(4, 5)))) == [7, 5]
    assert amounts(taken(known, statement(5, line(3, 7), line(4, 5)))) == [5]
    assert taken(known, statement(5, line(3, 7))) == []


def test_identical_line_in_a_second_statement_of_the_same_day_is_imported_as_new() -> None:
    known = taken([], statement(1000, line(2, 1)))
    second = taken(known, statement(1001, line(2, 1)))
    assert amounts(second) == [1]
    assert second[0].id != known[-1].id
    assert taken([*known, *second], statement(1001, line(2, 1))) == []
    assert taken([*known, *second], statement(1000, line(2, 1), line(2, 1))) == []  # both, in one of the whole day


@pytest.mark.parametrize("arrived", range(4))
@pytest.mark.parametrize(
    ("first", "second", "new"),
    [
        (counted(1, 1000, [5, -5]), counted(2, 1000, [5, -5]), [5, -5]),
        (counted(1, 1000, [-1], [1]), counted(2, 999, [1], [-1]), [-1]),
        (counted(1, 1000, [-1, 1], []), counted(2, 1000, [], [-1, 1, -1]), [-1, 1, -1]),
    ],
    ids=["the same again", "files that overlap", "cut off where balances fit"],
)
def test_identical_lines_in_differently_numbered_statements_are_all_imported(
    first: list[ParsedStatement], second: list[ParsedStatement], new: list[int], arrived: int
) -> None:
    known = taken([], *first)
    found = find_new_lines(ACCOUNT, second, known, EURO, {}, collect_statement_numbers(first))
    assert amounts(found) == new
    rest = find_new_lines(ACCOUNT, second, [*known, *found[:arrived]], EURO, {}, collect_statement_numbers(first))
    assert rest == found[arrived:], "who was cut off takes the rest"
    for again in (first, second):
        assert (
            find_new_lines(ACCOUNT, again, [*known, *found], EURO, {}, collect_statement_numbers([*first, *second]))
            == []
        )


@pytest.mark.parametrize("arrived", range(4))
@pytest.mark.parametrize("opening", [1000, -30, 0])
def test_repeated_same_day_lines_that_net_to_zero_are_imported(opening: int, arrived: int) -> None:
    known = taken([], statement(opening, line(2, -5), line(2, 5), line(2, 30)))
    again = statement(opening + 30, line(2, -5), line(2, 5), line(2, 0), line(2, -5), line(2, 5))
    found = taken(known, again)
    assert amounts(found) == [-5, 5, -5, 5]
    assert taken([*known, *found[:arrived]], again) == found[arrived:], "who was cut off takes the rest"
    assert taken([*known, *found], again) == []
    assert taken([*known, *found], statement(opening, line(2, -5), line(2, 5), line(2, 30))) == []


def test_statement_is_still_deduplicated_after_one_with_backdated_lines() -> None:
    first = statement(0, line(5, 7), line(5, -2))
    known = taken([], first)
    known += taken(known, statement(5, line(5, 1), line(3, 1), line(5, -7)))
    assert taken(known, first) == []


def test_identical_lines_in_two_statements_of_one_file_are_both_imported() -> None:
    found = taken([], statement(1000, line(2, 1)), statement(1001, line(2, 1)))
    assert amounts(found) == [1000, 1, 1]
    assert len({one.id for one in found}) == 3


@pytest.mark.parametrize("arrived", range(1, 6))
def test_reimporting_a_file_completes_an_interrupted_import(arrived: int) -> None:
    known = taken([], statement(1000, line(2, 1), line(2, 2)))
    next_one = statement(1003, line(2, 1), line(2, 1), line(2, 3), line(3, 1), line(3, 1))
    whole = taken(known, next_one)
    assert taken([*known, *whole[:arrived]], next_one) == whole[arrived:]


@pytest.mark.parametrize("opening", [1004, 900])
def test_bank_statement_is_rejected_if_its_opening_balance_differs_from_the_last_closing_balance(opening: int) -> None:
    known = taken([], statement(1000, line(2, 1), line(3, 2)))
    with pytest.raises(MatchingError, match=r"the last imported statement closed with 10\.03: a statement is missing"):
        taken(known, statement(opening, line(5, 7)))


def test_statement_that_nets_to_zero_can_be_imported_out_of_order() -> None:
    known = taken([], statement(1000, line(2, 5)))
    known += taken(known, statement(1005, line(6, 7)))
    late = statement(1005, line(4, 50), line(4, 0), line(5, -50))
    found = taken(known, late)
    assert amounts(found) == [50, -50]
    assert taken([*known, *found], late) == []
    assert amounts(taken([*known, *found], statement(1012, line(7, 1)))) == [1]
    older, unheld = statement(1005, line(1, 50), line(1, -50)), statement(1004, line(4, 50), line(5, -50))
    for wrong in (older, unheld, statement(1004)):
        with pytest.raises(MatchingError, match="a statement is missing in between"):
            taken(known, wrong)


def test_settlement_batch_altered_by_a_spreadsheet_is_not_imported_twice() -> None:
    def batch(*references: str, number: str = "7", paid: int = -10) -> ParsedStatement:
        lines = [line(2, 5, reference)._replace(kind=LineKind.PAYMENT, batch=number) for reference in references]
        payout = line(3, paid, "TX7")._replace(kind=LineKind.PAYOUT, batch=number)
        return ParsedStatement("batch", "", None, None, [*lines, payout])

    known = taken([], batch("8815658961765251", "A"))
    assert taken(known[:1], batch("8815658961765251", "A")) == known[1:], "that was cut off"
    with pytest.raises(MatchingError, match="batch 7 was imported before, and its lines had other references"):
        taken(known, batch("8815658961765250", "A"))
    counted = taken([], batch("A", "B", number="1380"))
    for number in ("1,380", "1.380", "1380,00", "01380"):
        with pytest.raises(MatchingError, match="batch 1380 was imported before"):
            taken(counted, batch("A", "B", number=number))
    for other in (batch("B", "C", number="8"), batch("B", "C", "D", paid=-15)):  # of another shop that counts from 1
        assert len(taken(known, other)) == len(other.lines)


def test_files_without_balances_are_deduplicated_by_line_content() -> None:
    settled = ParsedStatement("batch", "", None, None, [line(2, 5, "A"), line(2, 5, "B"), line(2, 5, "B")])
    known = taken([], settled)
    assert amounts(known) == [5, 5, 5]
    assert taken(known, settled) == []
    assert amounts(taken(known, settled._replace(lines=[line(2, 5, "B"), line(2, 5, "C")]))) == [5]
