"""Gives the accounts of any scenario owners, and sends its requests as callers that are limited to those owners.

1. Each account has an intended owner. Most get it at their creation, and the others with an update of the scenario.
   The first four accounts cover all owners, so that every seed has the accounts for each attempt of the intruder.
2. The caller `SERVICE` has every role for every owner. It sends each request whose owners and originals the cluster has
   acknowledged, and must never be denied. The mode's own model checks its responses.
3. Before that, the caller `INTRUDER` sends the parts of the request that its grants forbid, and must be denied. Its
   transfers have the scenario's ids with another code, so a stored outcome or claim gives the scenario a conflict.
4. After an account command, the intruder tries to read the statement of another owner's account.
5. After a transfer, the intruder tries to reverse or commit it, and to pay a fee and take it back in one chain.
6. After a freeze or a block, the caller `TENANT`, which has the role `manage` for every owner, tries to lift it.
   It also tries to remove each new annotation, which is the bank's, because the service may annotate all transfers.
"""

import random
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import islice
from typing import Any, Final
from unittest import mock

import grpc

from engine.access.authorization import POSTING_PREFIX, AccessControl
from engine.access.caller_limits import CallerLimits, CallerRules
from engine.access.callers import CallerIdentity, _SecuredMethod
from engine.access.owner_directory import OwnerDirectory
from engine.core.formats.record_objects import pack, unpack
from engine.core.formats.records import DEPENDENT_KINDS, Flag, Kind
from engine.core.outcomes import Outcome, took_effect
from engine.core.roles import CREDIT_ROLES, PER_OWNER_ROLES, Grant, OwnerGrant, Policy, Role, Roles
from engine.messages.batch import read_batch
from engine.rpc.faults import NOT_FOUND, CallFailed, Reason, fault_from_rpc_error, fault_from_status
from postingengine.v1 import posting_service_pb2 as api
from postingengine.v1.annotation_pb2 import (
    ANNOTATION_OUTCOME_APPLIED,
    AnnotateTransfersRequest,
    AnnotateTransfersResponse,
)
from postingengine.v1.finding_pb2 import ListAccountsRequest, ListAccountsResponse, ListTransfersResponse
from tests.checker.violations import Violation, require_equal
from tests.equality.cluster import OTHER_ROUTER, ROUTER
from tests.simulation.groups.node import RouterNode
from tests.simulation.groups.wire import CLIENTS, Wire

FIRST_OWNER_SEED: Final = 50_001
"""The first seed with owners. Lower seeds have none, because tests rely on their timing."""
SERVICE, INTRUDER, TENANT = CLIENTS, "intruder", "tenant"
"""The service has the name that the journal records for the other requests."""
OWN, CREDITED, FOREIGN = OWNERS = "cards", "fees", "bank"
"""The owners for which the intruder has every role, may only credit, and has no role."""
OWNER_DRAWS: Final = (OWN, *OWNERS)
ROLES: Final = Roles(
    1, Policy.ENFORCED, (Grant("operator", Role.ADMIN), Grant(SERVICE, Role.ANNOTATE))
).with_owner_grants(
    [
        *(OwnerGrant(SERVICE, role, 0, owner) for role in PER_OWNER_ROLES for owner in OWNERS),
        *(OwnerGrant(TENANT, role, 0, owner) for role in (Role.MANAGE, Role.ANNOTATE) for owner in OWNERS),
        *(OwnerGrant(INTRUDER, role, 0, OWN) for role in PER_OWNER_ROLES),
        *(OwnerGrant(INTRUDER, role, 0, CREDITED, credit_only=True) for role in CREDIT_ROLES),
    ]
)
LATE_OWNER_CHANCE: Final = 0.15
INTRUSION_S_MAX: Final = 0.1
ACCOUNT_READS: Final = ("ListEntries", "GetBalanceAt", "ListTransfers", "ListAccountChanges")
TRANSFER_READS: Final = ("GetTransferHistory", "GetChain")
OWNER_FAULTS: Final = (Reason.OWNER_DIFFERS, Reason.CALL_UNKNOWN, Reason.REQUEST_INVALID)
COUNTS: Final = Counter[tuple[str, str]]()
"""The number of checked calls by caller and RPC, which shows that seeds reach them."""
_METHODS: Final = api.DESCRIPTOR.services_by_name["PostingService"].methods_by_name


