"""The requests that a cluster of release 0.2.2 received, with their original ids, so that a test can retry them.

The cluster was created with placement keys and chain routing. It received `create_shared_accounts`, split the accounts
`FEES` and `SHOP`, and received `send_round` for round 0. Each round has its own customers and ids, so tests of upgrades
send further rounds, in order, to either release. The logs are complete, so they can be replayed from their start.
"""

from collections.abc import Iterator
from typing import Any

from postingengine import Account, AccountFlag, AccountUpdate, Client, Flag, Kind, Limits, Result, Transfer, id_of_name
from tests.release.requests import named

LEDGER = 1
BANK, FEES, SHOP = (named(f"6/{name}", 0) for name in ("bank", "fees", "shop"))
LIMITED = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
CUSTOMERS_PER_ROUND = 6
BALANCE_MAX = 10**18 + 1
"""A limit with more significant digits than a command's row can hold, so that it needs a tagged setting."""
STATED: dict[str, Any] = {"frozen": False, "overdraft_limit": 0}
"""The fields that an update must state, because servers of 0.4.0 would reset them."""


def list_customers(round_number: int) -> list[tuple[bytes, bytes]]:
    """Return each customer's wallet and savings account, which share a placement key."""
    keys = [f"customer:{round_number}.{number}" for number in range(CUSTOMERS_PER_ROUND)]
    return [(id_of_name("wallet", key=key).bytes, id_of_name("savings", key=key).bytes) for key in keys]


def create_shared_accounts(client: Client) -> Iterator[Result]:
    yield client.create_account(Account(BANK, LEDGER, name="Bank"))
    yield client.create_account(Account(FEES, LEDGER, name="Fees"))
    yield client.create_account(Account(SHOP, LEDGER, flags=LIMITED, name="Shop"))


def send_round(client: Client, round_number: int) -> Iterator[Result]:
    """Send tagged settings, payments with texts, sweeps, routed chains, and a block on a split account.

    Afterwards each wallet has an open reservation of 30 for the shop, and the shop is not blocked.
    """
    customers = list_customers(round_number)
    for number, (wallet, savings) in enumerate(customers):
        yield from _serve_customer(client, wallet, savings, f"{round_number}.{number}")
    for step, reason in enumerate(("Review", "")):
        version, label = 1 + 2 * round_number + step, f"6/{round_number}/review {step}"
        yield client.update_account(
            AccountUpdate(SHOP, LEDGER, version, id=named(label, 0), credit_block=reason, **STATED)
        )
        for number, (wallet, _) in enumerate(customers):
            yield client.post_transfer(Transfer(wallet, SHOP, 1, LEDGER, id=named(f"{label}/payment", number)))


def _serve_customer(client: Client, wallet: bytes, savings: bytes, label: str) -> Iterator[Result]:
    def build(
        purpose: str, debit: bytes, credit: bytes, amount: int, kind: Kind = Kind.POST, **fields: Any
    ) -> Transfer:
        return Transfer(debit, credit, amount, LEDGER, kind, named(f"6/{label}/{purpose}", 0), **fields)

    yield client.create_account(Account(wallet, LEDGER, flags=LIMITED, name=f"New {label}", balance_max=BALANCE_MAX))
    yield client.create_account(Account(savings, LEDGER, flags=LIMITED, name=f"Savings {label}"))
    changes: dict[str, Any] = {"name": f"Wallet {label}", "debit_limits": Limits(payment_max=BALANCE_MAX + 2)}
    yield client.update_account(AccountUpdate(wallet, LEDGER, 1, id=named(f"6/{label}/verify", 0), **changes, **STATED))
    yield client.post_transfer(build("too large", BANK, wallet, BALANCE_MAX + 1))
    yield client.post_transfer(build("salary", BANK, wallet, 2000, description=f"Salary {label}"))
    yield client.post_transfer(build("save", wallet, savings, 500, description=f"Saving {label}"))
    yield client.post_transfer(build("sweep", savings, BANK, 9000, flags=Flag.BALANCING_DEBIT))

    sale, fee = build("sale", wallet, SHOP, 300), build("fee", SHOP, FEES, 9)
    yield from client.post_chain([sale, fee])
    yield from client.post_chain([build("too much", wallet, SHOP, 4000), build("unpaid fee", SHOP, FEES, 120)])
    yield from client.post_chain(
        [
            build("fee refund", SHOP, FEES, 3, Kind.REVERSE, followed=fee.id),
            build("refund", wallet, SHOP, 100, Kind.REVERSE, followed=sale.id),
        ]
    )
    yield client.post_transfer(hold := build("hold", wallet, SHOP, 80, Kind.RESERVE))
    capture = build("capture", wallet, SHOP, 50, Kind.COMMIT, followed=hold.id, flags=Flag.KEEP_REST)
    yield from client.post_chain([capture, build("capture fee", SHOP, FEES, 1)])


def read_all(client: Client, rounds: int = 1) -> dict[str, object]:
    """Return every account's state and history, and the results of searches, in the form of `sixth.json`."""
    reads: dict[str, object] = {
        pattern: sorted(account.name for account in client.find_accounts(name=pattern))
        for pattern in ("new*", "wallet*")
    }
    accounts = [account for number in range(rounds) for customer in list_customers(number) for account in customer]
    for state in client.accounts([BANK, FEES, SHOP, *accounts]):
        assert state is not None
        entries = client.statement(state.id)
        reads[state.id.hex()] = {
            "account": [state.name, int(state.flags), state.version, state.credit_block, state.balance_max],
            "balance": [state.balance.posted, state.balance.debits_reserved, state.balance.credits_reserved],
            "entries": sorted([entry.timestamp, int(entry.amount), entry.description] for entry in entries),
            "history": [
                [change.timestamp, change.request.name, sorted(change.changed_fields)]
                for change in client.account_history(state.id)
            ],
        }
    return reads
