"""Authorizes calls against the roles stored in the replicated log.

A denied call gets a fault that names the missing role. Denials are counted, and logged at a limited rate.

A caller whose role covers only some ledgers gets a `LedgerScope`. Its searches are narrowed to those ledgers before
they run. They are never denied for their results, because the denial would reveal that something matched.

These checks ignore grants for owners, which only an `OwnerScope` honors (`engine.access.owner_scope`).
"""

import logging
import re
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
from google.protobuf.message import DecodeError, Message

from engine.access import ledger_filters
from engine.access.grant_advice import advise_ledger_grant, advise_owner_grant, build_approval_fault
from engine.access.owner_directory import OWNER_SHIFT, Keys, OwnerNumbers
from engine.core.format_pin import is_pin
from engine.core.formats.records import LAST_WORD, LEDGER, Flag, Words
from engine.core.formats.words import LOW_32_MASK
from engine.core.roles import (
    ALL_LEDGERS,
    ALL_OWNERS,
    NEEDING_APPROVAL,
    PER_OWNER_ROLES,
    OwnerGrant,
    Policy,
    Role,
    Roles,
)
from engine.rpc.faults import (
    PERMISSION_DENIED,
    CallFailed,
    Fault,
    Reason,
    fault_from_status,
    parse_request,
    unavailable,
    with_item_index,
)
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1 import posting_service_pb2 as posting
from postingengine.v1.entry_sums_pb2 import SumEntriesRequest
from postingengine.v1.event_pb2 import KeepPlaceRequest, SubscribeRequest, SubscriptionAction
from postingengine.v1.finding_pb2 import (
    ListAccountsRequest,
    ListTransfersRequest,
)
from postingengine.v1.history_pb2 import GetTransferHistoryResponse, ListAccountChangesRequest
from postingengine.v1.totals_pb2 import GetTotalsRequest, GetTotalsResponse
from postingengine.v1.transfer_pb2 import Transfer

LOG: Final = logging.getLogger(__name__)

WARNING_INTERVAL_S: Final = 60.0
"""Minimum interval between warnings about the same caller and missing role."""
WARNING_ENTRIES_MAX: Final = 1000
"""Maximum number of (caller, role) pairs remembered for rate-limiting warnings."""
CACHED_ACCOUNTS_MAX: Final = 1 << 16
"""Maximum number of accounts whose ledger is cached."""
SMALL_BATCH_TRANSFERS_MAX: Final = 8
"""Largest batch of transfers whose authorization is checked with Python integers instead of NumPy arrays.

Python integers are faster at this size.
"""

UNSPECIFIED_LEDGER: Final = -1
"""Placeholder ledger number in an access denial for a request that does not say which ledger it concerns.

A denial names only a ledger that the request names, because the caller may not learn the ledger of an id.
"""
UNLIMITED_AMOUNT: Final = (1 << 64) - 1
"""The threshold of an outright grant, which is above every stated threshold."""
FORCE_FLAGS_MASK: Final = int(Flag.FORCE | Flag.LIMIT_EXEMPT) << 24
"""Mask of the transfer flags that bypass limits and therefore require the `force` role."""
_CLUSTER_URI: Final = re.compile("^spiffe://[0-9a-f]{32}/")
_NO_LEDGERS: Final[frozenset[int]] = frozenset()
_NO_GRANTS: Final[Mapping[Role, frozenset[int]]] = {}
_ROLES_NOT_LOADED: Final = unavailable(
    Reason.NOT_READY, "this server does not know its callers' roles yet, because it has no settings; retry shortly"
)


class OwnerRights:
    """All grants of one role to a caller that has grants for owners."""

    def __init__(self, ledgers: frozenset[int], grants: Collection[OwnerGrant], numbers: Mapping[str, int]) -> None:
        self.ledgers = ledgers
        """The ledgers in which the role covers every account."""
        self.owners: dict[str, frozenset[int]] = {}
        """The ledgers of each owner's grants, without those that allow only credits."""
        for grant in grants:
            if not grant.credit_only:
                self.owners[grant.owner] = self.owners.get(grant.owner, _NO_LEDGERS) | {grant.ledger}
        keys = [(numbers[grant.owner] << OWNER_SHIFT | grant.ledger, grant.credit_only) for grant in grants]
        self.keys: Keys = np.array(sorted(key for key, credit_only in keys if not credit_only), np.uint64)
        """The ascending keys (`owner_directory`) of the accounts that the role covers. Ledger 0 stands for all."""
        self.credit_keys: Keys = np.array(sorted(key for key, _ in keys), np.uint64)
        """The same for the accounts that may be credited."""
        self.tiers: list[tuple[int, OwnerRights]] = []
        """If thresholds have widened these rights: the minor units that each part of them allows without approval."""

    def covers_ledger(self, ledger: int) -> bool:
        """Return whether the role covers every account of a ledger."""
        return not self.ledgers.isdisjoint((ALL_LEDGERS, ledger))

    def covers_owner(self, owner: str, ledger: int) -> bool:
        """Return whether the role covers an owner's accounts in a ledger."""
        return not self.list_ledgers(owner).isdisjoint((ALL_LEDGERS, ledger))

    def covers_key(self, key: int, *, for_credits: bool = False) -> bool:
        """Return whether the role covers the account with this key (`owner_directory`)."""
        ledger = key & (1 << OWNER_SHIFT) - 1
        granted = (self.credit_keys if for_credits else self.keys).tolist()
        return self.covers_ledger(ledger) or key in granted or key - ledger in granted

    def list_ledgers(self, owner: str | None = None) -> frozenset[int]:
        """Return the ledgers in which the role covers `owner`, or any owner. `ALL_LEDGERS` replaces all others."""
        ledgers = self.ledgers.union(*(self.owners.values() if owner is None else [self.owners.get(owner, ())]))
        return frozenset({ALL_LEDGERS}) if ALL_LEDGERS in ledgers else ledgers


