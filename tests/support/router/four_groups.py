"""Four in-memory groups and one router, for tests of transfers between many pairs of groups."""

import asyncio
import random
from itertools import permutations

from engine.commit_driver.steps import StepRequestOptions
from router.posting.state import PostingState
from tests.model.ledger import DEBITS_LIMITED, Account
from tests.support.core.protocol_rows import row
from tests.support.router.fake_groups import FakeGroups
from tests.support.router.fake_network import FakeNetwork, Weather, names_in
from tests.support.router.fake_router import as_request_rows
from tests.support.router.single_pass import SinglePass

GROUPS = range(4)
FUNDS = 1_000
ACCOUNTS = [names_in(group, len(GROUPS), 1, "account")[0] for group in GROUPS]
"""The name of each group's only account, which may not be overdrawn."""
PAIRS = list(permutations(GROUPS, 2))
FIRST_ATTEMPT = StepRequestOptions((), 1)
PROMPT = Weather(late_s_max=0.001)


class FourGroups:
    """A fake network of four groups with one router."""

    def __init__(self, weather: Weather = PROMPT, seed: int = 1) -> None:
        accounts = {(group, ACCOUNTS[group]): Account(credits=FUNDS, flags=DEBITS_LIMITED) for group in GROUPS}
        self.network = FakeNetwork(FakeGroups(len(GROUPS), accounts), seed, weather)
        self.router, self.state = self.network.router(), PostingState()

    def dispatcher(
        self, rows: list[bytes], timeout_s: float = 30.0, sent_as: StepRequestOptions = FIRST_ATTEMPT
    ) -> SinglePass:
        """Return the dispatcher for one call."""
        deadline_s = asyncio.get_running_loop().time() + timeout_s
        transfers = as_request_rows(b"".join(rows))
        return SinglePass(transfers, self.router, sent_as, deadline_s, self.state)

    def balances(self) -> list[int]:
        """Return the posted balance of each group's account."""
        accounts = [self.network.groups.account(group, ACCOUNTS[group]) for group in GROUPS]
        return [account.credits - account.debits for account in accounts]


def transfer(name: str, debit_group: int, credit_group: int, amount: int = 1) -> bytes:
    """Return a plain transfer between the accounts of two groups."""
    return row(name, debit=ACCOUNTS[debit_group], credit=ACCOUNTS[credit_group], amount=amount)


def between_all_pairs(prefix: str) -> list[bytes]:
    """Return one transfer for each entry of `PAIRS`."""
    return [transfer(f"{prefix}-{debit}{credit}", debit, credit) for debit, credit in PAIRS]


def draw_payments(rng: random.Random, count: int) -> list[tuple[int, int, int]]:
    """Return random (debit group, credit group, amount) entries, large enough that some are refused."""
    return [(*rng.choice(PAIRS), rng.randrange(1, FUNDS // 2)) for _ in range(count)]


def expected_balances(payments: list[tuple[int, int, int]], is_posted: list[bool]) -> list[int]:
    """Return each group's balance after exactly the posted payments."""
    balances = [FUNDS for _ in GROUPS]
    for (debit, credit, amount), posted in zip(payments, is_posted, strict=True):
        balances[debit] -= amount * posted
        balances[credit] += amount * posted
    return balances
