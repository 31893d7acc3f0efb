"""Sends every kind of request of the size benchmark to a real cluster."""

import pytest

from bench.accounts import LEDGER
from bench.sizes.kinds import KINDS, Fixture
from postingengine import Client


@pytest.mark.long
def test_size_benchmark_gets_the_expected_response_for_every_request_type(posting_engine):
    with Client(posting_engine.address, timeout_s=60) as client:
        fixture = Fixture(client, 11, 60, split=lambda _: None)
        for kind in KINDS.values():
            kind.prepare(fixture, 11)()  # Raises RuntimeError for any other response.
        accounts = [account.id for account in client.find_accounts(ledger=LEDGER)]
        assert sum(balance.posted for balance in client.balances(accounts)) == 0
