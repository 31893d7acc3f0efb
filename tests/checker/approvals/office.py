"""The proposers and approvers of one disaster history.

1. Half of the history's writes, and all of its unlocks, are proposed and approved first. The history's caller then
   sends the same request, and must get the outcomes that the proposal reports.
2. With each write, one *case* takes its next step. A case is a proposal with a drawn `Plan`, of either a marked
   transfer or the grant of a role to a new name. An approved grant is followed by a case that revokes it.
3. A router is often killed during an approval, and its caller then gives up.
4. From `FIRST_ERASURE_SEED` on, some cases have texts, and name a customer who is redacted before or during
   the decision.
5. After each recovery and at the end, every request that was ever sent is repeated blindly, and all cases are checked.
   From `FIRST_CONTROL_SEED` on, thresholds, renames and lost keys are then checked too.
"""

import asyncio
import math
import random
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from itertools import count
from typing import Any, Final

from engine.core.caller_names import APPROVER_SEPARATOR, find_original_caller, is_same_caller
from engine.core.outcomes import Outcome
from engine.core.proposals import LIFETIME_S_MAX
from engine.core.roles import NEEDING_APPROVAL, Role
from engine.rpc import faults
from engine.storage.sums.settings_changes import read_settings_changes
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1 import posting_service_pb2 as posting
from postingengine.v1.history_pb2 import GetTransferHistoryRequest
from postingengine.v1.payment_pb2 import PostPaymentsRequest
from postingengine.v1.transfer_pb2 import TRANSFER_FLAG_LINKED
from tests.checker.approvals.controls import FIRST_CONTROL_SEED, Controls
from tests.checker.approvals.customers import FIRST_ERASURE_SEED, Customers
from tests.checker.approvals.routers import Caller, find_address, name_caller
from tests.checker.caller import ATTEMPT_S, FINAL_CODES, RETRY_PAUSE_S, Attempt, send
from tests.checker.disasters.books import Books
from tests.checker.disasters.cluster import WAIT_S_MAX, DisasterCluster
from tests.checker.disasters.recovery import Loss
from tests.checker.responses import ID_REUSED
from tests.checker.violations import Violation
from tests.equality.cluster import OTHER_ROUTER, ROUTER
from tests.equality.play import id_of, number
from tests.support.clusters.running_node import transfer

KINDS: Final = {
    posting.PostTransfersRequest: "transfers",
    PostPaymentsRequest: "payments",
    posting.CreateAccountsRequest: "new_accounts",
    posting.UpdateAccountsRequest: "account_updates",
    admin.UnlockPeriodRequest: "unlock",
}
ACCOUNTS: Final = [id_of(f"approved-{index}") for index in range(4)]
KILL_CHANCE: Final = 0.3
KILL_DELAY_S_MAX: Final = 0.04
CUSTOMER_CHANCE: Final = 0.3
ERASURE_WAITS_S: Final = (0.0, 0.0, 0.2, 2.0)
"""How long an approver may wait for the destruction of a redacted customer's key."""
COUNTS: Final = Counter[str]()
"""How often each kind of proposal has run and each rare path was reached, which shows that seeds reach them."""
_REJECTION_REASON: Final = "no ticket"
_RAN: Final = (admin.PROPOSAL_STATE_DONE, admin.PROPOSAL_STATE_REFUSED)
_PENDING: Final = (admin.PROPOSAL_STATE_OPEN, admin.PROPOSAL_STATE_APPROVED)


class Plan(Enum):
    """A way in which the checker handles a proposal. Only the first two members send a valid approval."""

    APPROVE = auto()
    RACE = auto()
    """The proposer withdraws the proposal while the approver approves it."""
    REJECT = auto()
    SELF_APPROVE = auto()
    WRONG_DIGEST = auto()
    EXPIRE = auto()


@dataclass
class Case:
    """One proposal, and everything that its callers have sent and seen."""

    request: admin.ProposeRequest
    plan: Plan
    decisions: list[tuple[Caller, admin.DecideProposalRequest]] = field(default_factory=list)
    seen: admin.Proposal | None = None
    """The furthest state that a response has shown, unless a recovery may have lost it."""
    seen_s: float = math.inf
    is_busy: bool = False
    ran_before_loss: bool = False
    """Whether a recovery may have lost the end of this proposal, or its transfer."""
    customer: bytes = b""
    erasable_digest: bytes = b""
    """The digest with which the proposal was stored before its customer's first redaction."""

    @property
    def has_approval(self) -> bool:
        return bool(self.decisions) and self.plan in (Plan.APPROVE, Plan.RACE)