class AccessControl:
    """Checks the callers of one server against their granted roles."""

    def __init__(
        self,
        cluster_id: str,
        roles: Callable[[], Roles | None],
        wait_for_roles: Callable[[], Awaitable[None]] | None = None,
        *,
        startup_paths: Collection[str] = (),
        build_router_fault: Callable[[], Fault] | None = None,
    ) -> None:
        """Create the role checker for one server.

        `roles` returns the current role grants, or None while they are unknown. `wait_for_roles` waits for them to
        load. Until then, authenticated callers may call only the RPCs in `startup_paths`. A node passes
        `build_router_fault`, which returns the fault that sends a caller with grants for owners to a router.
        """
        self.startup_paths = startup_paths
        self._cluster_uri_prefix = f"spiffe://{cluster_id}/"
        self._roles, self._wait_for_roles = roles, wait_for_roles
        self._indexed_roles: Roles | None = None
        self._grants_by_caller: dict[str, dict[Role, frozenset[int]]] = {}
        self._rights_by_caller: dict[str, dict[Role, OwnerRights]] = {}
        """The callers whose requests only a router can check. Their rights are computed on first use."""
        self.build_router_fault, self.owner_numbers = build_router_fault, OwnerNumbers()
        self._warned_at_s: dict[tuple[str, Role], float] = {}
        self.ledger_by_account: dict[bytes, int] = {}
        """The ledgers of the accounts that `LedgerScope` has looked up. An account's ledger never changes."""
        self.denied: Counter[tuple[Role, Policy]] = Counter()
        """Number of calls whose caller was missing a role, by role and enforcement policy.

        This includes calls that were allowed anyway, because the policy was not enforcing roles.
        """

    @property
    def has_roles(self) -> bool:
        """Whether the roles have been loaded."""
        return self._roles() is not None

    async def wait_until_loaded(self) -> None:
        """Wait until the roles are loaded. Raises `CallFailed` if they are still unknown after the wait."""
        if self._wait_for_roles is not None:
            await self._wait_for_roles()
        if not self.has_roles:
            raise CallFailed(_ROLES_NOT_LOADED)

    @property
    def policy(self) -> Policy:
        """The policy for callers that are missing a role. It is `OFF` while the roles are unknown."""
        roles = self._roles()
        return Policy.OFF if roles is None else roles.policy

    def is_unrestricted(self, name: str, accepted_roles: tuple[Role, ...]) -> bool:
        """Return whether the caller has one of `accepted_roles` in every ledger, or role checks are turned off."""
        if self.policy is Policy.OFF:
            return True
        grants = self._get_grants(name)
        return any(ALL_LEDGERS in grants.get(role, _NO_LEDGERS) for role in accepted_roles)

    def get_scope(self, name: str, requirement: RoleRequirement) -> LedgerScope | None:
        """Return the checks for one call, or None if the caller needs none because it has the role in every ledger."""
        return None if self.is_unrestricted(name, requirement.accepted_roles) else LedgerScope(self, name, requirement)

    def require(self, name: str, accepted_roles: tuple[Role, ...], ledgers: Iterable[int] = ()) -> bool:
        """Check that the caller has one of the roles in each of `ledgers`, or in any ledger if `ledgers` is empty.

        `ALL_LEDGERS` stands for every present and future ledger. Returns True if the check passes. Otherwise raises
        `CallFailed`, or returns False if the policy is not enforced.
        """
        grants = self._get_grants(name)
        has_no_role = not any(role in grants for role in accepted_roles)
        denied_ledgers = (
            candidate
            for candidate in ledgers
            if not any(_has_role_in_ledger(grants, role, candidate) for role in accepted_roles)
        )
        ledger = next(denied_ledgers, UNSPECIFIED_LEDGER if has_no_role else None)
        if ledger is None:
            return True
        fault = self._record_denial(name, accepted_roles[0], ledger)
        if fault is not None:
            raise CallFailed(fault)
        return False

    def granted_ledgers(self, name: str, accepted_roles: tuple[Role, ...]) -> frozenset[int]:
        """Return the ledgers in which the caller has one of the roles."""
        return _NO_LEDGERS.union(*(self._get_grants(name).get(role, _NO_LEDGERS) for role in accepted_roles))

    def has_owner_grants(self, name: str) -> bool:
        """Return whether the caller has a grant that only a router can check, and roles are checked."""
        self._get_grants(name)
        return name in self._rights_by_caller and self.policy is not Policy.OFF

    def find_owner_role(self, name: str, accepted_roles: tuple[Role, ...]) -> Role | None:
        """Return the first of the roles that the caller has for an owner, unless the caller is unrestricted.

        The role `manage` stands in for `accounts`, even if it covers whole ledgers.
        """
        if not self.has_owner_grants(name) or self.is_unrestricted(name, accepted_roles):
            return None
        rights = self._get_rights(name)
        if Role.ACCOUNTS in accepted_roles and Role.MANAGE in rights:
            return Role.MANAGE
        return next((role for role in accepted_roles if role in rights), None)

    def get_owner_rights(self, name: str, role: Role) -> OwnerRights:
        """Return all grants of a role to the caller. Those of `manage` include those of `accounts`."""
        ledgers = self._get_grants(name).get(role, _NO_LEDGERS)
        return self._get_rights(name).get(role) or OwnerRights(ledgers, (), {})

    def update_name(self, recorded_name: str) -> str:
        """Return the present form of a name from the journal, whose cluster id a restore may have replaced."""
        return _CLUSTER_URI.sub(self._cluster_uri_prefix, recorded_name)

    def shorten_name(self, name: str) -> str:
        """Return a caller's name as the command line accepts it, which is without the cluster's id."""
        return name.removeprefix(self._cluster_uri_prefix)

    def record_owner_denial(self, name: str, role: Role, subject: str = "", remedy: str = "") -> Fault:
        """Count and log that a role does not cover `subject`, and return the fault that enforcement would use."""
        self._count_denial(name, role, self._describe_owner_problem(name, role, subject))
        return self.build_owner_denial(name, role, subject, remedy)

    def build_owner_denial(
        self, name: str, role: Role, subject: str, remedy: str = "", *, credit_only: bool = False
    ) -> Fault:
        """Return the fault for a role that does not cover `subject`. `remedy` replaces the advice on grants."""
        remedy = remedy or advise_owner_grant(self.shorten_name(name), role, credit_only=credit_only)
        problem = self._describe_owner_problem(name, role, subject)
        return Fault(PERMISSION_DENIED, Reason.ROLE_MISSING, f"{problem}; {remedy}")

    def _describe_owner_problem(self, name: str, role: Role, subject: str) -> str:
        subject = subject or "an account or transfer of this request, or that id is not in use"
        return f"{self.shorten_name(name)} lacks the role {role} for {subject}"

    def may_post_anything(self, name: str) -> bool:
        """Return whether the caller may post any transfer, so that its batches need no inspection."""
        if self.policy is Policy.OFF:
            return True
        grants = self._get_grants(name)
        return _has_role_in_ledger(grants, Role.POST, ALL_LEDGERS) and _has_role_in_ledger(
            grants, Role.FORCE, ALL_LEDGERS
        )

    def denied_transfers(self, name: str, transfers: Words) -> list[Fault]:
        """Return a fault for each transfer that the caller may not post, and for the transfers linked to it.

        `transfers` has shape (n, 16). Raises `CallFailed` instead if every transfer is denied.
        """
        if self.may_post_anything(name):
            return []
        grants = self._get_grants(name)
        if len(transfers) <= SMALL_BATCH_TRANSFERS_MAX and _may_post(grants, transfers):
            return []
        ledgers = transfers[:, LEDGER] & LOW_32_MASK
        denied_by_role = {Role.POST: _mask_denied_ledgers(grants, Role.POST, ledgers)}
        is_forced = (transfers[:, LAST_WORD] & np.uint64(FORCE_FLAGS_MASK)) != 0
        if is_forced.any():
            denied_by_role[Role.FORCE] = is_forced & _mask_denied_ledgers(grants, Role.FORCE, ledgers)
        faults: dict[int, Fault] = {}
        for role, is_denied in denied_by_role.items():
            if not is_denied.any():
                continue
            fault = self._record_denial(name, role, int(ledgers[is_denied.argmax()]))
            if fault is not None:
                # Imported here because the module loads the compiled kernels, which a read-only process does not need.
                from engine.messages.batch import spread_over_chains  # noqa: PLC0415

                items = np.flatnonzero(spread_over_chains(transfers, is_denied)).tolist()
                faults = {item: with_item_index(fault, item) for item in items} | faults
        if len(faults) == len(transfers):
            raise CallFailed(faults[0]._replace(item=None))
        return [faults[item] for item in sorted(faults)]

    def denied_read(self, name: str, ledger: int) -> Fault | None:
        """Return the fault for a caller who may not read the ledger, or None if the caller may."""
        if self.policy is Policy.OFF or _has_role_in_ledger(self._get_grants(name), Role.READ, ledger):
            return None
        return self._record_denial(name, Role.READ, UNSPECIFIED_LEDGER)

    def require_annotatable(self, name: str, transfers: Iterable[Transfer]) -> None:
        """Raise `CallFailed`, with the index of the transfer, unless the caller may annotate all stored `transfers`."""
        grants = self._get_grants(name)
        if self.policy is Policy.OFF or Role.ANNOTATE not in grants:  # `LedgerScope` has counted a missing role.
            return
        for item, transfer in enumerate(transfers):
            if not _has_role_in_ledger(grants, Role.ANNOTATE, transfer.ledger):
                if (fault := self._record_denial(name, Role.ANNOTATE, UNSPECIFIED_LEDGER)) is not None:
                    raise CallFailed(with_item_index(fault, item))
                return

    # -- internals

    def _get_grants(self, name: str) -> Mapping[Role, frozenset[int]]:
        """Return the ledgers in which the caller has each of its roles."""
        roles = self._roles()
        if roles is not self._indexed_roles:
            grants: dict[str, dict[Role, frozenset[int]]] = {}
            for grant in () if roles is None else roles.grants:
                caller_grants = grants.setdefault(grant.name, {})
                caller_grants[grant.role] = caller_grants.get(grant.role, frozenset()) | {grant.ledger}
            managers = (
                caller
                for caller, caller_grants in grants.items()
                for ledger in caller_grants.get(Role.MANAGE, ())
                if not _has_role_in_ledger(caller_grants, Role.ACCOUNTS, ledger)
            )
            limited_callers = {grant.name for grant in (() if roles is None else roles.owner_grants)}.union(managers)
            self._rights_by_caller = {caller: {} for caller in limited_callers}
            self._grants_by_caller, self._indexed_roles = grants, roles
        return self._grants_by_caller.get(name, _NO_GRANTS)

    def _get_rights(self, name: str) -> Mapping[Role, OwnerRights]:
        """Return the caller's rights in each role that only a router can check."""
        grants, rights = self._get_grants(name), self._rights_by_caller.get(name)
        if rights is None or rights or self._indexed_roles is None:
            return rights or {}
        owner_grants = self._indexed_roles.select_callers([name]).owner_grants
        thresholds = [grant for grant in owner_grants if grant.threshold]
        for role in {grant.role for grant in owner_grants if not grant.threshold} | (grants.keys() & {Role.MANAGE}):
            included = (role, Role.ACCOUNTS) if role is Role.MANAGE else (role,)
            role_grants = [grant for grant in owner_grants if grant.role in included]
            rights[role] = OwnerRights(self.granted_ledgers(name, included), role_grants, self.owner_numbers)
        if thresholds:
            ledgers = grants.get(Role.POST, _NO_LEDGERS)
            outright = [grant for grant in owner_grants if grant.role is Role.POST]
            rights[Role.POST] = self._combine_grants(ledgers, outright + thresholds)
            rights[Role.POST].tiers = [(UNLIMITED_AMOUNT, self._combine_grants(ledgers, outright))] + [
                (amount, self._combine_grants(_NO_LEDGERS, [item for item in thresholds if item.threshold == amount]))
                for amount in {grant.threshold for grant in thresholds}
            ]
        return rights

    def _combine_grants(self, ledgers: frozenset[int], grants: Collection[OwnerGrant]) -> OwnerRights:
        ledgers |= {grant.ledger for grant in grants if grant.owner == ALL_OWNERS}
        return OwnerRights(ledgers, [grant for grant in grants if grant.owner != ALL_OWNERS], self.owner_numbers)

    def _record_denial(self, name: str, role: Role, ledger: int) -> Fault | None:
        """Count and log a missing role. Return the fault for the call, or None if the policy is not enforced."""
        policy = self.policy
        if (
            self.build_router_fault
            and policy is Policy.ENFORCED
            and role in PER_OWNER_ROLES
            and self.has_owner_grants(name)
        ):
            return self.build_router_fault()  # Only a router can tell whether a grant for an owner allows the call.
        short_name = self.shorten_name(name)
        scope = " for all ledgers" if role in self._get_grants(name) else ""
        ledger_option = ""
        if ledger == UNSPECIFIED_LEDGER:
            scope, ledger_option = scope and " in the ledger of the requested data", " --ledger LEDGER"
        elif ledger != ALL_LEDGERS:
            scope, ledger_option = f" in ledger {ledger}", f" --ledger {ledger}"
        problem = f"{short_name} lacks the role {role}{scope}"
        self._count_denial(name, role, problem)
        if policy is not Policy.ENFORCED:
            return None
        proposable = self.granted_ledgers(name, (NEEDING_APPROVAL[role],)) if role in NEEDING_APPROVAL else _NO_LEDGERS
        if proposable and (ledger == UNSPECIFIED_LEDGER or not proposable.isdisjoint((ledger, ALL_LEDGERS))):
            return build_approval_fault(short_name, role)
        if self.has_owner_grants(name):
            advice = advise_owner_grant(short_name, role)
        else:
            advice = advise_ledger_grant(short_name, role, ledger_option, may_be_tenant=not self._get_grants(name))
        return Fault(PERMISSION_DENIED, Reason.ROLE_MISSING, f"{problem}: {advice}")

    def _count_denial(self, name: str, role: Role, problem: str) -> None:
        policy = self.policy
        self.denied[role, policy] += 1
        now_s = time.monotonic()
        if now_s - self._warned_at_s.get((name, role), -WARNING_INTERVAL_S) >= WARNING_INTERVAL_S:
            if len(self._warned_at_s) >= WARNING_ENTRIES_MAX:
                self._warned_at_s.clear()
            self._warned_at_s[name, role] = now_s
            LOG.warning("%s %s", problem, "and was denied" if policy is Policy.ENFORCED else "and would be denied")