@contextmanager
def limit_callers(seed: int) -> Iterator[None]:
    """Add owners and limited callers to each simulated cluster inside the block, from `FIRST_OWNER_SEED` on."""
    if seed < FIRST_OWNER_SEED:
        yield
        return
    deliver, run_router, clients = Wire.call, RouterNode._run, list[_LimitedClient]()

    async def start_router(router: RouterNode, process: Any) -> None:
        await run_router(router, process)
        _add_limited_handlers(router)
        if not clients or clients[0].wire is not router.wire:
            clients[:] = [_LimitedClient(router.wire, partial(deliver, router.wire, CLIENTS), seed)]
        clients[0].note_cluster(router.config.cluster_id)

    async def call(
        wire: Wire, caller: str, address: str, rpc: str, data: bytes, timeout_s: float, metadata: Any
    ) -> bytes:
        if caller != CLIENTS or address not in (ROUTER, OTHER_ROUTER) or rpc not in _METHODS or not clients:
            return await deliver(wire, caller, address, rpc, data, timeout_s, metadata)
        return await clients[0].call(address, rpc, data, wire.loop.time() + timeout_s)

    with mock.patch.object(Wire, "call", call), mock.patch.object(RouterNode, "_run", start_router):
        yield


class _FixedAuthenticator:
    def __init__(self, name: str) -> None:
        self._identity = CallerIdentity(name, is_member=False)

    def is_plain_text_call(self, _: object) -> bool:
        return False

    def authenticate(self, _: object) -> CallerIdentity:
        return self._identity


def _add_limited_handlers(router: RouterNode) -> None:
    """Serve each RPC also under the name "CALLER RPC", behind the access control of a secure router."""
    handlers, access = router.wire.endpoints[router.name]._handlers, AccessControl("", lambda: ROLES)
    owners = OwnerDirectory(router.posting.add_balances.__self__.read, access.owner_numbers)
    rules = CallerRules(access, CallerLimits(router.config.limits, router.wire.loop.time), owners)
    for rpc in handlers.keys() & _METHODS.keys():
        for caller in (SERVICE, INTRUDER, TENANT):
            handler = grpc.unary_unary_rpc_method_handler(handlers[rpc])
            method = _SecuredMethod(POSTING_PREFIX + rpc, handler, None, _FixedAuthenticator(caller), rules)
            handlers[f"{caller} {rpc}"] = method.handler().unary_unary


