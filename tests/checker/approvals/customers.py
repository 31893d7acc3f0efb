"""The customers of one disaster history, whose accounts have names and are erased while proposals name them."""

import asyncio
import random
from itertools import count
from typing import Any, Final

from postingengine.v1 import posting_service_pb2 as posting
from postingengine.v1.account_pb2 import Account, AccountState, AccountUpdate
from tests.checker.disasters.books import Books
from tests.checker.disasters.cluster import WAIT_S_MAX, DisasterCluster
from tests.checker.disasters.runner import SPARE_SLOTS
from tests.checker.violations import Violation
from tests.equality.play import id_of, name_of

FIRST_ERASURE_SEED: Final = 120_000
"""From this seed on, proposals also have texts, and name customers that are erased."""
CUSTOMERS_MAX: Final = 6
REDACTIONS_MAX: Final = 20
SAVE_INTERVAL_S: Final = 0.2


class Customers:
    """Opens and erases accounts, with retries until the cluster responds. Its methods raise `Violation`."""

    def __init__(self, cluster: DisasterCluster, books: Books, rng: random.Random) -> None:
        self._cluster, self._books, self._numbers = cluster, books, count(1)
        groups = range(cluster.shape.layout.groups)  # A spare name is in its group, or else in the first group.
        names = [f"spare{group}-{index}" for group in groups for index in range(SPARE_SLOTS)]
        self.unopened = list(map(id_of, rng.sample(names, CUSTOMERS_MAX)))

    async def _send(self, request: Any) -> Any:
        async for attempt in self._books._send(request):
            if attempt.fault and attempt.is_final:
                raise Violation("request for a customer is rejected", attempt.fault)
        return attempt.response

    async def open(self, account: bytes) -> AccountState:
        """Create an account with a name unless it exists, and return its state."""
        request = posting.CreateAccountsRequest(accounts=[Account(id=account, ledger=1, name=name_of(account))])
        await self._send(request)
        return (await self._send(posting.GetAccountsRequest(ids=[account]))).accounts[0].state

    async def redact(self, account: bytes) -> None:
        """Close and redact an account, unless that has happened and no recovery has lost it."""
        for _ in range(REDACTIONS_MAX):
            if (state := await self.open(account)).redacted:
                return
            id = id_of(f"redaction-{next(self._numbers)}")
            update = AccountUpdate(
                id=id, account=account, ledger=1, expected_version=state.version, closed=True, redact=True
            )
            await self._send(posting.UpdateAccountsRequest(updates=[update]))
            await asyncio.sleep(SAVE_INTERVAL_S)  # A prepared transfer can prevent the closing.
        raise Violation("customer cannot be redacted", state)

    async def wait_for_erasure(self, accounts: list[bytes], timeout_s: float) -> list[str]:
        """Wait until no running replica has the key of an account, and return the replicas that still have one."""
        cluster, deadline_s = self._cluster, self._cluster.loop.time() + timeout_s
        while (holders := self._list_key_holders(accounts)) and cluster.loop.time() < deadline_s:
            for node in cluster.nodes:
                if node.replica and not cluster.damages[node]:  # A simulated replica has no timer for its saves.
                    cluster.loop.run_in(node.process, node.replica.applier.save_soon, 0.0)
            await asyncio.sleep(SAVE_INTERVAL_S)
        return holders

    def _list_key_holders(self, accounts: list[bytes]) -> list[str]:
        stores = {node.machine_name: node.replica.machine.store for node in self._cluster.nodes if node.replica}
        return [
            name
            for name, store in stores.items()
            if any(tree.derive_keys(accounts) for tree in store.keys.ring.trees.values())
        ]

    async def require_erasure(self, accounts: list[bytes]) -> None:
        """Redact accounts on a repaired cluster, and require that all replicas destroy their keys within a minute."""
        for account in accounts:
            await self.redact(account)
        if holders := await self.wait_for_erasure(accounts, WAIT_S_MAX):
            raise Violation("key outlasts its redaction", f"{holders} have a key of {list(map(name_of, accounts))}")