class LedgerScope:
    """Confines one call to the ledgers in which its caller has the required role.

    Call `check_request` and `check_account` before the call is served, and `check_response` afterwards. All messages
    are serialized. Each method raises `CallFailed` to deny the call. If roles are not enforced, the messages stay
    unchanged, and the call's first denial is only counted.
    """

    def __init__(self, access: AccessControl, name: str, requirement: RoleRequirement) -> None:
        self._access, self._name, self._requirement = access, name, requirement
        self._ledgers = access.granted_ledgers(name, requirement.accepted_roles)
        self._is_enforced, self._is_allowed = access.policy is Policy.ENFORCED, True

    def check_request(self, request: bytes) -> bytes:
        """Require the role in the ledgers that a request names. Return the request, narrowed if it is a search."""
        requirement = self._requirement
        self._require(() if requirement.request_ledgers is None else requirement.request_ledgers(request))
        if requirement.search_type is None or not self._is_enforced:
            return request
        search = parse_request(requirement.search_type, request)
        search.visible_ledgers[:] = sorted(self._ledgers.intersection(search.visible_ledgers) or self._ledgers)
        return search.SerializeToString()

    def check_account(self, request: bytes) -> bytes | None:
        """Require the role in the ledger of the account that a request is about, if the RPC names no ledger.

        If that ledger is not cached, return a GetAccounts request. Pass its response to `check_looked_up_account`.
        """
        if self._requirement.build_account_lookup is None or not self._is_allowed:
            return None
        lookup = self._requirement.build_account_lookup(request)
        ledger = self._access.ledger_by_account.get(posting.GetAccountsRequest.FromString(lookup).ids[0])
        if ledger is None:
            return lookup
        self._require_stored((ledger,))
        return None

    def check_looked_up_account(self, response: bytes) -> None:
        """Finish `check_account` with the GetAccounts response. Raises the lookup's fault if it has one."""
        (result,) = posting.GetAccountsResponse.FromString(response).accounts
        if (fault := fault_from_status(result.fault)) is not None:
            raise CallFailed(fault._replace(item=None))
        account, cache = result.state.account, self._access.ledger_by_account
        if len(cache) >= CACHED_ACCOUNTS_MAX:
            cache.clear()
        cache[account.id] = account.ledger
        self._require_stored((account.ledger,))

    def check_response(self, response: bytes) -> bytes:
        """Return a response without the data of other ledgers. A read by id of such data is denied."""
        requirement = self._requirement
        if requirement.filter_response is not None and self._is_enforced:
            response = requirement.filter_response(response, self._ledgers)
        if requirement.response_ledgers is not None:
            self._require_stored(requirement.response_ledgers(response))
        return response

    def _require_stored(self, ledgers: Iterable[int]) -> None:
        """Require the role in the ledgers of stored data, without naming those ledgers in the denial."""
        if not self._ledgers.issuperset(ledgers):
            self._require((UNSPECIFIED_LEDGER,))

    def _require(self, ledgers: Iterable[int]) -> None:
        if self._is_allowed:
            self._is_allowed = self._access.require(self._name, self._requirement.accepted_roles, ledgers)


