"""Tests that the balances in bank files are compared with each other to detect missing statement lines."""

import json
import random
import re
from contextlib import nullcontext
from datetime import date
from pathlib import Path

import pytest
from click.testing import CliRunner

from apps.matching.commands import match as command
from apps.matching.commands.change_reporter import ChangeReporter
from apps.matching.reader import ReadOptions
from apps.matching.session.folder_watch import watch_folder
from apps.matching.session.session import MatchingSession, MatchOptions
from apps.matching.settlement import read_mapping
from operations.common.connection import Server
from operations.common.values import id_text
from tests.support.apps.matching_session import OTHER, OURS, again_of, client, pay, saved, session, statement
from tests.support.apps.statement_client import ListedClient

__all__ = ["client", "session"]
Rows = tuple[int, int, int]
"""A day of January, what moved, and the balance after it."""


def paypal(*rows: Rows, kind: str = "Payment") -> str:
    told = (f"2027-01-{day:02},{kind},Completed,EUR,{net},{net},T{day}X{held},{held}\n" for day, net, held in rows)
    return "Date,Type,Status,Currency,Gross,Net,Transaction ID,Balance\n" + "".join(told)


def table(*rows: Rows) -> str:
    told = (f"2027-01-{day:02},t{held},{net}.00,{held}\n" for day, net, held in rows)
    return "Date,Text,Amount,Balance\n" + "".join(told)


def bai2(*rows: Rows) -> str:
    told = "01,BANK,US,270102,0800,1,,,2/\n"
    for day, net, held in rows:
        total = (net + held) * 100
        told += f"02,US,BANK,1,2701{day:02},,EUR,2/\n03,4711,EUR,015,{held}00,,/\n16,195,{net}00,Z,B{day},,W/\n"
        told += f"49,{total},3/\n98,{total},1,5/\n"
    return f"{told}99,{sum(net + held for _, net, held in rows)}00,{len(rows)},{5 * len(rows) + 2}/\n"


