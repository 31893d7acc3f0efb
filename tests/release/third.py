"""The requests that a cluster of commit 351d2de2 received, with their original ids, so that a test can retry them.

The cluster received `send_before_split`, split the account `POOL`, and then received `send_after_split`. The requests
produce the formats that this release introduced:

- Accounts with velocity limits produce log records of version 4.
- A balancing transfer that repays the overdraft of a split account produces a log record of version 5.
- Batches that arrive while cross-group transactions are open produce log records of version 6.
- A reversal that gives back to a velocity limit produces a journal block of version 2.
"""

from collections.abc import Iterator

from postingengine import Account, AccountFlag, AccountUpdate, Client, Flag, Kind, Limits, Result, Transfer
from tests.release.requests import named

CUSTOMERS = 8
BATCHES = 4
LEDGER = 1
PAYMENT_MAX = 100
BANK = named("3/bank", 0)
POOL = named("3/pool", 0)
SYSTEM_OWNED = named("3/system", 0)
NAME_SEARCHES = ("*", "Customer *", "Customer 1", "Zoë Beispiel", "Assets:*", "Bookmark")


def customer(number: int) -> bytes:
    """Return the id of a customer's account."""
    return named("3/customer", number % CUSTOMERS)


def send_before_split(client: Client) -> Iterator[tuple[str, Result]]:
    """Send the requests that preceded the split; yield the name and the result of each."""
    yield from _create_accounts(client)
    for number in range(CUSTOMERS):
        yield f"deposit {number}", _post(client, BANK, customer(number), 1000, "deposit", number)
        for attempt, amount in enumerate((90, PAYMENT_MAX + 1, 80, 70)):
            payment = 10 * number + attempt
            yield (
                f"payment {payment}",
                _post(client, customer(number), customer(number + 1), amount, "payment", payment),
            )
        sides = customer(number), customer(number + 1)
        original, refund = named("3/payment", 10 * number), named("3/refund", number)
        yield f"refund {number}", client.reverse(original, *sides, 15, ledger=LEDGER, id=refund)
        hold = client.reserve(*sides, 5, ledger=LEDGER, expires_after_s=10**9, id=named("3/hold", number))
        yield f"hold {number}", hold
    for batch in range(BATCHES):
        transfers = [
            Transfer(BANK, customer(number), 1 + number, LEDGER, Kind.POST, named(f"3/batch {batch}", number))
            for number in range(2 * CUSTOMERS)
        ]
        for number, result in enumerate(client.post_batch(transfers)):
            assert isinstance(result, Result), result
            yield f"batch {batch}.{number}", result
    yield "overdraft", _post(client, POOL, BANK, 60, "overdraft", 0)
    rename = AccountUpdate(customer(1), LEDGER, 1, id=named("3/update", 1), name="Zoë Beispiel")
    yield "rename", client.update_account(rename)
    new_limits = AccountUpdate(customer(3), LEDGER, 1, id=named("3/update", 3), debit_limits=Limits(month_max=5000))
    yield "new limits", client.update_account(new_limits)


def send_after_split(client: Client) -> Iterator[tuple[str, Result]]:
    """Send the requests that followed the split."""
    for number in range(CUSTOMERS):
        repayment = _post(client, customer(number), POOL, 9, "repayment", number, Flag.BALANCING_CREDIT)
        yield f"repayment {number}", repayment


def _create_accounts(client: Client) -> Iterator[tuple[str, Result]]:
    limited = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
    yield "bank", client.create_account(Account(BANK, LEDGER, name="Assets:Bank"))
    yield "pool", client.create_account(Account(POOL, LEDGER, flags=limited, overdraft_limit=500, name="Assets:Pool"))
    yield "system", client.create_account(Account(SYSTEM_OWNED, LEDGER, name="Bookmark", kept_by="match"))
    for number in range(CUSTOMERS):
        account = Account(
            customer(number),
            LEDGER,
            flags=limited,
            name=f"Customer {number}",
            debit_limits=Limits(PAYMENT_MAX, 200, 2000) if number % 2 == 0 else None,
            credit_limits=Limits(day_max=100_000) if number % 3 == 0 else None,
        )
        yield f"customer {number}", client.create_account(account)


def _post(
    client: Client, debit: bytes, credit: bytes, amount: int, purpose: str, number: int, flags: Flag = Flag.NONE
) -> Result:
    return client.post(debit, credit, amount, ledger=LEDGER, id=named(f"3/{purpose}", number), flags=flags)


def read_account(client: Client, account_id: bytes) -> dict[str, object]:
    """Return an account's state and history in the form of `third.json`, without values that depend on today's date."""
    (state,) = client.accounts([account_id])
    assert state is not None
    entries = [
        [entry.timestamp, bytes(entry.transfer_id).hex(), int(entry.amount)] for entry in client.statement(account_id)
    ]
    limits = [
        side and [side.payment_max, side.day_max, side.month_max] for side in (state.debit_limits, state.credit_limits)
    ]
    return {
        "account": [state.name, state.kept_by, int(state.flags), state.version],
        "limits": limits,
        "balance": [state.balance.posted, state.balance.available, state.balance.debits_reserved],
        "entries": sorted(entries),
    }


def read_all(client: Client) -> dict[str, object]:
    """Return every account by id, and the names that each search finds, in the form of `third.json`."""
    ids = [BANK, POOL, SYSTEM_OWNED, *map(customer, range(CUSTOMERS))]
    return {
        "accounts": {account_id.hex(): read_account(client, account_id) for account_id in ids},
        "searches": {
            name: [account.name for account in client.find_accounts(name=name, page_accounts=2)]
            for name in NAME_SEARCHES
        },
    }