def _has_role_in_ledger(grants: Mapping[Role, frozenset[int]], role: Role, ledger: int) -> bool:
    ledgers = grants.get(role, _NO_LEDGERS)
    return ALL_LEDGERS in ledgers or ledger in ledgers


def _may_post(grants: Mapping[Role, frozenset[int]], transfers: Words) -> bool:
    """Return whether a caller's role grants allow it to post every transfer of a small batch."""
    post_ledgers, force_ledgers = grants.get(Role.POST, _NO_LEDGERS), grants.get(Role.FORCE, _NO_LEDGERS)
    for ledger_word, flags_word in transfers[:, LEDGER:].tolist():
        ledger = ledger_word & 0xFFFFFFFF
        if ledger not in post_ledgers and ALL_LEDGERS not in post_ledgers:
            return False
        if flags_word & FORCE_FLAGS_MASK and ledger not in force_ledgers and ALL_LEDGERS not in force_ledgers:
            return False
    return True


def _mask_denied_ledgers(
    grants: Mapping[Role, frozenset[int]], role: Role, ledgers: npt.NDArray[np.uint64]
) -> npt.NDArray[np.bool_]:
    """For each of `n` transfers' ledger numbers, return whether the caller is missing `role` there. Shape (n,)."""
    granted_ledgers = grants.get(role, _NO_LEDGERS)
    if ALL_LEDGERS in granted_ledgers:
        return np.zeros(len(ledgers), np.bool_)
    is_denied = np.ones(len(ledgers), np.bool_)
    for ledger in granted_ledgers:  # Usually one or two ledgers.
        is_denied &= ledgers != np.uint64(ledger)
    return is_denied