def take(session: MatchingSession, folder: Path, text: str, *, forget: bool = False) -> list[tuple[int, int, int]]:
    """Take a file in a command of its own, and return what the next one misses."""
    mapping = saved(folder, "bank.toml", '[columns]\ndate="Date"\nnet="Amount"\ntext=["Text"]\n')
    taking, path = again_of(session), saved(folder, "file", text)
    taking._read_options = ReadOptions(mapping=read_mapping(mapping) if text.startswith("Date,Text") else None)
    assert not (taking.withdraw_files([path]) if forget else taking.import_files([path]))  # type: ignore[func-returns-value]
    assert taking.find_balance_gaps() == again_of(session).find_balance_gaps()
    return [(one.first.day, one.last.day, one.amount // 100) for one in taking.find_balance_gaps()]


@pytest.mark.parametrize("written", [paypal, table, bai2])
def test_balance_gap_between_files_is_reported_until_its_lines_are_imported(
    session: MatchingSession, tmp_path: Path, written
) -> None:
    assert take(session, tmp_path, written((2, 97, 1097))) == []
    for _ in range(2):
        assert take(session, tmp_path, written((20, 10, 1607))) == [(2, 20, 500)]
    assert take(session, tmp_path, written((5, 200, 1297))) == [(5, 20, 300)]
    assert take(session, tmp_path, written((9, 300, 1597))) == []
    assert take(session, tmp_path, written((9, 300, 1597)), forget=True) == [(5, 20, 300)]
    assert take(session, tmp_path, written((5, 200, 1297)), forget=True) == [(2, 20, 500)]
    assert take(session, tmp_path, written((20, 10, 1607)), forget=True) == []


@pytest.mark.parametrize("written", [paypal, table, bai2])
def test_balance_gap_within_a_file_is_reported(session: MatchingSession, tmp_path: Path, written) -> None:
    assert take(session, tmp_path, written((14, 100, 100), (16, 10, 610))) == [(14, 16, 500)]


def test_balance_gap_within_a_day_is_reported(session: MatchingSession, tmp_path: Path) -> None:
    assert take(session, tmp_path, paypal((2, 1, 1), (2, 2, 3))) == []
    assert take(session, tmp_path, paypal((2, 8, 15))) == [(2, 2, 4)]
    assert take(session, tmp_path, paypal((2, 4, 7))) == []


@pytest.mark.parametrize("written", [table, bai2])
def test_running_balance_is_checked_against_a_statement_closing_balance(
    session: MatchingSession, tmp_path: Path, written
) -> None:
    assert take(session, tmp_path, statement(1, 2, 100, 5)) == []
    assert take(session, tmp_path, written((9, 10, 122))) == [(2, 9, 7)]


def test_provider_and_bank_balances_are_checked_separately(session: MatchingSession, tmp_path: Path) -> None:
    for told in (bai2((2, 5, 105)), paypal((3, 7, 7)), bai2((4, 6, 111)), paypal((5, 1, 8))):
        assert take(session, tmp_path, told) == []


def test_paypal_payment_hold_is_not_reported_as_a_balance_gap(session: MatchingSession, tmp_path: Path) -> None:
    hold = paypal((3, -50, 47), kind="Payment Hold").partition("\n")[2]
    assert take(session, tmp_path, paypal((2, 97, 97)) + hold) == []
    assert take(session, tmp_path, paypal((4, 10, 57))) == []
    assert len(session.statement_ledger.load_lines()) == 2


@pytest.mark.parametrize(
    "rows",
    [
        [(2, -5, 5), (3, -6, 11)],  # what a card owes
        [(2, 5, 105), (3, 1, 108), (3, 2, 108), (4, 1, 109), (5, 1, 110)],  # of each day's end
        [(2, 5, 105), (4, 1, 106), (3, 2, 108)],  # by other dates than the booking's
        [(2, 5, 70), (3, 1, 20), (4, 2, 90), (5, 3, 10)],  # of something else
    ],
)
def test_bank_csv_balance_column_that_is_not_a_running_balance_reports_no_gap(
    session: MatchingSession, tmp_path: Path, rows: list[Rows]
) -> None:
    assert take(session, tmp_path, table(*rows)) == []


@pytest.mark.quick_cases(1, long=3)
@pytest.mark.parametrize("seed", range(12))
def test_overlapping_files_imported_in_any_order_leave_no_balance_gap(
    session: MatchingSession, tmp_path: Path, seed: int
) -> None:
    chance, rows, held = random.Random(seed), list[Rows](), 1000
    for day in sorted(chance.choices(range(2, 6), k=12)):
        held += (net := chance.randint(-400, 900) or 1)
        rows.append((day, net, held))
    cuts = [0, *sorted(chance.sample(range(1, 12), 4)), 12]
    files = [rows[max(cuts[at] - chance.randrange(3), 0) : cuts[at + 1]][:: chance.choice((1, -1))] for at in range(5)]
    chance.shuffle(files)
    assert [take(session, tmp_path, paypal(*one)) for one in files][-1] == []


@pytest.fixture
def run(session: MatchingSession, client: ListedClient, monkeypatch: pytest.MonkeyPatch):
    def opened(
        _server: Server, _client: object, chosen: MatchOptions, told: ReadOptions | None = None
    ) -> MatchingSession:
        return MatchingSession(session._server, session._client, chosen, told)

    monkeypatch.setattr(command, "MatchingSession", opened)
    monkeypatch.setattr(command, "translate_errors", nullcontext)
    monkeypatch.setattr(Server, "build_client", lambda server, **_: nullcontext(server))

    def ran(*words: str):
        result = CliRunner().invoke(command.match, [*words, "--server", "127.0.0.1:22000"], catch_exceptions=False)
        assert result.exit_code == 0, result.output
        return result

    return ran


def test_each_reconciliation_command_reports_balance_gaps_between_bank_files(
    session: MatchingSession, tmp_path: Path, run, capsys: pytest.CaptureFixture[str]
) -> None:
    take(session, tmp_path, bai2((2, 97, 97), (20, 10, 607)))
    told = {"from": str(date(2027, 1, 2)), "to": "2027-01-20", "amount": 500_00}
    words = "missing: lines from 2027-01-02 to 2027-01-20 that add up to 500.00"
    assert words in run("--account", id_text(OURS)).stdout
    assert json.loads(run("--account", id_text(OURS), "--json").stdout)["missing_lines"] == [told]

    def pause(_: float) -> None:
        raise InterruptedError

    (folder := tmp_path / "arriving").mkdir()
    with pytest.raises(InterruptedError):
        watch_folder(session, folder, ChangeReporter(10_000, as_json=False), pause)
    assert words in capsys.readouterr().out


def test_suggested_repair_command_includes_the_grace_days_option(
    session: MatchingSession, client: ListedClient, tmp_path: Path, run
) -> None:
    entry = pay(client, 7_00, "INVOICE-17")
    take(session, tmp_path, statement(1, 2, 0, 900) + statement(2, 4, 900, 800))
    assert "--grace-days" not in run("--account", id_text(OURS)).stderr
    shown = run("--account", id_text(OURS), "--grace-days", "0").stderr
    (printed,) = re.findall("`posting-engine match (repair [^`]*)`", shown)
    words = printed.replace("ITEM", id_text(entry)).replace("ACCOUNT", id_text(OTHER)).split()
    assert "the account is credited with 7.00" in run(*words).stdout
