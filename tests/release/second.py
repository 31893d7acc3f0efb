"""The requests that a cluster of commit 6013257c received, with their original ids, so that a test can retry them.

After the first set of requests, the cluster split the account `TILL`, closed a business day and added a third group.
"""

from collections.abc import Iterator

from postingengine import Account, AccountFlag, Client, Flag, Kind, Result, Transfer
from tests.release.requests import named

ACCOUNTS = 18
POSTS = 3 * ACCOUNTS
HOLDS = 9
CHAINS = 6
LEDGER = 1
TILL = named("2/till", 0)
DAY_NS = 1_700_000_000 * 10**9


def account(number: int) -> bytes:
    """Return the id of a customer's account."""
    return named("2/account", number % ACCOUNTS)


def ask_again(client: Client) -> Iterator[tuple[str, Result]]:
    """Send the requests that preceded the split, and yield the name and the result of each."""
    limited = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
    for number in range(ACCOUNTS):
        flags = limited if number % 3 else AccountFlag.NONE
        described = f"Konto Nr. {number}" if number % 2 else ""
        made = Account(account(number), LEDGER, number, flags, 50, f"customer-{number}", described)
        yield f"account {number}", client.create_account(made)
    yield "till", client.create_account(Account(TILL, LEDGER, flags=limited, description="Kasse"))
    for number in range(POSTS):
        yield f"post {number}", _post(client, number)
    for number in range(HOLDS):
        yield from _hold(client, number)
    for number in range(CHAINS):
        for leg, result in enumerate(client.post_chain(_chain(number))):
            yield f"chain {number}.{leg}", result
    for number in range(3):
        sides = account(3 * number), account(3 * number + 1)
        amount = 5 + number
        yield (
            f"reverse {number}",
            client.reverse(named("2/post", 3 * number), *sides, amount, ledger=LEDGER, id=named("2/reverse", number)),
        )


def ask_after_the_split(client: Client) -> Iterator[tuple[str, Result]]:
    """Send the requests that followed the split of `TILL`."""
    for number in range(ACCOUNTS):
        both = (account(3 * number), TILL) if number % 2 else (TILL, account(number))
        yield f"till {number}", client.post(*both, 10 + number, ledger=LEDGER, id=named("2/till post", number))


def _post(client: Client, number: int) -> Result:
    return client.post(
        account(number),
        account(number + 1 + number % 3),
        (20 + number) * (10 if number % 7 == 0 else 1),
        ledger=LEDGER,
        id=named("2/post", number),
        reference=f"INV-{number}",
        description="Überweisung" if number % 4 == 0 else "",
        effective_at=DAY_NS + number if number % 5 == 0 else 0,
        flags=(Flag.NONE, Flag.FORCE, Flag.BALANCING_DEBIT)[number % 11 % 3],
    )


def _hold(client: Client, number: int) -> Iterator[tuple[str, Result]]:
    sides, hold = (account(3 * number), account(3 * number + 5)), named("2/hold", number)
    yield f"hold {number}", client.reserve(*sides, 30, ledger=LEDGER, expires_after_s=10**9, id=hold)
    if number % 3 == 0:
        yield f"commit {number}", client.commit(hold, *sides, ledger=LEDGER, id=named("2/commit", number))
    elif number % 3 == 1:
        committed = client.commit(hold, *sides, 7, ledger=LEDGER, keep_rest=True, id=named("2/commit", number))
        yield f"commit {number}", committed


def _chain(number: int) -> list[Transfer]:
    """Build a chain whose second leg forwards the money from the first leg, and whose third leg is a reservation."""
    first, second, third = account(3 * number), account(3 * number + 1), account(3 * number + 8)
    return [
        Transfer(first, second, 40, LEDGER, Kind.POST, named("2/leg", 3 * number), reference=f"CHAIN-{number}"),
        Transfer(second, third, 40, LEDGER, Kind.POST, named("2/leg", 3 * number + 1)),
        Transfer(first, third, 3, LEDGER, Kind.RESERVE, named("2/leg", 3 * number + 2)),
    ]


def read(client: Client, identity: bytes) -> dict[str, object]:
    """Return an account's attributes, balance and entries in the form of `second.json`."""
    (state,) = client.accounts([identity])
    assert state is not None
    lines = [[int(one.amount), one.timestamp, bytes(one.transfer_id).hex()] for one in client.statement(identity)]
    return {
        "account": [state.code, int(state.flags), state.overdraft_limit, state.reference.text, state.description],
        "balance": [state.balance.posted, state.balance.available, state.balance.debits_reserved],
        "entries": sorted(lines, key=lambda line: (line[1], line[2])),
    }


def read_all(client: Client) -> dict[str, object]:
    """Return the attributes, balance and entries of every account, keyed by hexadecimal id."""
    ids = [*map(account, range(ACCOUNTS)), TILL]
    return {identity.hex(): read(client, identity) for identity in ids}