# The roles that each RPC requires, and in which ledgers. Nodes and routers share this table.
#
# Most requests name their ledgers. A read by id requires the role in the ledgers of the returned items. Transfers are
# checked where their batch is parsed (`AccessControl.denied_transfers`), so that no batch is parsed twice.

LedgerExtractor = Callable[[bytes], Iterable[int]]
"""A function that extracts the ledgers from a serialized message."""
ResponseFilter = Callable[[bytes, Collection[int]], bytes]
"""A function that reduces a serialized response to the data of the given ledgers."""
_LedgerSearch = ListAccountsRequest | ListTransfersRequest | GetTotalsRequest | admin.ListOpenRequest


class RoleRequirement(NamedTuple):
    """The roles that an RPC requires, and how to find the ledgers in which the caller must have them."""

    accepted_roles: tuple[Role, ...]
    """The roles of which a caller needs any one to call the RPC. A denied caller's error message names the first."""
    request_ledgers: LedgerExtractor | None = None
    response_ledgers: LedgerExtractor | None = None
    build_account_lookup: Callable[[bytes], bytes] | None = None
    """Turns a request about one account into a GetAccounts request, to find the ledger in which the role is needed.

    It is used for RPCs whose request and response name no ledger.
    """
    filter_response: ResponseFilter | None = None
    search_type: type[_LedgerSearch] | None = None
    """The type of the request, if the RPC is a search that `visible_ledgers` narrows."""
    is_for_operators: Callable[[bytes], bool] | None = None
    """Selects the requests that need the role `operate` in all ledgers instead."""

    def for_request(self, request: bytes) -> RoleRequirement:
        """Return the requirement that applies to one request."""
        return _OPERATE if self.is_for_operators is not None and self.is_for_operators(request) else self


