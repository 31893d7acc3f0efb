"""Runs a scenario of payments through PaymentService, and then judges every other RPC of that service.

1. Each result of PostPayments must have the status that its request and its outcome imply.
2. After the last audit, the bank gives each account a name and an owner with UpdateAccount.
3. The bank and a tenant read every account and statement, lists of payments, and the events, in small pages. The
   amounts must equal those of PostingService, which the other modes judge, and the ids must equal those of the model.
4. The tenant has roles for one owner, and must get no account, name, payment or event of another owner. A stranger
   has no role, and must be denied everything.
"""

import asyncio
import math
import random
from collections import Counter
from functools import partial
from typing import Any, Final
from unittest import mock

import grpc

from engine.access.authorization import PAYMENT_PREFIX, POSTING_PREFIX, AccessControl
from engine.access.caller_limits import CallerLimits, CallerRules
from engine.access.callers import CallerIdentity, FixedCaller, _SecuredMethod
from engine.access.owner_directory import OwnerDirectory
from engine.core.outcomes import Outcome
from engine.core.roles import Grant, OwnerGrant, Policy, Role, Roles
from engine.payments.handlers import PaymentHandlers
from engine.reading.subscriptions import Subscriptions
from engine.rpc.faults import NOT_FOUND, PERMISSION_DENIED, fault_from_rpc_error
from engine.rpc.grpc.server import wrap_unary_handler
from postingengine import EventKind
from postingengine.v1 import payment_pb2 as api
from postingengine.v1.finding_pb2 import ListAccountsRequest
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, ListEntriesRequest
from postingengine.v1.statement_pb2 import ENTRY_SIDE_DEBIT
from postingengine.v1.transfer_pb2 import RESERVATION_STATE_OPEN
from router.services.handlers import ServiceHandlers
from router.services.payments import post_payments
from router.subscriptions import SubscribeHandler
from tests.checker.caller import ATTEMPT_S, FINAL_CODES, GIVE_UP_S, Attempt, call, read_pages
from tests.checker.history import History, Request
from tests.checker.lifecycle.events import QUIET_S, _ReplicaStream, read_events
from tests.checker.payments import runner as payments
from tests.checker.payments.commands import Payment, PostPayments, _spell, parse_amount
from tests.checker.payments.results import read_name
from tests.checker.scenario import Scenario
from tests.checker.services.model import Line, ServiceModel, merge_lines
from tests.checker.violations import Violation, require_equal
from tests.equality.cluster import ROUTER, Cluster
from tests.equality.names import id_of, name_of
from tests.equality.play import number
from tests.simulation.groups.node import RouterNode
from tests.simulation.groups.wire import CLIENTS, Context, SimulatedClient

BANK, TENANT, STRANGER = "the bank", "a tenant", "a stranger"
OWN, FOREIGN = "cards", "bank"
ROLES: Final = Roles(
    1, Policy.ENFORCED, tuple(Grant(BANK, role) for role in (Role.ADMIN, Role.READ, Role.ACCOUNTS))
).with_owner_grants([OwnerGrant(TENANT, role, 0, OWN) for role in (Role.READ, Role.ACCOUNTS)])
STATUSES: Final = {"pay": "POSTED", "commit": "POSTED", "release": "RELEASED", "refund": "REFUNDED"}
COUNTS: Final = Counter[tuple[str, str]]()
"""The number of compared items by caller and kind, which shows that seeds reach them."""


def run_services(scenario: Scenario, seed: int) -> list[History]:
    """Run a scenario of the mode `payments`."""
    run_router = RouterNode._run

    async def start_router(router: RouterNode, process: Any) -> None:
        await run_router(router, process)
        handlers = router.wire.endpoints[router.name]._handlers
        handlers["PostPayments"] = partial(post_payments, handlers["PostPayments"])

    with (
        mock.patch.object(RouterNode, "_run", start_router),
        mock.patch.multiple(payments, _PaymentRecorder=_Recorder, _PaymentAuditor=partial(_Auditor, seed)),
    ):
        return payments.run_payments(scenario, seed)


class _Recorder(payments._PaymentRecorder):
    def _record(self, request: Request, attempt: Attempt) -> None:
        if isinstance(command := request.operation.command, PostPayments) and attempt.response:
            for payment, result in zip(command.payments, attempt.response.results, strict=True):
                expected = _expect_status(payment, Outcome(result.outcome).name, is_dry_run=command.is_dry_run)
                require_equal("status of a result", api.ResultStatus.Name(result.status), f"RESULT_STATUS_{expected}")
        super()._record(request, attempt)


