"""The requests that a cluster of release 0.4.0 received, with their original ids, so that a test can retry them.

The cluster had two groups, TLS and enforced roles. The operator had every role, and `TENANT` had the roles read, post,
annotate and manage for the owner of that name. It received `send_requests`, and the tenant then read some events under
`SUBSCRIPTION`. The folder has no certificates, so a test must issue them. Its logs are complete.
"""

from collections.abc import Iterator

from postingengine import Account, AccountFlag, ChartCode, Client, Condition, Flag, Result, Transfer, with_conditions
from postingengine.annotations import AnnotationResult
from tests.release.requests import named

LEDGER = 1
TENANT, SUBSCRIPTION = "acme", "mirror"
BANK = named("8/bank", 0)
WALLETS = [named("8/wallet", number) for number in range(6)]
SALES = [named("8/sale", number) for number in range(len(WALLETS))]
CHART = [
    ChartCode(100, "Cash", "asset"),
    ChartCode(200, "Deposits", "liability"),
    ChartCode(210, "Wallets", parent=200),
]
LOCKED_DAY = "2025-11-30"
LOCKED_NS = 1_764_000_000 * 10**9
"""A time in the locked period."""


def send_requests(bank: Client, tenant: Client) -> Iterator[Result | AnnotationResult]:
    """Send the chart, the lock, conditional payments, and annotations of both the bank and the tenant."""
    bank.set_chart(CHART)
    bank.lock_period(LOCKED_DAY)
    yield bank.create_account(Account(BANK, LEDGER, code=100, name="Bank"))
    for number, wallet in enumerate(WALLETS):
        flags = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
        yield tenant.create_account(Account(wallet, LEDGER, code=210, flags=flags, owner=TENANT))
        yield bank.post_transfer(Transfer(BANK, wallet, 100, LEDGER, id=named("8/deposit", number)))
    for number, (wallet, sale) in enumerate(zip(WALLETS, SALES, strict=True)):
        for transfer_id, bound in ((sale, 50), (named("8/unmet", number), 500)):
            payment = Transfer(wallet, WALLETS[number - 1], 10 + number, LEDGER, id=transfer_id)
            yield from tenant.post_chain(with_conditions([Condition(wallet, at_least=bound)], [payment]))
        late = Transfer(BANK, wallet, 1, LEDGER, id=named("8/late", number), flags=Flag.LATE, effective_at=LOCKED_NS)
        yield bank.post_transfer(late)
        yield bank.annotate(sale, {"fraud": "suspected"}, id=named("8/mark", number))
        yield tenant.annotate(sale, {"order": str(number)}, id=named("8/note", number))


def read_all(bank: Client) -> dict[str, object]:
    """Return the settings of the books, the balances and the annotations, in the form of `eighth.json`."""
    books = bank.book_settings()
    return {
        "chart": [[entry.code, entry.name, entry.type, entry.parent] for entry in books.chart],
        "locked_through": books.locked_through,
        "accounts": [[state.owner, state.version, state.balance.posted] for state in bank.accounts([BANK, *WALLETS])],
        "sales": [[stored.timestamp, stored.moved, dict(stored.annotations)] for stored in bank.transfers(SALES)],
    }