def require_all_ledgers(_: bytes) -> Iterable[int]:
    """Return `ALL_LEDGERS` for any request, for RPCs that require the role in every ledger."""
    return (ALL_LEDGERS,)


def _parse_or_empty[M: Message](message_type: type[M], data: bytes) -> M:
    """Parse a message. A malformed message is returned as empty, because the RPC's handler rejects it later."""
    try:
        return message_type.FromString(data)
    except DecodeError:
        return message_type()


def _make_ledger_extractor(message_type: type[Message], field_name: str) -> LedgerExtractor:
    return lambda data: {item.ledger for item in getattr(_parse_or_empty(message_type, data), field_name)}


def _get_accounts_ledgers(response: bytes) -> Iterator[int]:
    parsed_message = _parse_or_empty(posting.GetAccountsResponse, response)
    return (result.state.account.ledger for result in parsed_message.accounts if result.HasField("state"))


def _get_transfers_ledgers(response: bytes) -> Iterator[int]:
    parsed_message = _parse_or_empty(posting.GetTransfersResponse, response)
    return (result.stored.transfer.ledger for result in parsed_message.transfers if result.HasField("stored"))


def _history_ledgers(response: bytes) -> Iterable[int]:
    return (_parse_or_empty(GetTransferHistoryResponse, response).transfer.transfer.ledger,)


def _chain_ledgers(response: bytes) -> Iterator[int]:
    return (leg.transfer.ledger for leg in _parse_or_empty(posting.GetChainResponse, response).legs)


def _subscribe_ledgers(request: bytes) -> Iterable[int]:
    return _parse_or_empty(SubscribeRequest, request).ledgers or (ALL_LEDGERS,)


def _keep_place_ledgers(request: bytes) -> Iterable[int]:
    """Return the ledgers in which a caller needs a role to change a subscription's saved cursor (KeepPlace).

    Any ledger allows a deletion, because a limited caller can delete only its private subscriptions.
    """
    parsed_message = _parse_or_empty(KeepPlaceRequest, request)
    is_deletion = parsed_message.action == SubscriptionAction.SUBSCRIPTION_ACTION_FORGET
    return () if is_deletion else parsed_message.ledgers or (ALL_LEDGERS,)


