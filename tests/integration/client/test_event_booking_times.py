"""Tests the events of legs that one group books and another group publishes."""

from contextlib import closing
from uuid import UUID

import pytest

from postingengine import AMOUNT_ALL, Account, AccountFlag, Client, EventKind, Kind, Transfer
from postingengine.testing import Engine


def create_account_in(client: Client, group: int, flags: AccountFlag) -> UUID:
    results = (client.create_account(Account(UUID(int=1000 * group + n), 1, flags=flags)) for n in range(1, 1000))
    return next(result.uuid for result in results if result.group == group)


@pytest.mark.long
def test_event_published_by_another_group_matches_its_transfer_result_and_its_cursor_resumes() -> None:
    with Engine(groups=3) as engine, engine.client() as client:
        buyer = create_account_in(client, 0, AccountFlag.NONE)
        escrow, seller = (
            create_account_in(client, group, AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS) for group in (1, 2)
        )
        reservation = client.reserve(buyer, escrow, 100, ledger=1)
        commit = Transfer(buyer, escrow, AMOUNT_ALL, 1, Kind.COMMIT, followed=reservation.id)
        capture, payout = client.post_chain([commit, Transfer(escrow, seller, 90, 1)], balances=True)

        with closing(client.events(capture.timestamp, kinds=[EventKind.COMMIT], balances=True)) as events:
            event = next(events)

        assert (event.debit_balance, event.credit_balance) == (-100, 100)
        assert event.timestamp == capture.timestamp < payout.timestamp
        assert event.effective_at == next(iter(client.statement(escrow))).effective_at
        assert event.journal_time > event.timestamp

        next_reservation = client.reserve(buyer, escrow, 1, ledger=1)
        with closing(client.events(event.cursor, kinds=[EventKind.RESERVE, EventKind.COMMIT])) as events:
            assert next(events).id == next_reservation.id