class Office:
    """Proposes, decides and checks on behalf of one `Books`. Its methods raise `Violation`."""

    def __init__(self, cluster: DisasterCluster, books: Books, seed: int) -> None:
        self._cluster, self._books, self._rng = cluster, books, random.Random(f"approvals {seed}")
        self._numbers, self._prepared_cluster_id = count(1), ""
        self._cases, self._approved_writes = list[Case](), list[Case]()
        self._customers = Customers(cluster, books, self._rng) if seed >= FIRST_ERASURE_SEED else None
        call = partial(self._call, is_repaired=True)
        self._controls = Controls(cluster, books, call, self._rng, COUNTS) if seed >= FIRST_CONTROL_SEED else None

    # Calls.

    async def _try(self, caller: Caller, request: Any, router: str = "") -> Attempt:
        address = find_address(router or self._rng.choice((ROUTER, OTHER_ROUTER)), caller)
        attempt = await send(self._cluster, address, request, ATTEMPT_S)
        if attempt.fault and not _is_final(attempt):
            await asyncio.sleep(RETRY_PAUSE_S * self._rng.uniform(1, 5))
        return attempt

    async def _call(self, caller: Caller, request: Any, *, is_repaired: bool = False) -> Attempt:
        deadline_s = self._cluster.loop.time() + (WAIT_S_MAX if is_repaired else math.inf)
        while not _is_final(attempt := await self._try(caller, request)):
            if self._cluster.loop.time() > deadline_s:
                raise Violation(f"{type(request).__name__.removesuffix('Request')} fails", attempt.fault)
        return attempt

    async def _prepare(self) -> None:
        """Grant the roles and open the accounts, which a recovery may have lost."""
        if (cluster_id := self._cluster.config.cluster_id) != self._prepared_cluster_id:
            maker, checker = name_caller(cluster_id, Caller.MAKER), name_caller(cluster_id, Caller.CHECKER)
            grants = [{"name": maker, "role": role} for role in (*NEEDING_APPROVAL.values(), Role.APPROVE, Role.READ)]
            request = admin.ChangeRolesRequest(grant=[*grants, {"name": checker, "role": Role.APPROVE}])
            if fault := (await self._call(Caller.SERVER, request)).fault:
                raise Violation("roles of approvals are refused", fault)
            accounts = posting.CreateAccountsRequest(accounts=[{"id": id, "ledger": 1} for id in ACCOUNTS])
            async for _ in self._books._send(accounts):
                pass
            self._prepared_cluster_id = cluster_id

    def _open_case(self, plan: Plan, **command: Any) -> Case:
        lifetime_s = 1 if plan is Plan.EXPIRE else LIFETIME_S_MAX
        id = id_of(f"proposal-{next(self._numbers)}")
        return Case(admin.ProposeRequest(id=id, expires_after_s=lifetime_s, command=command), plan)

    def _note(self, case: Case, attempt: Attempt) -> admin.Proposal | None:
        """Compare a response with the earlier ones, and return its proposal."""
        if (response := attempt.response) is None:
            return None
        proposal = response.proposals[0] if isinstance(response, admin.ListProposalsResponse) else response.proposal
        seen = case.seen
        if proposal.state in (admin.PROPOSAL_STATE_APPROVED, *_RAN) and not case.has_approval:
            raise Violation("proposal runs without its approval", f"{case.plan} has led to {proposal}")
        if proposal.rejection_reason and proposal.rejection_reason != _REJECTION_REASON:
            raise Violation("rejection has another reason", proposal)
        if case.plan is Plan.REJECT and proposal.decider == name_caller(self._prepared_cluster_id, Caller.CHECKER):
            if not (proposal.rejection_reason and proposal.command == case.request.command):
                raise Violation("rejected proposal hides its request", proposal)
            COUNTS["rejections with a reason"] += 1
        for marked, result in zip(case.request.command.transfers.transfers, proposal.dry_run.results, strict=False):
            if case in self._cases and result.outcome == Outcome.POSTED:
                if int(result.amount.replace(".", "")) != number(marked.amount):
                    raise Violation("dry run shows another amount", proposal)
                COUNTS["dry runs"] += 1
        if seen is not None and (seen.digest != proposal.digest or (seen.state not in _PENDING and seen != proposal)):
            is_same_end = (seen.digest, seen.state, seen.outcomes) == (
                proposal.digest,
                proposal.state,
                proposal.outcomes,
            )
            if not is_same_end and (attempt.start_s >= case.seen_s or proposal.state not in _PENDING):
                raise Violation("proposal changes", f"{seen} is now {proposal}")
        if seen is None or proposal.state > seen.state:
            case.seen, case.seen_s = proposal, self._cluster.loop.time()
        return proposal

    # The history's own writes.

    async def send_approved(self, request: Any, attempts: AsyncIterator[Attempt]) -> AsyncIterator[Attempt]:
        """Propose and approve a write, and then yield the `attempts` that send it directly."""
        outcomes = await self._approve(request) if self._rng.random() < 0.5 else None
        async for attempt in attempts:
            results = attempt.response.results if attempt.response and outcomes else ()
            for outcome, result in zip(outcomes or (), results, strict=False):
                names = outcome, Outcome(result.outcome).name
                is_stored = outcome in Outcome.__members__ and not any(name.startswith(ID_REUSED) for name in names)
                if result.outcome and is_stored and names[0] != names[1]:
                    raise Violation("proposal reports another outcome", f"{names} for {request}")
            yield attempt

    async def unlock(self, request: admin.UnlockPeriodRequest) -> bool:
        """Make one attempt to propose and approve an unlock, and return whether it is done."""
        try:
            async with asyncio.timeout(2 * ATTEMPT_S):
                return await self._approve(request) == ["APPLIED"]
        except TimeoutError:
            return False

    async def _approve(self, request: Any) -> list[str] | None:
        """Return the outcomes of a proposed write, or None if the write cannot be proposed or its proposal expires."""
        await self._prepare()
        kind = KINDS[type(request)]
        case = self._open_case(Plan.APPROVE, **{kind: request})
        if (proposal := self._note(case, await self._call(Caller.MAKER, case.request))) is None:
            return None
        case.decisions.append((Caller.CHECKER, _decide(proposal, approves=True)))
        self._approved_writes.append(case)
        if (proposal := self._note(case, await self._call(*case.decisions[0]))) is None:
            return None
        COUNTS[kind] += 1
        return list(proposal.outcomes) if proposal.state in _RAN else None

    # Cases.

    async def advance(self) -> None:
        """Let one case take its next step, whose calls are sent only once, or else play a customer's case."""
        await self._prepare()
        if self._customers and self._customers.unopened and self._rng.random() < CUSTOMER_CHANCE:
            await self._play_customer(self._customers, self._customers.unopened.pop())
            return
        waiting = [case for case in self._cases if not (case.decisions or case.is_busy or case.plan is Plan.EXPIRE)]
        if not waiting or self._rng.random() < 0.35:
            self._cases.append(case := self._draw_case())
        else:
            case = self._rng.choice(waiting)
        case.is_busy = True
        try:
            if case.seen is None:
                self._note(case, await self._try(Caller.MAKER, case.request))
            else:
                await self._decide(case, case.seen)
        finally:
            case.is_busy = False

    async def _play_customer(self, customers: Customers, account: bytes) -> None:
        """Propose a marked transfer and a chain through a new customer, and redact that customer."""
        rng, marker = self._rng, f"case-{next(self._numbers)}"
        await customers.open(account)
        (payer, payee), texts = rng.sample(ACCOUNTS, 2), {"description": f"text of {marker}"}
        transfers = [
            transfer(0, payer, payee, rng.randint(1, 1000), id=id_of(marker), **texts),
            transfer(0, payer, account, 1, id=id_of(f"{marker}-in"), flags=[TRANSFER_FLAG_LINKED], **texts),
            transfer(0, account, payee, 1, id=id_of(f"{marker}-out"), **texts),
        ]
        self._cases.append(case := self._open_case(Plan.APPROVE, transfers={"transfers": transfers}))
        case.request.reason, case.customer = f"reason of {marker}", account
        case.is_busy = True  # No step of `advance` may decide this case.
        if (proposal := self._note(case, await self._call(Caller.MAKER, case.request))) is None:
            return
        case.erasable_digest = proposal.digest
        if rng.random() < 0.3:
            await asyncio.gather(customers.redact(account), self._decide(case, proposal))
            return
        await customers.redact(account)
        await customers.wait_for_erasure([account], rng.choice(ERASURE_WAITS_S))
        if rng.random() < 0.6:  # Otherwise the next check decides the case, usually after a recovery.
            await self._decide(case, proposal)

    def _draw_case(self) -> Case:
        rng, marker = self._rng, f"case-{next(self._numbers)}"
        plan = rng.choices(list(Plan), (8, 2, 1, 1, 1, 1))[0]
        if rng.random() < 0.5:
            return self._open_case(plan, roles={"grant": [{"name": marker, "role": "read"}]})
        marked = transfer(0, *rng.sample(ACCOUNTS, 2), rng.randint(1, 1000), id=id_of(marker))
        return self._open_case(plan, transfers={"transfers": [marked]})

    async def _decide(self, case: Case, proposal: admin.Proposal) -> None:
        approval, rejection = _decide(proposal, approves=True), _decide(proposal, approves=False)
        if case.plan is Plan.WRONG_DIGEST:
            approval.digest = approval.digest[::-1]
        case.decisions = {
            Plan.RACE: [(Caller.CHECKER, approval), (Caller.MAKER, rejection)],
            Plan.REJECT: [(Caller.CHECKER, rejection)],
            Plan.SELF_APPROVE: [(Caller.MAKER, approval)],
        }.get(case.plan, [(Caller.CHECKER, approval)])
        router = self._rng.choice(self._cluster.routers)
        calls = [self._try(*decision, router.name) for decision in case.decisions]
        if case.has_approval and self._rng.random() < KILL_CHANCE:
            calls.append(self._kill(router))
        for attempt in filter(None, await asyncio.gather(*calls)):
            self._note(case, attempt)
        if case.seen is not None and case.seen.state == admin.PROPOSAL_STATE_DONE:
            for grant in case.request.command.roles.grant:
                self._cases.append(revocation := self._open_case(Plan.APPROVE, roles={"revoke": [grant]}))
                if revoked := self._note(revocation, await self._try(Caller.MAKER, revocation.request)):
                    await self._decide(revocation, revoked)

    async def _kill(self, router: Any) -> None:
        await asyncio.sleep(self._rng.uniform(0, KILL_DELAY_S_MAX))
        router.crash()
        await asyncio.sleep(RETRY_PAUSE_S)
        await self._cluster.start_routers()

    # Checks.

    def note_loss(self, loss: Loss) -> None:
        """Forget the states that a recovery may have lost."""
        for case in (*self._cases, *self._approved_writes):
            if case.seen_s >= loss.safe_until_s or (case.seen is not None and case.seen.state in _PENDING):
                case.ran_before_loss |= case.has_approval
            if case.seen_s >= loss.safe_until_s:
                case.seen, case.seen_s = None, math.inf

    async def check(self) -> None:
        """Check all cases on a repaired cluster, before and after their callers have repeated every request."""
        await self._cluster.start_routers()
        await self._prepare()
        await self._wait_for_routers()
        for case in (*self._cases, *self._approved_writes):
            read = await self._call(Caller.CHECKER, admin.ListProposalsRequest(id=case.request.id), is_repaired=True)
            if self._note(case, read) is None and case.seen is not None:
                raise Violation("proposal is lost", case.seen)
        await self._check_dry_run()
        await self._check_effects()
        if self._customers:
            await self._check_erasures(self._customers)
        for case in (*self._cases, *self._approved_writes):
            # A later first approval of an unlock would move the lock, which the history's own checks predict.
            if not case.request.command.HasField("unlock") or (case.seen and case.seen.state not in _PENDING):
                for caller, request in ((Caller.MAKER, case.request), *case.decisions):
                    self._note(case, await self._call(caller, request, is_repaired=True))
        await self._check_effects()
        for proposal in await self._list_pending():  # Make room, because a history can outlast the limit.
            case = next(filter(lambda case: case.request.id == proposal.id, self._cases), None)
            if case is None or case.decisions:
                await self._call(Caller.MAKER, _decide(proposal, approves=False), is_repaired=True)
        if self._controls:
            await self._controls.check()

    async def _check_dry_run(self) -> None:
        """Propose a marked transfer, and require a dry run of it. `_check_effects` shows that nothing has moved."""
        marked = transfer(0, *ACCOUNTS[:2], 7, id=id_of(f"case-{next(self._numbers)}"))
        self._cases.append(case := self._open_case(Plan.REJECT, transfers={"transfers": [marked]}))
        if self._note(case, await self._call(Caller.MAKER, case.request, is_repaired=True)) is None:
            return
        read = await self._call(Caller.SERVER, admin.ListProposalsRequest(id=case.request.id), is_repaired=True)
        proposal = self._note(case, read)
        if not proposal.HasField("dry_run"):
            raise Violation("open proposal has no dry run", proposal)
        case.decisions = [(Caller.CHECKER, _decide(proposal, approves=False))]
        self._note(case, await self._call(*case.decisions[0], is_repaired=True))

    async def _check_erasures(self, customers: Customers) -> None:
        """Erase all customers, and require that their proposals show nothing and have ended."""
        cases = [case for case in self._cases if case.erasable_digest]
        await customers.require_erasure([case.customer for case in cases])
        for case in cases:
            request = admin.ListProposalsRequest(id=case.request.id)
            proposal = self._note(case, await self._call(Caller.CHECKER, request, is_repaired=True))
            if proposal is None or proposal.digest != case.erasable_digest:
                continue
            if proposal.reason or proposal.HasField("command"):
                raise Violation("proposal outlasts its erasure", proposal)
            if proposal.state in _PENDING:
                raise Violation("erased proposal is pending", proposal)
            case.decisions = case.decisions or [(Caller.CHECKER, _decide(proposal, approves=True))]
            COUNTS[f"erased and {admin.ProposalState.Name(proposal.state).rpartition('_')[2].lower()}"] += 1

    async def _list_pending(self) -> list[admin.Proposal]:
        return list(
            (await self._call(Caller.SERVER, admin.ListProposalsRequest(), is_repaired=True)).response.proposals
        )

    async def _wait_for_routers(self) -> None:
        """Require that the routers finish every approved proposal by themselves."""
        deadline_s = self._cluster.loop.time() + WAIT_S_MAX
        while running := [item for item in await self._list_pending() if item.state == admin.PROPOSAL_STATE_APPROVED]:
            if self._cluster.loop.time() > deadline_s:
                raise Violation("approved proposal never ends", running[0])
            await asyncio.sleep(1.0)

    def _count_grants(self) -> Counter[str]:
        """Return how often each caller got its role in the journal that has the most such changes.

        A restore gives a group that ends early only the net change, so no single group has the whole history.
        """
        counts = Counter[str]()
        for replica in filter(None, (node.replica for node in self._cluster.nodes)):
            if (settings := replica.machine.ledger_state.settings) is not None:
                changes = read_settings_changes(replica.machine.store.journal, (0, *settings.changes))
                counts |= Counter(
                    name for change in changes for name, _, after in change.differences if after == "read"
                )
        return counts

    async def _check_effects(self) -> None:
        grant_counts, balances = self._count_grants(), Counter[bytes]()
        for case in self._cases:
            for grant in case.request.command.roles.grant:
                _check_runs(case, grant_counts[f"roles of {grant.name}"])
            for marked in case.request.command.transfers.transfers:
                (lookup,) = (await self._books.call(posting.GetTransfersRequest(ids=[marked.id]))).transfers
                _check_runs(case, int(lookup.HasField("stored")))
                if lookup.stored.outcome == Outcome.POSTED:
                    if lookup.stored.transfer.description != marked.description:
                        raise Violation("proposal runs with other texts", lookup.stored.transfer)
                    balances[marked.credit_account] += number(marked.amount) * (marked.credit_account in ACCOUNTS)
                    events = (await self._books.call(GetTransferHistoryRequest(id=marked.id))).events
                    _require_both_names({find_original_caller(event.asked_by) for event in events} - {""})
        accounts = (await self._books.call(posting.GetAccountsRequest(ids=ACCOUNTS))).accounts
        credited = {id: number(item.state.balances.credits_posted) for id, item in zip(ACCOUNTS, accounts, strict=True)}
        if Counter(credited) != balances:
            raise Violation("proposal runs twice", f"{credited} instead of {balances}")