def _changes_format_pin(request: bytes) -> bool:
    return is_pin(_parse_or_empty(KeepPlaceRequest, request))


def _make_account_lookup(message_type: Any) -> Callable[[bytes], bytes]:
    def ask(data: bytes) -> bytes:
        request = _parse_or_empty(message_type, data)
        lookup = posting.GetAccountsRequest(ids=[request.account])
        if "consistency" in message_type.DESCRIPTOR.fields_by_name:  # A stale read must not wait for a majority.
            lookup.consistency.CopyFrom(request.consistency)
        return lookup.SerializeToString()

    return ask


def _make_filter[M: Message](
    response_type: type[M], apply_filter: Callable[[M, Collection[int]], None]
) -> ResponseFilter:
    def filter_response(data: bytes, ledgers: Collection[int]) -> bytes:
        response = response_type.FromString(data)
        apply_filter(response, ledgers)
        return response.SerializeToString()

    return filter_response


def _make_search_requirement(
    request_type: type[_LedgerSearch], filter_response: ResponseFilter | None = None
) -> RoleRequirement:
    def extract_ledger(request: bytes) -> Iterable[int]:
        search: Any = _parse_or_empty(request_type, request)
        return (search.ledger,) if search.ledger else ()

    return RoleRequirement((Role.READ,), extract_ledger, filter_response=filter_response, search_type=request_type)


_ANY_ROLE: Final = (Role.READ, *(role for role in Role if role is not Role.READ))
_OPERATE: Final = RoleRequirement((Role.OPERATE,), require_all_ledgers)
POSTING_PREFIX: Final = "/postingengine.v1.PostingService/"
PAYMENT_PREFIX: Final = "/postingengine.v1.PaymentService/"
ADMIN_PREFIX: Final = "/postingengine.v1.AdminService/"
DESCRIBE_CLUSTER: Final = ADMIN_PREFIX + "DescribeCluster"

PAYMENT_SERVICE_ROLES: Final = {
    **dict.fromkeys(("CreateAccount", "UpdateAccount"), Role.ACCOUNTS),
    "PostPayments": Role.POST,
    **dict.fromkeys(("GetAccount", "GetPayment", "ListPayments", "ListStatementLines", "FollowEvents"), Role.READ),
}
"""The role of each RPC of PaymentService. Its handlers call PostingService, which checks the ledgers and the owners."""

