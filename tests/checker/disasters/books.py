"""Sends writes, and checks their responses against each other and against the books.

Callers run concurrently and recoveries lose writes, so no model predicts an outcome here. Each journal is validated
against the model at the end of a run.
"""

import asyncio
import math
from collections import Counter
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

from chaos.generator.limits import REQUEST_ITEMS_MAX
from chaos.generator.operations import Batch, Lock, Opening, Update, Write, legs_of
from engine.core.formats.records import Flag, Kind
from engine.core.outcomes import Outcome
from engine.rpc.faults import Reason, fault_from_status
from postingengine.v1 import posting_service_pb2 as api
from postingengine.v1.admin_service_pb2 import AuditRequest, ListOpenRequest, ReadBookSettingsRequest
from postingengine.v1.totals_pb2 import GetTotalsRequest
from postingengine.v1.transfer_pb2 import RESERVATION_STATE_OPEN
from tests.checker.caller import Attempt, omits_amount, send_until_final
from tests.checker.disasters.cluster import WAIT_S_MAX, DisasterCluster
from tests.checker.disasters.recovery import Loss
from tests.checker.model import MOVING_KINDS, Item, list_ids
from tests.checker.period_locks import format_last_day, is_locked, try_to_move_lock
from tests.checker.responses import ID_REUSED, build_message
from tests.checker.scenario import Operation
from tests.checker.violations import Violation
from tests.equality.cluster import OTHER_ROUTER, ROUTER
from tests.equality.play import id_of, number, signed

SETTLE_S_MAX: Final = 30.0
"""The time within which a repaired cluster must finish its open transactions."""
TOTALS: Final = ("debits_posted", "credits_posted", "debits_reserved", "credits_reserved")


class Response(NamedTuple):
    """The permanent part of the response to an item."""

    outcomes: tuple[str, ...]
    moved: tuple[int, ...] = ()
    booked_ns: tuple[int, ...] = ()

    @property
    def is_posted(self) -> bool:
        return Outcome.POSTED.name in self.outcomes


