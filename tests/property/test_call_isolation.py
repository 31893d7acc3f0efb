"""A call ends the same way alone as among other calls, although clients, the router and leaders merge calls."""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from dataclasses import replace
from typing import Any, NamedTuple

import pytest
import pytest_asyncio

from engine.core.roles import Role
from engine.rpc.tls.certificates import client_name, spiffe_uri
from operations.local_cluster.certificates import build_client_specs, issue_certificates
from postingengine import Account, AccountFlag, AsyncClient, Client, Fault, Flag, Kind, Result, Transfer, new_id
from postingengine.v1.admin_service_pb2 import ChangeRolesRequest, RoleGrant
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.security.secure_cluster import DAYS, secured, shop, shown_by

pytestmark = [pytest.mark.long, pytest.mark.asyncio(loop_scope="module")]

TIMEOUT_S = 60.0
CALLS = 40
ALLOWED_LEDGER, FORBIDDEN_LEDGER = 1, 2


class Bank(NamedTuple):
    """A cluster of two groups, and a caller that may post in one ledger."""

    address: str
    options: dict[str, Any]
    admin: AsyncClient
    accounts: list[bytes]
    """Accounts without limits, in both groups."""
    empty_account: bytes


class Call(NamedTuple):
    method: str
    legs: list[Transfer]

    def with_new_ids(self) -> Call:
        return Call(self.method, [replace(leg, id=new_id()) for leg in self.legs])

    def send(self, client: Any) -> Any:
        if self.method != "post":
            return getattr(client, self.method)(self.legs)
        (leg,) = self.legs
        fields = {name: getattr(leg, name) for name in ("ledger", "id", "flags", "description")}
        return client.post(leg.debit, leg.credit, leg.amount, **fields)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def bank(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Bank]:
    folder = tmp_path_factory.mktemp("cluster")
    config = secured(two_groups(folder), folder)
    issue_certificates(folder / "certificates", config.cluster_id, build_client_specs(["admin"]), DAYS)
    operator = shown_by(config, client_name("admin"))
    async with (
        running(config, operator.credentials) as cluster,
        AsyncClient(cluster.node.address, timeout_s=TIMEOUT_S, **operator._asdict()) as admin,
    ):
        empty_account, *accounts = cluster.accounts(0, 4) + cluster.accounts(1, 3)
        limited = Account(empty_account, ALLOWED_LEDGER, flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
        await admin.create_accounts([limited, *(Account(account, ALLOWED_LEDGER) for account in accounts)])
        roles = [("admin", Role.ADMIN, 0), ("admin", Role.READ, 0), ("shop", Role.POST, ALLOWED_LEDGER)]
        grants = [
            RoleGrant(name=spiffe_uri(config.cluster_id, client_name(name)), role=role, ledger=ledger)
            for name, role, ledger in roles
        ]
        await cluster.node.admin.ChangeRoles(ChangeRolesRequest(grant=grants, policy="enforced"), timeout=TIMEOUT_S)
        options = {"timeout_s": TIMEOUT_S, **shop(config)._asdict()}
        yield Bank(cluster.node.address, options, admin, accounts, empty_account)


def random_call(rng: random.Random, bank: Bank) -> Call:
    """Return a call whose outcome does not depend on balances. About half of the calls have one mistake."""
    method = rng.choice(["post", "post", "post_chain", "post_chain", "post_batch"])
    legs = []
    for _ in range(1 if method == "post" else rng.randint(1, 3)):
        debit, credit = rng.sample(bank.accounts, 2)
        legs.append(Transfer(debit, credit, rng.randint(1, 999), ALLOWED_LEDGER, description=rng.choice(["", "rent"])))
    index = rng.randrange(len(legs))
    mistakes: list[dict[str, Any]] = [
        {"flags": Flag.LINKED},
        {"flags": Flag.LINKED, "debit": bank.empty_account},
        {"flags": Flag.FORCE},
        {"flags": Flag.KEEP_REST},
        {"ledger": FORBIDDEN_LEDGER},
        {"debit": bank.empty_account},
        {"credit": rng.randbytes(16)},
        {"credit": legs[index].debit},
        {"amount": 0},
        {"kind": Kind.COMMIT},
        {"kind": 64},
        {"description": "x" * 300},
    ]
    if rng.random() < 0.5:
        legs[index] = replace(legs[index], **rng.choice(mistakes))
    return Call(method, legs)


async def ending_of(response: Awaitable[Any]) -> list[str]:
    """Return the outcome or the fault reason of each transfer, or the reason for which the call failed."""
    try:
        answers = await response
    except Fault as fault:
        return [fault.reason]
    answers = [answers] if isinstance(answers, Result) else answers
    return [answer.outcome.name if isinstance(answer, Result) else answer.reason for answer in answers]


async def total_debits(bank: Bank) -> int:
    """Return the posted debits of all accounts, after every cross-group transfer has been applied on both sides."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            balances = [balance for balance in await bank.admin.balances(bank.accounts) if balance is not None]
            if not any(balance.debits_reserved for balance in balances):
                return sum(balance.debits_posted for balance in balances)
            await asyncio.sleep(0.01)


async def open_sender(stack: AsyncExitStack, bank: Bank, *, is_blocking: bool) -> Callable[[Call], Awaitable[Any]]:
    if not is_blocking:
        async_client = await stack.enter_async_context(AsyncClient(bank.address, **bank.options))
        return lambda call: call.send(async_client)
    client, threads = Client(bank.address, **bank.options), stack.enter_context(ThreadPoolExecutor(CALLS))
    stack.push_async_callback(asyncio.to_thread, client.close)
    return lambda call: asyncio.wrap_future(threads.submit(call.send, client))


@pytest.mark.parametrize("seed", range(4))
async def test_coalesced_concurrent_calls_get_the_same_results_as_when_sent_alone(bank: Bank, seed: int) -> None:
    rng = random.Random(seed)
    calls = [random_call(rng, bank) for _ in range(CALLS)]
    async with AsyncExitStack() as stack:
        senders = [await open_sender(stack, bank, is_blocking=is_blocking) for is_blocking in (False, False, True)]
        debits_before = await total_debits(bank)
        alone = [await ending_of(senders[0](call.with_new_ids())) for call in calls]
        debits_alone = await total_debits(bank) - debits_before
        assert debits_alone > 0
        for _ in ("first attempt", "retry with the same ids"):
            assert await asyncio.gather(*(ending_of(rng.choice(senders)(call)) for call in calls)) == alone
    assert await total_debits(bank) - debits_before == 2 * debits_alone