def _check_runs(case: Case, run_count: int) -> None:
    state = None if case.seen is None else case.seen.state
    COUNTS["marked runs" if run_count else "marked non-runs"] += 1
    if run_count > 1:
        raise Violation("proposal runs twice", case.request)
    if run_count and not (case.has_approval and (state in _RAN or case.ran_before_loss)):
        raise Violation("proposal runs without its approval", f"{case.plan} has led to {case.seen}")
    if not run_count and state == admin.PROPOSAL_STATE_DONE and not case.ran_before_loss:
        raise Violation("finished proposal has no effect", case.request)


def _require_both_names(names: set[str]) -> None:
    for name in names:
        proposer, _, approver = name.partition(APPROVER_SEPARATOR)
        if not (is_same_caller("client/maker", proposer) and is_same_caller("client/checker", approver)):
            raise Violation("journal omits a caller", name)


def _decide(proposal: admin.Proposal, *, approves: bool) -> admin.DecideProposalRequest:
    decision = admin.PROPOSAL_DECISION_APPROVE if approves else admin.PROPOSAL_DECISION_REJECT
    return admin.DecideProposalRequest(
        id=proposal.id, digest=proposal.digest, decision=decision, reason="" if approves else _REJECTION_REASON
    )


def _is_final(attempt: Attempt) -> bool:
    return attempt.fault is None or attempt.fault.code in (*FINAL_CODES, faults.PERMISSION_DENIED)