class Books:
    """The writes of one history, and the responses that their callers have received."""

    def __init__(self, cluster: DisasterCluster) -> None:
        self._cluster = cluster
        self.writes: dict[Write, None] = {}
        """All writes, in the order in which they were first sent."""
        self.responses: dict[Item, Response] = {}
        self._acknowledged_s: dict[Item, float] = {}
        self._restored_items = set[Item]()
        """The acknowledged items that must have survived a recovery, until they are resent."""
        self._lock: Lock | None = Lock(0)
        """The period lock that every group must have, or None if its last change is unfinished or may be lost."""
        self._locked_s, self._is_moving_lock = -math.inf, False
        self._locked_chains = set[Item]()
        """The chains that were first sent under `_lock`, and whose value dates it covers."""

    def _send(self, request: Any, cancel_s: float = 0.0) -> Any:
        routers = self._cluster.rng.sample((ROUTER, OTHER_ROUTER), 2)
        return send_until_final(self._cluster, routers, request, cancel_s=cancel_s)

    async def write(self, operation: Operation) -> None:
        """Send a write until it has a final response, or only once if its caller gives up. Raises `Violation`."""
        if isinstance(write := operation.command, Batch) and self._lock is not None:
            sent_ids = {leg.id for earlier in self.writes for leg in legs_of(earlier)}
            new_chains = (chain for chain in write.chains if chain[0].id not in sent_ids)
            self._locked_chains.update(chain for chain in new_chains if is_locked(chain, self._lock))
        self.writes[write] = None
        async for attempt in self._send(build_message(write), operation.cancel_ms / 1000):
            self._check_attempt(write, attempt)
            if operation.is_sent_once:
                return

    async def move_lock(self, lock: Lock) -> None:
        """Make one attempt to move the period lock, unless another attempt is running."""
        if self._is_moving_lock:
            return
        # A failed change can still arrive after the next one, so the lock then stays unknown.
        was_known, self._lock, self._is_moving_lock = self._lock is not None, None, True
        self._locked_chains.clear()
        try:
            if await try_to_move_lock(self._cluster, ROUTER, lock) and was_known:
                self._lock, self._locked_s = lock, self._cluster.loop.time()
        finally:
            self._is_moving_lock = False

    def forget_lock(self) -> None:
        """Stop predicting the period lock, because another caller moves it."""
        self._lock = None
        self._locked_chains.clear()

    async def check_lock(self) -> None:
        """Require that every group has the last period lock, if that is known. Raises `Violation`."""
        if self._lock is not None:
            await self._require_eventually(partial(self._find_wrong_lock, format_last_day(self._lock)))

    async def _find_wrong_lock(self, last_day: str) -> Violation | None:
        settings = (await self.call(ReadBookSettingsRequest())).settings
        is_right = settings.locked_through == last_day and not settings.unreachable
        return None if is_right else Violation("period lock is lost", f"{settings} instead of {last_day!r}")

    async def write_promptly(self, write: Write) -> None:
        """Send a write to a repaired cluster. Raises `Violation` unless it has a final response within a minute."""
        self.writes[write] = None
        await self.call(build_message(write), write)

    async def call(self, request: Any, write: Write | None = None) -> Any:
        """Return the final response of a repaired cluster. Raises `Violation` after a minute."""
        deadline_s = self._cluster.loop.time() + WAIT_S_MAX
        async for attempt in self._send(request):
            if write is not None:
                self._check_attempt(write, attempt)
            if attempt.fault and (self._cluster.loop.time() > deadline_s or (attempt.is_final and write is None)):
                raise Violation(f"{type(request).__name__.removesuffix('Request')} fails", f"{attempt.fault} {write}")
        return attempt.response

    def _check_attempt(self, write: Write, attempt: Attempt) -> None:
        results = list(attempt.response.results) if attempt.response else []
        faults = [attempt.fault, *(fault_from_status(result.fault) for result in results if result.HasField("fault"))]
        for fault in filter(None, faults):
            if fault.reason == Reason.MOMENT_UNKNOWN:
                raise Violation("write is rejected because times differ", fault)
        remaining_results = iter(results)
        for item in (write.chains if isinstance(write, Batch) else [write]) if results else ():
            own_results = list(islice(remaining_results, len(list_ids(item))))
            if not any(result.HasField("fault") or omits_amount(result) for result in own_results):
                self._note_response(item, own_results)

    def _note_response(self, item: Item, results: list[Any]) -> None:
        response = Response(tuple(Outcome(result.outcome).name for result in results))
        if any(outcome.startswith(ID_REUSED) for outcome in response.outcomes):
            response = Response((ID_REUSED,))  # Nothing is stored, so the details depend on the ids that are in use.
        elif response.is_posted:
            if len(set(response.outcomes)) > 1:
                raise Violation("chain is posted in part", f"{list_ids(item)} has {response}")
            if item in self._locked_chains:
                raise Violation("locked period changes", f"{list_ids(item)} has {response}")
            moved, booked_ns = zip(*((number(result.moved), result.timestamp) for result in results), strict=True)
            response = response._replace(moved=moved, booked_ns=booked_ns)
        first = self.responses.setdefault(item, response)
        self._acknowledged_s.setdefault(item, self._cluster.loop.time())
        if response != first:
            kind = "recovery loses a write" if item in self._restored_items else "outcome changes"
            raise Violation(kind, f"{list_ids(item)} had {first}, and now has {response}")
        self._restored_items.discard(item)

    def note_loss(self, loss: Loss) -> None:
        """Forget the responses that a recovery may have lost."""
        for item, acknowledged_s in list(self._acknowledged_s.items()):
            if loss.may_include(map(id_of, list_ids(item)), acknowledged_s):
                del self.responses[item], self._acknowledged_s[item]
        self._restored_items = set(self.responses)
        if self._locked_s >= loss.safe_until_s:
            self.forget_lock()

    async def resend_all(self) -> None:
        """Resend every write in the original order, as the manual prescribes after a recovery."""
        for write in list(self.writes):
            await self.write_promptly(write)

    async def check_balance(self) -> None:
        """Require that each group balances, and that the transit accounts cancel out after all transactions end."""
        await self._require_eventually(self._find_open_transactions)
        await self._require_eventually(self._find_imbalance)

    async def check_accounts(self) -> None:
        """Require that each account holds exactly its posted transfers. Every write must have a final response."""
        await self.check_balance()
        await self._require_eventually(self._find_wrong_account)
        await self.call(GetTotalsRequest(ledger=1))

    async def _require_eventually(self, find_violation: Any) -> None:
        """Repeat a check for `SETTLE_S_MAX`, because an expiry or a move between buckets can overlap its reads."""
        deadline_s, pause_s = self._cluster.loop.time() + SETTLE_S_MAX, 0.1
        while violation := await find_violation():
            if self._cluster.loop.time() > deadline_s:
                raise violation
            await asyncio.sleep(pause_s := min(2 * pause_s, 2.0))

    async def _find_open_transactions(self) -> Violation | None:
        chains = (await self.call(ListOpenRequest())).chains
        return Violation("transaction stays open", [chain.id.rstrip(b"\0") for chain in chains]) if chains else None

    async def _find_imbalance(self) -> Violation | None:
        sums = Counter[str]()
        for audit in (await self.call(AuditRequest())).groups:
            group = audit.read_at.group
            for trial in audit.trial_balances:
                subject = f"group {group}, ledger {trial.ledger}"
                sums[subject] = number(trial.debits_posted) - number(trial.credits_posted)
            for transit in audit.transit_balances:
                sums[f"groups {sorted((group, transit.peer_group))}, ledger {transit.ledger}"] += signed(
                    transit.balance
                )
        differences = {subject: amount for subject, amount in sums.items() if amount % (1 << 128)}
        return Violation("books do not balance", differences) if differences else None

    async def _find_wrong_account(self) -> Violation | None:
        expected = await self._compute_totals()
        openings = [item for item in self.responses if isinstance(item, Opening)]
        response = await self.call(api.GetAccountsRequest(ids=[id_of(opening.name) for opening in openings]))
        # Only FORCE can take an account beyond its limit, and an update can set a limit that is exceeded.
        exempt = {
            name
            for chain in self.responses
            for leg in (chain if isinstance(chain, tuple) else ())
            if leg.flags & Flag.FORCE
            for name in (leg.debit, leg.credit)
        }
        exempt |= {write.name for write in self.writes if isinstance(write, Update)}
        for opening, account in zip(openings, response.accounts, strict=True):
            name, balances = opening.name, account.state.balances
            observed = [number(getattr(balances, total)) for total in TOTALS]
            if observed != (totals := [expected[name, total] for total in TOTALS]):
                return Violation("account differs from its transfers", f"{name} has {observed} instead of {totals}")
            if opening.limit and name not in exempt and signed(balances.available) < 0:
                return Violation("account exceeds its limit", f"{name} has {observed}")
        return None

    async def _compute_totals(self) -> Counter[tuple[str, str]]:
        """Return the `TOTALS` that each account must have, from the responses and the open reservations."""
        totals, reservations, posted_ids = Counter[tuple[str, str]](), [], set[str]()
        for chain, response in self.responses.items():
            for leg, moved in zip(chain, response.moved, strict=True) if response.is_posted else ():
                if leg.id in posted_ids:
                    raise Violation("id is posted twice", leg.id)
                posted_ids.add(leg.id)
                if leg.kind == Kind.RESERVE:
                    reservations.append(leg)
                elif leg.kind in MOVING_KINDS:
                    debit, credit = (leg.credit, leg.debit) if leg.kind == Kind.REVERSE else (leg.debit, leg.credit)
                    totals[debit, "debits_posted"] += moved
                    totals[credit, "credits_posted"] += moved
        for first in range(0, len(reservations), REQUEST_ITEMS_MAX):
            legs = reservations[first : first + REQUEST_ITEMS_MAX]
            lookups = (await self.call(api.GetTransfersRequest(ids=[id_of(leg.id) for leg in legs]))).transfers
            for leg, lookup in zip(legs, lookups, strict=True):
                if lookup.stored.reservation_state == RESERVATION_STATE_OPEN:
                    totals[leg.debit, "debits_reserved"] += number(lookup.stored.remaining)
                    totals[leg.credit, "credits_reserved"] += number(lookup.stored.remaining)
        return totals