ROLE_REQUIREMENTS: Final[dict[str, RoleRequirement]] = {
    **{PAYMENT_PREFIX + rpc: RoleRequirement((role,)) for rpc, role in PAYMENT_SERVICE_ROLES.items()},
    POSTING_PREFIX + "CreateAccounts": RoleRequirement(
        (Role.ACCOUNTS,), _make_ledger_extractor(posting.CreateAccountsRequest, "accounts")
    ),
    POSTING_PREFIX + "UpdateAccounts": RoleRequirement(
        (Role.ACCOUNTS,), _make_ledger_extractor(posting.UpdateAccountsRequest, "updates")
    ),
    POSTING_PREFIX + "PostTransfers": RoleRequirement((Role.POST,)),
    # The handlers of payments make their posts and reads as separate calls, each of which is checked.
    POSTING_PREFIX + "PostPayments": RoleRequirement((Role.POST,)),
    POSTING_PREFIX + "GetPayment": RoleRequirement((Role.READ,)),
    POSTING_PREFIX + "StreamTransfers": RoleRequirement((Role.POST,)),
    # The handler checks each transfer (`AccessControl.require_annotatable`).
    POSTING_PREFIX + "AnnotateTransfers": RoleRequirement((Role.ANNOTATE,)),
    POSTING_PREFIX + "GetAccounts": RoleRequirement((Role.READ,), response_ledgers=_get_accounts_ledgers),
    POSTING_PREFIX + "GetTransfers": RoleRequirement(
        (Role.READ,),
        response_ledgers=_get_transfers_ledgers,
        filter_response=_make_filter(posting.GetTransfersResponse, ledger_filters.filter_duplicates),
    ),
    POSTING_PREFIX + "GetTransferHistory": RoleRequirement(
        (Role.READ,),
        response_ledgers=_history_ledgers,
        filter_response=_make_filter(GetTransferHistoryResponse, ledger_filters.filter_history),
    ),
    POSTING_PREFIX + "GetChain": RoleRequirement((Role.READ,), response_ledgers=_chain_ledgers),
    POSTING_PREFIX + "ListEntries": RoleRequirement(
        (Role.READ,), build_account_lookup=_make_account_lookup(posting.ListEntriesRequest)
    ),
    POSTING_PREFIX + "GetBalanceAt": RoleRequirement(
        (Role.READ,), build_account_lookup=_make_account_lookup(posting.GetBalanceAtRequest)
    ),
    # The handler checks the ledger of each transfer (`AccessControl.denied_read`).
    POSTING_PREFIX + "GetTransferBalances": RoleRequirement((Role.READ,)),
    POSTING_PREFIX + "GetTotals": _make_search_requirement(
        GetTotalsRequest, _make_filter(GetTotalsResponse, ledger_filters.filter_totals)
    ),
    POSTING_PREFIX + "ListTransfers": _make_search_requirement(ListTransfersRequest),
    POSTING_PREFIX + "ListAccounts": _make_search_requirement(ListAccountsRequest),
    POSTING_PREFIX + "ListAccountChanges": RoleRequirement(
        (Role.READ,), build_account_lookup=_make_account_lookup(ListAccountChangesRequest)
    ),
    POSTING_PREFIX + "ListLedgers": RoleRequirement(_ANY_ROLE),
    POSTING_PREFIX + "MakeIds": RoleRequirement(_ANY_ROLE),
    POSTING_PREFIX + "Subscribe": RoleRequirement((Role.READ,), _subscribe_ledgers),
    POSTING_PREFIX + "KeepPlace": RoleRequirement(
        (Role.READ,), _keep_place_ledgers, is_for_operators=_changes_format_pin
    ),
    DESCRIBE_CLUSTER: RoleRequirement(_ANY_ROLE),
    ADMIN_PREFIX + "ListOpen": RoleRequirement(
        (Role.AUDIT, Role.OPERATE),
        filter_response=_make_filter(admin.ListOpenResponse, ledger_filters.filter_open_page),
        search_type=admin.ListOpenRequest,
    ),
    ADMIN_PREFIX + "Audit": RoleRequirement(
        (Role.AUDIT,), filter_response=_make_filter(admin.AuditResponse, ledger_filters.filter_audit)
    ),
    ADMIN_PREFIX + "ReadDays": RoleRequirement(_ANY_ROLE),
    ADMIN_PREFIX + "CloseDay": _OPERATE,
    ADMIN_PREFIX + "ReportDay": RoleRequirement((Role.AUDIT,), require_all_ledgers),
    ADMIN_PREFIX + "SumEntries": RoleRequirement(
        (Role.AUDIT,), lambda data: (_parse_or_empty(SumEntriesRequest, data).ledger,)
    ),
    ADMIN_PREFIX + "ChangeCalendar": _OPERATE,
    ADMIN_PREFIX + "ReadBookSettings": RoleRequirement(_ANY_ROLE),
    ADMIN_PREFIX + "SetChart": _OPERATE,
    ADMIN_PREFIX + "LockPeriod": _OPERATE,
    ADMIN_PREFIX + "UnlockPeriod": RoleRequirement((Role.UNLOCK,), require_all_ledgers),
    ADMIN_PREFIX + "ReadSettings": RoleRequirement(
        (Role.AUDIT, Role.OPERATE, Role.ADMIN, Role.PROPOSE_ADMIN), require_all_ledgers
    ),
    ADMIN_PREFIX + "ReportHeat": RoleRequirement((Role.OPERATE, Role.AUDIT), require_all_ledgers),
    ADMIN_PREFIX + "SplitAccount": RoleRequirement(
        (Role.OPERATE,), build_account_lookup=_make_account_lookup(admin.SplitAccountRequest)
    ),
    ADMIN_PREFIX + "MergeAccount": RoleRequirement(
        (Role.OPERATE,), build_account_lookup=_make_account_lookup(admin.MergeAccountRequest)
    ),
    ADMIN_PREFIX + "TransferLeadership": _OPERATE,
    ADMIN_PREFIX + "AcceptTime": _OPERATE,
    ADMIN_PREFIX + "ChangeReplicas": _OPERATE,
    ADMIN_PREFIX + "AddLedger": _OPERATE,
    ADMIN_PREFIX + "RouteChains": _OPERATE,
    ADMIN_PREFIX + "RenameLedger": RoleRequirement(
        (Role.OPERATE,), lambda data: (_parse_or_empty(admin.RenameLedgerRequest, data).ledger,)
    ),
    ADMIN_PREFIX + "MarkTime": RoleRequirement((Role.AUDIT,), require_all_ledgers),
    ADMIN_PREFIX + "ReadJournal": RoleRequirement((Role.AUDIT,), require_all_ledgers),
    ADMIN_PREFIX + "NoteBackup": RoleRequirement((Role.AUDIT,), require_all_ledgers),
    ADMIN_PREFIX + "ChangeRoles": RoleRequirement((Role.ADMIN,), require_all_ledgers),
    # The first group checks each proposal against the roles in its log (`engine.core.proposal_rules`).
    ADMIN_PREFIX + "Propose": RoleRequirement(_ANY_ROLE),
    ADMIN_PREFIX + "DecideProposal": RoleRequirement(_ANY_ROLE),
    ADMIN_PREFIX + "ListProposals": RoleRequirement(_ANY_ROLE),
}
"""The role requirement of each RPC, by method path. Only nodes and routers may call an RPC that is not listed."""
