"""The requests that a cluster of the first release received, with their original ids, so that a test can retry them."""

import uuid
from collections.abc import Iterator

from postingengine import Basis, Client, Kind, Result, Transfer

ACCOUNTS = 24
POSTS = 4 * ACCOUNTS
HOLDS = 12
CHAINS = 6
LEGS = 3
USD = 2
FIRST_DAY_NS = 1_700_000_000_000_000_000
"""The base for the past value dates that every second post carries."""
STEP_NS = 10**12
VALUED_AT_NS = 1_700_050_000_000_000_000


def named(kind: str, number: int) -> bytes:
    """Derive a deterministic id from a kind and a number."""
    return uuid.uuid5(uuid.NAMESPACE_URL, f"{kind}/{number}").bytes


def account(number: int) -> bytes:
    """Return an account's id. Even-numbered accounts are in euros, and odd-numbered accounts are in dollars."""
    return named("account", number % ACCOUNTS)


def ask_again(client: Client) -> Iterator[tuple[str, Result]]:
    """Send every request, and yield the name and the result of each."""
    for number in range(POSTS):
        debit = 7 * number + 1
        credit = debit + 2 * (1 + number % 5)
        day_ns = 0 if number % 2 else FIRST_DAY_NS + number * STEP_NS
        posted = client.post(
            account(debit),
            account(credit),
            100 + number,
            ledger=1 + debit % 2,
            id=named("post", number),
            code=number,
            effective_at=day_ns,
        )
        yield f"post {number}", posted
    for number in range(HOLDS):
        yield from _hold(client, number)
    for number in range(CHAINS):
        legs = [_leg(number, leg) for leg in range(LEGS)]
        for leg, result in enumerate(client.post_chain(legs)):
            yield f"chain {number}.{leg}", result
    reversal = client.reverse(named("post", 1), account(8), account(12), 5, ledger=1, id=named("reverse", 1))
    yield "reverse", reversal


def _hold(client: Client, number: int) -> Iterator[tuple[str, Result]]:
    sides, hold = (account(2 * number + 1), account(2 * number + 7)), named("hold", number)
    yield f"hold {number}", client.reserve(*sides, 50, ledger=USD, id=hold)
    if number % 3 == 0:
        committed = client.commit(hold, *sides, 20, ledger=USD, keep_rest=number % 2 == 0, id=named("commit", number))
        yield f"commit {number}", committed
    elif number % 3 == 1:
        yield f"release {number}", client.release(hold, *sides, ledger=USD, id=named("release", number))


def _leg(chain: int, leg: int) -> Transfer:
    debit = 4 * chain + 2 * leg + 1
    return Transfer(account(debit), account(debit + 8), 7 + leg, USD, Kind.POST, named("chain", 10 * chain + leg))


def read(client: Client, number: int) -> dict[str, object]:
    """Return an account's balance, entries and past balance in the form of `answers.json`."""
    asked = account(number)
    balance, then = client.balance(asked), client.balance_at(asked, VALUED_AT_NS, basis=Basis.VALUE)
    lines = [
        [one.amount, one.timestamp, one.effective_at, bytes(one.transfer_id).hex()] for one in client.statement(asked)
    ]
    return {
        "balance": [int(balance.posted), int(balance.available)],
        "entries": sorted(lines, key=lambda line: (line[1], line[3])),
        "value at": int(then.posted),
    }