def _expect_status(payment: Payment, outcome: str, *, is_dry_run: bool) -> str:
    has_effect = outcome in ("POSTED", "RESERVATION_PREVENTED")
    if outcome == "UNSPECIFIED":
        return outcome
    if is_dry_run:
        return "DRY_RUN_PASSED" if has_effect else "DRY_RUN_FAILED"
    return STATUSES.get(payment.action, "RESERVED") if has_effect else "REFUSED"


class _Auditor(payments._PaymentAuditor):
    def __init__(self, seed: int, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._rng = random.Random(f"services {seed}")

    async def audit(self, *, is_last: bool = False) -> None:
        await super().audit(is_last=is_last)
        if is_last:
            model = ServiceModel(step.chain for step in self._history.steps if step.chain)
            await _ServiceAudit(self._cluster, model, self._rng).run()


def _secure_service(router: RouterNode, caller: str) -> dict[str, Any]:
    """Return the handlers of PaymentService as a secure router serves them to a caller, by RPC name."""
    limits, posting = router.config.limits, dict(router.wire.endpoints[router.name]._handlers)
    access = AccessControl("", lambda: ROLES)
    owners = OwnerDirectory(router.posting.add_balances.__self__.read, access.owner_numbers)
    rules = CallerRules(access, CallerLimits(limits, router.wire.loop.time), owners)

    def secure(prefix: str, handlers: dict[str, Any]) -> dict[str, Any]:
        identity = FixedCaller(CallerIdentity(caller, is_member=False))
        return {
            rpc: _SecuredMethod(prefix + rpc, handler, posting["GetAccounts"], identity, rules).handler()
            for rpc, handler in handlers.items()
        }

    posting |= (payment_handlers := PaymentHandlers(limits, router.groups)).handlers()
    events = Subscriptions(SubscribeHandler(router.posting.buckets._directory, limits, owners).stream_events)
    unary = {rpc: grpc.unary_unary_rpc_method_handler(handler) for rpc, handler in posting.items()}
    secured = secure(POSTING_PREFIX, unary | {"Subscribe": events.handler()})
    payment_handlers.connect(posting, {rpc: handler.unary_unary for rpc, handler in secured.items()})
    (service := ServiceHandlers(limits, posting)).connect(secured)
    methods = {
        rpc: grpc.unary_unary_rpc_method_handler(wrap_unary_handler(handler, router.calls))
        for rpc, handler in service.handlers().items()
    }
    methods["FollowEvents"] = grpc.unary_stream_rpc_method_handler(service.follow_events)
    return {
        rpc: handler.unary_unary or handler.unary_stream for rpc, handler in secure(PAYMENT_PREFIX, methods).items()
    }


class _Follower(Context):
    """The caller's end of a FollowEvents call."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster.wire, CLIENTS, math.inf, ())
        self.events: list[api.LedgerEvent] = []

    def time_remaining(self) -> None:
        return None

    async def write(self, data: bytes) -> None:
        self.events += api.FollowEventsResponse.FromString(data).events


class _ServiceAudit:
    """Judges an idle cluster. Its methods raise `Violation`."""

    def __init__(self, cluster: Cluster, model: ServiceModel, rng: random.Random) -> None:
        self._cluster, self._model, self._rng, self._router = cluster, model, rng, cluster.routers[0]
        self._handlers = self._router.wire.endpoints[ROUTER]._handlers
        self._owners, self._statuses = dict[str, str](), dict[str, int]()

    async def run(self) -> None:
        for caller in (BANK, TENANT, STRANGER):
            handlers = self._router.process.context.run(_secure_service, self._router, caller)
            self._handlers |= {f"{caller} {rpc}": handler for rpc, handler in handlers.items()}
        await self._name_accounts()
        for id in self._model.requests:
            if (payment := await self._call(BANK, "GetPayment", id=_spell(id))) != NOT_FOUND:
                self._statuses[id] = payment.status
        for caller in (BANK, TENANT):
            readable = {name: caller == BANK or owner == OWN for name, owner in self._owners.items()}
            for account in readable:
                await self._check_account(caller, account, readable)
            await self._check_lists(caller, readable)
            await self._check_events(caller, readable)
        await self._check_denials()

    async def _call(self, caller: str, rpc: str, **fields: Any) -> Any:
        """Return the response of an RPC, or the code of its final fault."""
        request, deadline_s = getattr(api, f"{rpc}Request")(**fields), self._cluster.loop.time() + GIVE_UP_S
        while True:
            try:
                return await self._cluster.call(f"{caller} {rpc}", request, getattr(api, f"{rpc}Response"), ATTEMPT_S)
            except grpc.aio.AioRpcError as error:
                if (fault := fault_from_rpc_error(error)) and fault.code in (*FINAL_CODES, PERMISSION_DENIED):
                    return fault.code
                if self._cluster.loop.time() > deadline_s:
                    raise Violation(f"{rpc} fails", fault) from None
            await asyncio.sleep(0.1)

    async def _read_pages(self, caller: str, rpc: str, field: str, **fields: Any) -> list[Any]:
        items, token = [], None
        while token != "":
            size = self._rng.choice((1, 2, 5, 20))
            if isinstance(page := await self._call(caller, rpc, page_size=size, page_token=token, **fields), int):
                raise Violation("allowed request fails", f"{rpc} {fields} of {caller} got the code {page}")
            require_equal(f"size of a page of {rpc}", min(len(getattr(page, field)), size), len(getattr(page, field)))
            items, token = [*items, *getattr(page, field)], page.next_page_token
        return items

    async def _name_accounts(self) -> None:
        accounts = await read_pages(self._cluster, ROUTER, ListAccountsRequest(), "accounts", 0)
        # In a seed with owners, `tests.checker.owners` must not find further accounts of its intruder.
        draws = (FOREIGN,) if any(listed.state.account.owner for listed in accounts) else (OWN, OWN, FOREIGN)
        for listed in accounts:
            name, state = name_of(listed.state.account.id), listed.state
            owner = self._owners[name] = state.account.owner or self._rng.choice(draws)
            fields = {"account": _spell(name), "expected_version": state.version}
            result = await self._call(
                BANK, "UpdateAccount", id=f"name:{name}", settings={"name": name, "owner": owner}, **fields
            )
            require_equal("outcome of an update", getattr(result, "outcome", result), Outcome.ACCOUNT_UPDATED)

    async def _check_account(self, caller: str, name: str, readable: dict[str, bool]) -> None:
        account = await self._call(caller, "GetAccount", id=_spell(name))
        if not readable[name]:
            statement = await self._call(caller, "ListStatementLines", account=_spell(name))
            listed = await self._call(caller, "ListPayments", account=_spell(name))
            require_equal("reads of another owner's account", [account, statement, listed], [PERMISSION_DENIED] * 3)
            return
        expected, model, balance = [], self._model, 0
        for entry in await read_pages(self._cluster, ROUTER, ListEntriesRequest(account=id_of(name)), "entries", 0):
            leg, amount = (
                name_of(entry.transfer_id),
                number(entry.amount) * (-1 if entry.side == ENTRY_SIDE_DEBIT else 1),
            )
            ids = model.find_payment(leg), model.find_request(leg), leg, name_of(entry.counter_account)
            expected.append(Line(*ids, amount, balance := balance + amount))
        require_equal("account", (account.settings.name, parse_amount(account.balance)), (name, balance))
        for merges in (False, True):
            step = self._rng.choice((1, -1))
            fields = {"account": _spell(name), "one_line_per_payment": merges, "newest_first": step < 0}
            observed = []
            for line in await self._read_pages(caller, "ListStatementLines", "lines", **fields):
                ids = [*map(read_name, (line.payment_id, line.request_id, line.leg_id, line.counter_account))]
                require_equal("name in a statement", line.counter_account_name, ids[-1] * readable.get(ids[-1], False))
                observed.append(Line(*ids, parse_amount(line.amount), parse_amount(line.balance)))
            require_equal("statement lines", observed[::step], merge_lines(expected) if merges else expected)
            COUNTS[caller, "lines"] += len(expected)

    async def _check_lists(self, caller: str, readable: dict[str, bool]) -> None:
        accounts = ["", *(name for name, is_readable in readable.items() if is_readable)]
        statuses = sorted(set(self._statuses.values()))
        searches = [(account, 0) for account in ["", *self._rng.sample(accounts, min(3, len(accounts)))]]
        for account, status in searches + [(self._rng.choice(accounts), status) for status in statuses]:
            found = await self._read_pages(caller, "ListPayments", "payments", account=_spell(account), status=status)
            expected = self._model.list_payments(account, readable) & self._statuses.keys()
            expected = sorted(id for id in expected if status in (0, self._statuses[id]))
            if account and status == api.PAYMENT_STATUS_RESERVED:
                expected = [id for id in expected if await self._has_open_leg(id, account)]
            subject = f"payments of {account or 'all accounts'} with the status {status}"
            require_equal(
                "list of payments", {subject: sorted(read_name(item.id) for item in found)}, {subject: expected}
            )
            for leg in (leg for payment in found for leg in payment.legs):
                names = [name * readable[name] for name in map(read_name, (leg.debit, leg.credit))]
                require_equal("names in a payment", [leg.debit_name, leg.credit_name], names)
            COUNTS[caller, "payments"] += len(expected)

    async def _has_open_leg(self, payment: str, account: str) -> bool:
        ids = [id_of(leg.id) for leg in self._model.requests[payment] if account in (leg.debit, leg.credit)]
        results = (await call(self._cluster, ROUTER, GetTransfersRequest(ids=ids))).transfers
        return any(result.stored.reservation_state == RESERVATION_STATE_OPEN for result in results)

    async def _check_events(self, caller: str, readable: dict[str, bool]) -> None:
        expected, refused, model = {}, set[str](), self._model
        for event in (event for batch in await read_events(self._cluster) for event in batch):
            if event.kind in (EventKind.SETTINGS, EventKind.CREATE_ACCOUNT, EventKind.UPDATE_ACCOUNT):
                continue
            if readable[name_of(event.debit)] or readable[name_of(event.credit)]:
                leg = name_of(event.id)
                request = "" if event.kind is EventKind.EXPIRE else model.find_request(leg)
                expected[event.event_id] = leg, request, model.find_payment(leg), event.amount * event.posted
                refused |= set() if event.posted else {event.event_id}
        events = await self._follow(caller, start_time="1970-01-01T00:00:00Z")
        if events:
            count = self._rng.randint(1, len(events))
            events = events[:count] + await self._follow(caller, cursor=events[count - 1].cursor)
        observed = []
        for event in (event for event in events if event.HasField("payment")):
            leg, request, payment = map(
                read_name, (event.payment.leg.id, event.payment.request_id, event.payment.payment_id)
            )
            if event.id in refused and payment == request:  # The group of a refusal need not store its original.
                payment = model.find_payment(leg)
            observed.append((event.id, (leg, request, payment, parse_amount(event.payment.leg.amount))))
        require_equal("events of the service", sorted(observed), sorted(expected.items()))
        COUNTS[caller, "events"] += len(expected)

    async def _follow(self, caller: str, **fields: Any) -> list[api.LedgerEvent]:
        follower, request, count = _Follower(self._cluster), api.FollowEventsRequest(with_refusals=True, **fields), -1

        def open_stream(_client: Any, address: str, _method: str, data: bytes, _metadata: Any) -> Any:
            return _ReplicaStream(self._cluster, address, data)

        with mock.patch.object(SimulatedClient, "stream", open_stream):
            task = self._router.process.spawn(
                self._handlers[f"{caller} FollowEvents"](request.SerializeToString(), follower)
            )
            while count != (count := len(follower.events)):
                await asyncio.sleep(2 * QUIET_S)
            if task.done():
                raise Violation("FollowEvents fails", repr(task.exception())) from task.exception()
            task.cancel()
        return follower.events

    async def _check_denials(self) -> None:
        new, account = {"id": "name:new", "ledger": "EUR"}, _spell(next(iter(self._owners)))
        requests = [
            (STRANGER, "GetAccount", {"id": account}),
            (STRANGER, "ListPayments", {}),
            (STRANGER, "CreateAccount", new | {"settings": {"owner": OWN}}),
            (TENANT, "CreateAccount", new | {"settings": {"owner": FOREIGN}}),
            *(
                (TENANT, "UpdateAccount", new | {"account": _spell(name), "expected_version": 1})
                for name, owner in self._owners.items()
                if owner != OWN
            ),
        ]
        for caller, rpc, fields in requests:
            require_equal(f"{rpc} of {caller}", await self._call(caller, rpc, **fields), PERMISSION_DENIED)
        created = await self._call(TENANT, "CreateAccount", settings={"owner": OWN}, **new)
        require_equal("a tenant's new account", getattr(created, "outcome", created), Outcome.ACCOUNT_CREATED)
