"""Runs a matching session against a fake engine."""

from datetime import date
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from apps.matching.session import session as match_session
from apps.matching.session.session import MatchingSession, MatchOptions
from operations.common.connection import Server
from postingengine import Client, Side, Transfer, id_of_name
from tests.support.apps.statement_client import DAY_NS, ListedClient
from tests.support.apps.statement_files import camt, entry, payment

OURS, OTHER = id_of_name("ours").bytes, id_of_name("other").bytes
DAY = (date(2027, 1, 2) - date(1970, 1, 1)).days * DAY_NS


@pytest.fixture
def client() -> ListedClient:
    return ListedClient()


@pytest.fixture
def session(client: ListedClient, monkeypatch: pytest.MonkeyPatch) -> MatchingSession:
    monkeypatch.setattr(match_session, "fetch_account_ledger", lambda *_: 1)
    ledgers = {2: SimpleNamespace(number=2, code="EUR-STATEMENTS")}
    server = SimpleNamespace(code=lambda _: "EUR", scale=lambda _: 2, ledgers=ledgers, is_tenant=False)
    server.posting, server.call = SimpleNamespace(ListEntries=client.list_entries), lambda method, asked: method(asked)
    return MatchingSession(cast(Server, server), cast(Client, client), MatchOptions(OURS, Side.DEBIT, 3))


def pay(client: ListedClient, amount: int, reference: str) -> bytes:
    transfer = Transfer(OURS, OTHER, amount, 1, reference=reference, effective_at=DAY)
    return bytes(client.post_transfer(transfer).id)


def saved(folder: Path, name: str, content: str) -> Path:
    path = folder / name
    path.write_text(content)
    return path


def next_day(amount: str, reference: str, opening: str, closing: str) -> str:
    told = camt(entry(amount, payment(reference)), opening=opening, closing=closing)
    return told.replace("2027-01-02", "2027-01-03")


def statement(number: int, day: int, opening: int, *amounts: int, text: str = "") -> str:
    """Return an MT940 statement with amounts in whole euros and no references."""
    told = "".join(f":61:2701{day:02}{'CD'[one < 0]}{abs(one)},NTRFNONREF\n:86:{text}\n" for one in amounts)
    told += f":62F:C2701{day:02}EUR{opening + sum(amounts)},\n"
    return f":20:S\n:25:NL1\n:28C:{number}\n:60F:C2701{day:02}EUR{opening},\n{told}"


def again_of(session: MatchingSession) -> MatchingSession:
    """Return a fresh session for the same account, as a later command would create."""
    return MatchingSession(session._server, session._client, session._options)
