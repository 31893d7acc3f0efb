"""The requests that a cluster of commit 59b1e38d received, with their original ids, so that a test can retry them.

The cluster received `send_before_split`, split the account `POOL`, and received `send_after_split`. It then moved its
history to the folder `cold`, turned on `unique_ids`, and received `send_with_claims`, which stayed hot. The archive
refers to the cold objects. The logs are complete, so they can be replayed from their first record.

These requests produce every version of the log record from 7 to 17 except 10, which is written only during an upgrade.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any

from postingengine import AMOUNT_ALL, Account, AccountFlag, AccountUpdate, Client, Flag, Kind, Limits, Result, Transfer
from tests.release.requests import named

LEDGER = 1
BANK, POOL, CARD = (named(f"4/{name}", 0) for name in ("bank", "pool", "card"))
WALLETS = [named("4/wallet", number) for number in range(6)]
BULK_TRANSFERS = 120
"""The size of a batch whose settlement is stored as a compact block."""


def build_transfer(
    purpose: str, number: int, debit: bytes, credit: bytes, amount: int, kind: Kind = Kind.POST, **fields: Any
) -> Transfer:
    """Return a transfer whose id is derived from `purpose` and `number`."""
    return Transfer(debit, credit, amount, LEDGER, kind, named(f"4/{purpose}", number), **fields)


def send_before_split(client: Client) -> Iterator[Result]:
    """Send metadata, runs, tentative transfers, adjustments, variable legs and a resolved plan."""
    yield from _create_accounts(client)
    for number, wallet in enumerate(WALLETS):
        texts = {"reference": f"order {number}", "description": "Top-up", "metadata": {"channel": "app"}}
        yield client.post_transfer(build_transfer("deposit", number, BANK, wallet, 1000, **texts))
        yield client.post_transfer(build_transfer("exempt", number, CARD, wallet, 50, flags=Flag.LIMIT_EXEMPT))
    yield from _post_bulk(client, "bulk")
    relay = enumerate(zip([BANK, *WALLETS, BANK, *WALLETS], [*WALLETS, BANK] * 2, strict=True))
    yield from client.post_batch([build_transfer("relay", number, *sides, 5000) for number, sides in relay]).results()
    for number, wallet in enumerate(WALLETS):
        hold = build_transfer("hold", number, wallet, BANK, 40, Kind.RESERVE, expires_after_s=10**9)
        yield client.post_transfer(hold)
        yield client.adjust(hold.id, wallet, BANK, 70, ledger=LEDGER, id=named("4/adjustment", number))
        sweep = replace(hold, id=named("4/sweep", number), flags=Flag.BALANCING_DEBIT)
        yield client.post_transfer(sweep)
    yield from client.post_from(WALLETS, BANK, 2500, ledger=LEDGER, id=named("4/sources", 0))
    yield from client.post_chain(
        [
            build_transfer("refund", number, CARD, wallet, AMOUNT_ALL, Kind.REVERSE, followed=named("4/exempt", number))
            for number, wallet in list(enumerate(WALLETS))[2:]
        ]
    )


def send_after_split(client: Client) -> Iterator[Result]:
    """Send requests that need the rules of buckets, marks and pauses."""
    for number, wallet in list(enumerate(WALLETS))[2:]:
        yield client.post_transfer(build_transfer("saving", number, wallet, POOL, 10))
        yield client.post_transfer(build_transfer("fee", number, wallet, BANK, 1))
        yield client.post_transfer(build_transfer("too much", number, POOL, wallet, 1000))
    yield client.post_transfer(build_transfer("payout", 0, POOL, BANK, 35))
    yield client.update_account(AccountUpdate(POOL, LEDGER, 1, frozen=True, id=named("4/freeze", 0)))


def send_with_claims(client: Client) -> Iterator[Result]:
    """Send transfers whose ids are claimed, among them the reversal of a cold transfer."""
    yield from _post_bulk(client, "claimed")
    yield client.reverse(named("4/deposit", 5), BANK, WALLETS[5], 7, ledger=LEDGER, id=named("4/thawing", 0))


def _create_accounts(client: Client) -> Iterator[Result]:
    limited = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
    yield client.create_account(Account(BANK, LEDGER, overdraft_limit=50, name="Bank"))  # It has no balance limit.
    yield client.create_account(Account(POOL, LEDGER, flags=limited, name="Pool"))
    yield client.create_account(Account(CARD, LEDGER, debit_limits=Limits(10, 20), limits_time_zone="Europe/Berlin"))
    for wallet in WALLETS:
        yield client.create_account(Account(wallet, LEDGER, flags=limited, metadata={"tier": "basic"}))
    description, metadata = {"description": "Savings"}, {"metadata": {"tier": "gold"}}
    for number, texts in enumerate((description, metadata, description | metadata)):
        yield client.update_account(AccountUpdate(WALLETS[number], LEDGER, 1, id=named("4/texts", number), **texts))


def _post_bulk(client: Client, purpose: str) -> Iterable[Result]:
    payees = enumerate(WALLETS * (BULK_TRANSFERS // len(WALLETS)))
    return client.post_batch([build_transfer(purpose, number, BANK, payee, 1) for number, payee in payees]).results()


def describe_results(results: Iterable[Result]) -> dict[str, str]:
    """Return each id's outcome in the form of `fourth.json`."""
    return {result.id.hex(): result.outcome.name for result in results}


def read_all(client: Client) -> dict[str, object]:
    """Return every account's state and history, and the results of searches, in the form of `fourth.json`."""
    reads: dict[str, object] = {
        "gold": sorted(account.id.hex() for account in client.find_accounts(metadata={"tier": "gold"})),
        "order 3": [
            [stored.transfer.id.hex(), stored.transfer.description, dict(stored.transfer.metadata)]
            for stored in client.find_transfers(reference="order 3")
        ],
    }
    for state in client.accounts([BANK, POOL, CARD, *WALLETS]):
        assert state is not None
        reads[state.id.hex()] = {
            "account": [state.name, state.description, dict(state.metadata), int(state.flags), state.version],
            "limits": [state.overdraft_limit, state.limits_time_zone],
            "balance": [state.balance.posted, state.balance.debits_reserved, state.balance.credits_reserved],
            "entries": sorted([entry.timestamp, int(entry.amount)] for entry in client.statement(state.id)),
        }
    return reads