class _LimitedClient:
    """Stands between the scenario's callers and the routers of one cluster. Its methods raise `Violation`."""

    def __init__(self, wire: Wire, deliver: Any, seed: int) -> None:
        self.wire, self._deliver, self._seed, self._cluster_id = wire, deliver, seed, ""
        self._owners, self._first_owners = dict[bytes, str](), random.Random(f"owners {seed}").sample(OWNER_DRAWS, 4)
        self._owned, self._created_with_owner = set[bytes](), set[bytes]()
        self._accounts_by_transfer = dict[bytes, tuple[bytes, bytes]]()
        self._attempted_accounts = dict[bytes, set[tuple[bytes, bytes]]]()
        """The accounts with which each transfer id was ever sent, because a scenario may reuse an id."""

    def note_cluster(self, cluster_id: str) -> None:
        """Forget the acknowledgements after a restore, which may have lost them."""
        if cluster_id != self._cluster_id:
            self._cluster_id, self._owned, self._accounts_by_transfer = cluster_id, set(), {}

    async def call(self, router: str, rpc: str, data: bytes, deadline_s: float) -> bytes:
        """Return the response to a request of the scenario. Raises `grpc.aio.AioRpcError`."""
        send, request = partial(self._send, router, rpc, deadline_s), _parse(_METHODS[rpc].input_type, data)
        if rpc == "PostTransfers":
            return await self._post(send, data)
        if rpc in ("CreateAccounts", "UpdateAccounts"):
            response = await self._command(send, request)
            for account in [account for account, owner in self._owners.items() if owner != OWN][-1:]:
                statement = api.ListEntriesRequest(account=account).SerializeToString()
                await self._intrude(partial(self._send, router, "ListEntries", deadline_s), statement)
            return response
        accounts = [request.account] if rpc in ACCOUNT_READS and request.account else []
        accounts += request.ids if rpc == "GetAccounts" else []
        ids = [request.id] if rpc in TRANSFER_READS else list(request.ids) if rpc == "GetTransfers" else []
        ids += [change.transfer for change in request.changes] if rpc == "AnnotateTransfers" else []
        if rpc == "ListTransfers" and not (request.account or request.page_token or request.owners):
            await self._find_as_intruder(send, data)
        if rpc == "ListAccounts" and not request.page_token:
            await self._search_as_intruder(send, request)
        is_known = all(id in self._accounts_by_transfer for id in ids)
        sides = [account for id in ids for pair in self._attempted_accounts.get(id, ()) for account in pair]
        if (accounts or ids) and is_known and OWN not in map(self._choose_owner, (*accounts, *sides)):
            await self._intrude(send, data)
        is_allowed = is_known and self._owned.issuperset((*accounts, *sides)) and rpc != "GetChain"
        response = await send(SERVICE if (accounts or ids) and is_allowed and not _is_stale(request) else "", data)
        if rpc == "AnnotateTransfers" and len(request.changes) == 1 and request.changes[0].set:
            await self._remove_as_tenant(send, request.changes[0], AnnotateTransfersResponse.FromString(response))
        if rpc == "GetAccounts" and not (request.only_balances or request.return_partial_success):
            for account in (result.state.account for result in api.GetAccountsResponse.FromString(response).accounts):
                if account.id in self._created_with_owner or account.owner:
                    require_equal("owner", account.owner, self._choose_owner(account.id))
        return response

    def _choose_owner(self, account: bytes) -> str:
        if account not in self._owners:
            drawn = random.Random(f"owner {self._seed} {account.hex()}").choice(OWNER_DRAWS)
            self._owners[account] = self._first_owners.pop() if self._first_owners else drawn
        return self._owners[account]

    def _gets_owner_late(self, account: bytes) -> bool:
        """Return whether an account is created without its owner, which the intruder's first accounts never are."""
        is_needed = self._choose_owner(account) != FOREIGN and account in islice(self._owners, len(OWNER_DRAWS))
        return not is_needed and random.Random(f"late {self._seed} {account.hex()}").random() < LATE_OWNER_CHANCE

    def _list_owned(self, owner: str) -> list[bytes]:
        return sorted(account for account in self._owned if self._owners[account] == owner)

    async def _send(self, router: str, rpc: str, deadline_s: float, caller: str, data: bytes) -> bytes:
        """Send a request as a limited caller, or without access control if `caller` is empty."""
        timeout_s = max(0.0, deadline_s - self.wire.loop.time())
        timeout_s = min(timeout_s / 4, INTRUSION_S_MAX) if caller in (INTRUDER, TENANT) else timeout_s
        COUNTS[caller, rpc] += 1
        try:
            response = await self._deliver(router, f"{caller} {rpc}".strip(), data, timeout_s, ())
        except grpc.aio.AioRpcError as error:
            fault = fault_from_rpc_error(error)
            if caller == SERVICE and fault and fault.reason == Reason.ROLE_MISSING:
                raise Violation("allowed request is denied", f"{rpc}: {fault.message}") from None
            if caller == INTRUDER and fault and fault.code == NOT_FOUND:
                raise Violation("denial reveals a missing id", f"{rpc}: {fault.message}") from None
            raise
        if caller == SERVICE and Reason.ROLE_MISSING.encode() in response:
            raise Violation("allowed request is denied", f"an item of {rpc}")
        return response

    async def _intrude(self, send: Any, data: bytes) -> None:
        """Require that the intruder's request gets only faults."""
        with suppress(grpc.aio.AioRpcError):
            response = _parse(_METHODS[rpc := send.args[1]].output_type, await send(INTRUDER, data))
            if rpc == "PostTransfers":
                is_served = len(response.faults) < len(read_batch(data).words)
            else:
                items = getattr(response, "accounts", None) or getattr(response, "transfers", None)
                is_served = not items or not all(hasattr(item, "fault") and item.HasField("fault") for item in items)
            if is_served:
                raise Violation("forbidden request is served", rpc)

    async def _search_as_intruder(self, send: Any, request: ListAccountsRequest) -> None:
        with suppress(grpc.aio.AioRpcError):
            for result in ListAccountsResponse.FromString(await send(INTRUDER, request.SerializeToString())).accounts:
                if result.HasField("state") and self._choose_owner(result.state.account.id) != OWN:
                    raise Violation("forbidden request is served", "ListAccounts")

    async def _find_as_intruder(self, send: Any, data: bytes) -> None:
        with suppress(grpc.aio.AioRpcError):
            for stored in ListTransfersResponse.FromString(await send(INTRUDER, data)).transfers:
                if OWN not in map(self._choose_owner, (stored.transfer.debit_account, stored.transfer.credit_account)):
                    raise Violation("forbidden request is served", "ListTransfers")

    async def _relax_as_tenant(self, send: Any, update: Any) -> None:
        """Try to undo each restriction of an update that has just taken effect."""
        blocks = [{block: ""} for block in ("debit_block", "credit_block") if getattr(update, block)]
        for fields in [*blocks, *[{"frozen": False}] * update.frozen]:
            request = api.UpdateAccountsRequest()
            kept = {"account": update.account, "ledger": update.ledger, "overdraft_limit": update.overdraft_limit}
            id = random.Random(f"{update.id.hex()} {fields}").randbytes(16)
            request.updates.add(
                id=id, expected_version=update.expected_version + 1, **kept, **{"frozen": update.frozen} | fields
            )
            with suppress(grpc.aio.AioRpcError):
                (result,) = api.UpdateAccountsResponse.FromString(
                    await send(TENANT, request.SerializeToString())
                ).results
                if took_effect(result.outcome):
                    raise Violation("forbidden request is served", "UpdateAccounts")

    async def _remove_as_tenant(self, send: Any, change: Any, response: AnnotateTransfersResponse) -> None:
        """Try to remove the pairs of a change that has just taken effect, unless a later change has followed it."""
        (result,) = response.results
        if result.outcome != ANNOTATION_OUTCOME_APPLIED or result.replayed:
            return
        request, id = AnnotateTransfersRequest(), random.Random(change.id.hex()).randbytes(16)
        request.changes.add(id=id, transfer=change.transfer, remove=change.set, expected_version=result.version)
        with suppress(grpc.aio.AioRpcError):
            (result,) = AnnotateTransfersResponse.FromString(await send(TENANT, request.SerializeToString())).results
            if result.outcome == ANNOTATION_OUTCOME_APPLIED:
                raise Violation("forbidden request is served", "AnnotateTransfers")

    async def _post(self, send: Any, data: bytes) -> bytes:
        try:
            legs = list(unpack(read_batch(data).words.tobytes()))
        except CallFailed:
            return await send("", data)
        for leg in legs:
            self._attempted_accounts.setdefault(leg.id, set()).add((leg.debit, leg.credit))
        forbidden = (chain for chain in _list_chains(legs) if any(map(self._is_forbidden, chain)))
        await self._post_as_intruder(send, [leg for chain in forbidden for leg in chain])
        is_allowed = all(
            self._owned.issuperset(sides := (leg.debit, leg.credit))
            and len(self._attempted_accounts[leg.id]) == 1
            and (leg.kind not in DEPENDENT_KINDS or self._accounts_by_transfer.get(leg.followed) == sides)
            for leg in legs
        )
        response = await send(SERVICE if is_allowed else "", data)
        for leg, result in zip(legs, api.PostTransfersResponse.FromString(response).results, strict=False):
            if result.outcome == Outcome.POSTED:
                self._accounts_by_transfer[leg.id] = leg.debit, leg.credit
        if legs and legs[-1].id in self._accounts_by_transfer:
            await self._follow_as_intruder(send, legs[-1])
        return response

    async def _follow_as_intruder(self, send: Any, original: Any) -> None:
        """Try to reverse or commit a transfer that has just taken effect, with its own accounts and with false ones."""
        kind = Kind.COMMIT if original.kind == Kind.RESERVE else Kind.REVERSE
        dependent = original._replace(id=b"intruder" * 2, kind=kind, followed=original.id, amount=1, flags=0)
        dependent = dependent._replace(timeout_or_version=0)
        is_banks_reservation = kind == Kind.COMMIT and self._choose_owner(original.credit) == CREDITED
        attempts = [dependent] if self._is_forbidden(dependent) or is_banks_reservation else []
        own_accounts = tuple(self._list_owned(OWN)[:2])
        if len(own_accounts) == 2 and own_accounts not in self._attempted_accounts[original.id]:
            attempts.append(dependent._replace(id=b"INTRUDER" * 2, debit=own_accounts[0], credit=own_accounts[1]))
        for payer, payee in zip(own_accounts[:1], self._list_owned(CREDITED), strict=False):
            # The intruder may pay this fee, so only the direction of the reversal forbids the chain.
            refund = dependent._replace(id=b"refund.." * 2, kind=Kind.REVERSE, debit=payer, credit=payee)
            fee = refund._replace(id=b"fee....." * 2, kind=Kind.POST, followed=bytes(16), flags=Flag.LINKED)
            attempts += [fee, refund._replace(followed=fee.id)]
        await self._post_as_intruder(send, attempts)

    async def _post_as_intruder(self, send: Any, legs: list[Any]) -> None:
        if packed := b"".join(pack(leg._replace(code=leg.code ^ 1, reference=bytes(16))) for leg in legs):
            await self._intrude(send, api.PostTransfersRequest(packed=packed).SerializeToString())

    def _is_forbidden(self, leg: Any) -> bool:
        payer, payee = map(self._choose_owner, (leg.debit, leg.credit)[:: -1 if leg.kind == Kind.REVERSE else 1])
        return payer != OWN or payee == FOREIGN or (payee == CREDITED and bool(leg.flags & Flag.BALANCING_CREDIT))

    async def _command(self, send: Any, request: Any) -> bytes:
        """Add owners to account commands. A command whose owner the cluster rejects is sent again without it."""
        is_creation = isinstance(request, api.CreateAccountsRequest)
        field, response_type = (
            ("accounts", api.CreateAccountsResponse) if is_creation else ("updates", api.UpdateAccountsResponse)
        )
        commands = getattr(request, field)
        accounts = [command.id if is_creation else command.account for command in commands]
        for account, command in zip(accounts, commands, strict=True):
            is_late = self._gets_owner_late(account)
            if not is_late if is_creation else len(commands) == 1 and account not in self._owned and not command.redact:
                command.owner = self._choose_owner(account)
        data = request.SerializeToString()
        if not is_creation and accounts and OWN not in map(self._choose_owner, accounts):
            await self._intrude(send, data)
        response = response_type.FromString(
            await send(SERVICE if not is_creation and self._owned.issuperset(accounts) else "", data)
        )
        for account, command, result in zip(accounts, commands, response.results, strict=True):
            if not is_creation and took_effect(result.outcome) and not result.replayed:
                await self._relax_as_tenant(send, command)
            if command.owner and took_effect(result.outcome):
                self._owned.add(account)
                self._created_with_owner |= {account} if is_creation else set()
            elif command.owner and result.HasField("fault") and fault_from_status(result.fault).reason in OWNER_FAULTS:
                self._created_with_owner.discard(account)
                command.owner = ""
                again = type(request)(**{field: [command]}, attempt=request.attempt).SerializeToString()
                result.CopyFrom(response_type.FromString(await send("", again)).results[0])
        return response.SerializeToString()


def _parse(descriptor: Any, data: bytes) -> Any:
    return descriptor._concrete_class.FromString(data)


def _is_stale(request: Any) -> bool:
    return hasattr(request, "consistency") and request.consistency.HasField("stale")


def _list_chains(legs: list[Any]) -> Iterator[list[Any]]:
    chain = []
    for leg in legs:
        chain.append(leg)
        if not leg.flags & Flag.LINKED:
            yield chain
            chain = []
