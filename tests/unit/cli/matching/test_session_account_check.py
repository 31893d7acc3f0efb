"""Tests that a statement for a different bank account is rejected even if its balance fits."""

from pathlib import Path

import pytest

from apps.matching.ordering import is_same
from apps.matching.reader import Told
from cli.matching.session import Session
from tests.support.matching_session import client, next_day, saved, session
from tests.support.statement_files import CAMT

__all__ = ("client", "session")
OURS = "NL00BANK0123456789"


@pytest.mark.parametrize(
    "other",
    [
        OURS,
        "NL00 BANK 0123 4567 89",
        f"{OURS} EUR",
        f"{OURS.lower()}/EUR",
        "0123456789",
        "BANK/123456789",
        "00123456789",
    ],
)
def test_banks_spell_a_number_in_many_ways(other: str) -> None:
    assert is_same(OURS, other)
    assert is_same(other, OURS)


GERMAN = "DE89370400440532013000"


@pytest.mark.parametrize(
    "other",
    [
        "37040044/0532013000EUR",
        "37040044/532013000/EUR",
        "COBADEFFXXX/0532013000",
        f"COBADEFF370/{GERMAN}",
        f"{GERMAN} COBADEFFXXX",
    ],
)
def test_who_changes_from_mt940_to_camt_goes_on(other: str) -> None:
    assert is_same(GERMAN, other)
    assert is_same(other, GERMAN)
    assert not is_same(GERMAN, other.replace("532013000", "532013001"))
    assert not is_same(GERMAN, "COBADEFFXXX")


@pytest.mark.parametrize("other", ["NL00BANK0123456780", "4711", "BANK/987654321", "NL01 BANK 0123 4567 89"])
def test_another_number_is_another_account(other: str) -> None:
    assert not is_same(OURS, other)
    assert not is_same(other, OURS)


def test_a_statement_of_another_account_is_refused_although_its_balance_fits(session: Session, tmp_path: Path) -> None:
    fits = next_day("1.00", "F-9", "108.00", "109.00")
    first = saved(tmp_path, "1.xml", CAMT)
    other = saved(tmp_path, "2.xml", fits.replace(OURS, "NL77BANK0000000077"))
    assert session.take_all([first]) == {}
    booked = len(session.lines)
    (why,) = session.take_all([other]).values()
    assert f"for bank account NL77BANK0000000077, but all earlier files were for {OURS}" in str(why)
    assert session.books.lines() == session.lines
    assert len(session.lines) == booked
    session.forget([first])
    assert session.books.banks_accounts() == session.banks_accounts == set(), "the first one was the wrong one"
    assert session.take_all([other]) == {}


def test_an_account_may_get_another_number(session: Session, tmp_path: Path) -> None:
    assert session.take_all([saved(tmp_path, "1.xml", CAMT)]) == {}
    moved = next_day("1.00", "F-9", "108.00", "109.00").replace(OURS, "NL77BANK0000000077")
    session._told = Told(number="NL77BANK0000000077")
    assert session.take_all([saved(tmp_path, "2.xml", moved)]) == {}
    assert session.books.banks_accounts() == {OURS, "NL77BANK0000000077"}
