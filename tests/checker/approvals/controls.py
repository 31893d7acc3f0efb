"""Checks thresholds, renames and lost keys on a repaired cluster, by the rules that the manual states.

1. A teller posts a request alone exactly if its amounts add up to at most the teller's latest threshold.
2. While every administrator needs approval, a ledger gets a new code only through an approval, and only once.
3. An open proposal ends with KEY_LOST after every replica has lost its key, and never runs after that key returns.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Any, Final

from engine.rpc.faults import Reason
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1 import posting_service_pb2 as posting
from postingengine.v1.transfer_pb2 import TRANSFER_FLAG_LINKED
from tests.checker.approvals.routers import Caller, enforce_for_postings, name_caller
from tests.checker.caller import Attempt
from tests.checker.disasters.books import Books
from tests.checker.disasters.cluster import DisasterCluster
from tests.checker.violations import Violation
from tests.equality.play import id_of
from tests.support.clusters.running_node import transfer

FIRST_CONTROL_SEED: Final = 120_100
"""From this seed on, each check of the proposals also runs `Controls.check`."""
ACCOUNTS: Final = [id_of(f"controlled-{index}") for index in range(3)]
SETTLE_S: Final = 6.0
"""The time after which every server knows a change."""
REQUESTS: Final = 6


class Controls:
    """Runs the checks of one history. Its methods raise `Violation`."""

    def __init__(
        self,
        cluster: DisasterCluster,
        books: Books,
        call: Callable[[Caller, Any], Awaitable[Attempt]],
        rng: random.Random,
        counts: Counter[str],
    ) -> None:
        """`call` repeats a caller's request until it has a final response."""
        self._cluster, self._books, self._call, self._rng, self._counts = cluster, books, call, rng, counts
        self._numbers = count(1)

    async def check(self) -> None:
        """Set up a new threshold and a new ledger, and run all three checks."""
        threshold, ledger = self._rng.randint(10, 1000), 100 + next(self._numbers)
        await self._books.call(posting.CreateAccountsRequest(accounts=[{"id": id, "ledger": 1} for id in ACCOUNTS]))
        await self._require(Caller.SERVER, admin.AddLedgerRequest(code=f"NEW{ledger}", ledger=ledger))
        cluster_id = self._cluster.config.cluster_id
        grant = {"name": name_caller(cluster_id, Caller.TELLER), "role": "post:needs-approval", "ledger": 1}
        roles = admin.ChangeRolesRequest(
            grant=[grant, {"name": name_caller(cluster_id, Caller.MAKER), "role": "operate", "ledger": ledger}],
            grant_for_owners=[grant | {"owner": "*", "threshold": threshold}],
        )
        await self._require(Caller.SERVER, roles)
        logged_roles = (node.replica.settings().roles for node in self._cluster.begun)
        enforce_for_postings(newest := max(logged_roles, key=lambda roles: roles.version))
        if grants := [
            {"name": item.name, "role": "admin:needs-approval"} for item in newest.grants if item.role == "admin"
        ]:
            await self._require(Caller.CHECKER, await self._propose(roles={"grant": grants}))
        for _ in range(REQUESTS):
            await self._check_threshold(threshold)
        await self._check_renames(ledger)
        await self._check_lost_key()

    async def _require(self, caller: Caller, request: Any) -> Any:
        if fault := (attempt := await self._call(caller, request)).fault:
            raise Violation("request of a control is refused", fault)
        return attempt.response

    def _build_transfer(self, amount: int, **fields: Any) -> Any:
        return transfer(0, *self._rng.sample(ACCOUNTS, 2), amount, id=id_of(f"control-{next(self._numbers)}"), **fields)

    async def _count_stored(self, transfers: list[Any]) -> int:
        lookups = (await self._books.call(posting.GetTransfersRequest(ids=[item.id for item in transfers]))).transfers
        return sum(lookup.HasField("stored") for lookup in lookups)

    async def _propose(self, **command: Any) -> admin.DecideProposalRequest:
        """Make a proposal, and return its approval."""
        request = admin.ProposeRequest(id=id_of(f"control-{next(self._numbers)}"), command=command)
        digest = (await self._require(Caller.MAKER, request)).proposal.digest
        return admin.DecideProposalRequest(id=request.id, digest=digest, decision=admin.PROPOSAL_DECISION_APPROVE)

    async def _check_threshold(self, threshold: int) -> None:
        rng = self._rng
        total = rng.choice((threshold, threshold, threshold + 1, threshold + 1, rng.randint(4, 2 * threshold)))
        cuts = sorted(rng.sample(range(1, total), rng.randint(0, 2)))
        transfers = [self._build_transfer(end - start) for start, end in zip([0, *cuts], [*cuts, total], strict=True)]
        for leg in transfers[:-1] if rng.random() < 0.5 else ():
            leg.flags.append(TRANSFER_FLAG_LINKED)
        fault = (await self._call(Caller.TELLER, posting.PostTransfersRequest(transfers=transfers))).fault
        stored_count, subject = await self._count_stored(transfers), f"{total} of {threshold} has {fault}"
        if total > threshold and (stored_count or fault is None or fault.reason != Reason.APPROVAL_REQUIRED):
            raise Violation("request above its threshold needs no approval", subject)
        if total <= threshold and (fault or stored_count < len(transfers)):
            raise Violation("request within its threshold is denied", subject)
        self._counts["above a threshold" if fault else "within a threshold"] += 1

    async def _read_code(self, ledger: int) -> str:
        ledgers = (await self._books.call(posting.ListLedgersRequest())).ledgers
        return next(item.code for item in ledgers if item.ledger == ledger)

    async def _check_renames(self, ledger: int) -> None:
        await self._call(Caller.MAKER, admin.RenameLedgerRequest(ledger=ledger, code=f"ALONE{ledger}"))
        approvals = [await self._propose(rename={"ledger": ledger, "code": f"{name}{ledger}"}) for name in "AB"]
        await asyncio.sleep(SETTLE_S)
        if (code := await self._read_code(ledger)) != f"NEW{ledger}":
            raise Violation("ledger is renamed without approval", code)
        for approval in (*approvals, approvals[0]):
            await self._require(Caller.CHECKER, approval)
        await asyncio.sleep(SETTLE_S)
        if (code := await self._read_code(ledger)) != f"B{ledger}":
            raise Violation("ledger does not have its last approved code", code)
        self._counts["renames"] += 1

    async def _check_lost_key(self) -> None:
        approval = await self._propose(transfers={"transfers": (transfers := [self._build_transfer(1)])})
        await asyncio.sleep(SETTLE_S)  # An exchange that is still running would bring the key back.
        key_files = [node.replica.machine.store.keys for node in self._cluster.nodes if node.replica]
        rings = [key_file.ring for key_file in key_files]
        for key_file in key_files:
            key_file.path.unlink(missing_ok=True)
            key_file.__init__(key_file.path.parent)
        (proposal,) = (await self._require(Caller.CHECKER, admin.ListProposalsRequest(id=approval.id))).proposals
        for key_file, ring in zip(key_files, rings, strict=True):
            key_file.merge(ring)
        if (proposal.state, proposal.outcomes) != (admin.PROPOSAL_STATE_REJECTED, ["KEY_LOST"]):
            raise Violation("proposal without its key does not end", proposal)
        if (await self._call(Caller.CHECKER, approval)).fault is None or await self._count_stored(transfers):
            raise Violation("ended proposal runs after its key returns", proposal)
        self._counts["lost keys"] += 1
