"""Serves the KeepPlace RPC on a node: stores the cursors of named subscriptions in the group's log.

One subscriber instance at a time holds a subscription's lease. The leader of the lowest-numbered group tracks the
leases in memory, and a lease expires after `LEASE_S` without renewal. A new leader knows no leases, so it gives the
previous holder time to return first. If two instances briefly overlap, events are delivered twice but none is missed.

The same group stores and checks the binding of each subscription (`engine.core.cursor_bindings`).
"""

import asyncio
import math
from collections.abc import Collection
from typing import Final, NamedTuple

from engine.core.bounds import ID_BYTES
from engine.core.cursor_bindings import BINDING_CHARACTERS_MAX, describe_mismatch
from engine.core.format_pin import is_pin
from engine.core.formats.log_record import FORMAT_VERSION, PAYMENT_RULES, TENANT_RULES
from engine.core.roles import Policy
from engine.core.settings_change import (
    NAME_CHARACTERS_MAX,
    PRIVATE_SUBSCRIPTIONS_MAX,
    PRIVATE_SUFFIX,
    SUBSCRIPTIONS_MAX,
    DeleteCursor,
    SaveCursor,
    SettingsChange,
    SubscriptionCursor,
    encode_change,
    find_cursor_index,
    list_shared_cursors,
)
from engine.rpc.faults import (
    FAILED_PRECONDITION,
    CallFailed,
    Fault,
    Reason,
    deadline_passed,
    fail_at,
    invalid,
    overloaded,
)
from engine.service.replica import Replica
from postingengine.v1.event_pb2 import GroupPosition, KeepPlaceRequest, KeepPlaceResponse, SubscriptionAction
from postingengine.v1.types_pb2 import Consistency

LEASE_S: Final = 10.0
LOG_INTERVAL_S_MIN: Final = 1.0
"""Minimum interval between two log records for one subscription's cursor."""
TAKE, KEEP = SubscriptionAction.SUBSCRIPTION_ACTION_TAKE, SubscriptionAction.SUBSCRIPTION_ACTION_KEEP
LEAVE, FORGET = SubscriptionAction.SUBSCRIPTION_ACTION_LEAVE, SubscriptionAction.SUBSCRIPTION_ACTION_FORGET
REPORT: Final = SubscriptionAction.SUBSCRIPTION_ACTION_REPORT
_ACTIONS: Final = (TAKE, KEEP, LEAVE, FORGET, REPORT)
PROBLEM_CHARACTERS_MAX: Final = 300
_CURSOR_UNCONFIRMED: Final = deadline_passed("the subscription's cursor was not logged before the deadline; retry")


class _Lease(NamedTuple):
    """The subscriber instance that holds a subscription, and the event loop time at which its lease expires."""

    instance: bytes
    until_s: float


class _CursorUpdate:
    """The newest cursor waiting to be logged for one subscription, and the state that rate-limits its logging."""

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.logged_s = -math.inf
        self.newest_cursor: SubscriptionCursor | None = None


class SubscriptionCursors:
    """Manages the cursors and leases of a group's named subscriptions. Use it only on the event loop."""

    def __init__(self, replica: Replica) -> None:
        """Start with no leases. Only the logged cursors survive a leader change."""
        self._replica = replica
        self._leases: dict[str, _Lease] = {}
        self._updates: dict[str, _CursorUpdate] = {}
        self._leads_since_s = 0.0

    async def handle_request(self, request: KeepPlaceRequest, identity: str, deadline_s: float) -> KeepPlaceResponse:
        """Take, renew, release or delete a subscription on behalf of `identity`, and return its stored cursor.

        Raises `CallFailed`.
        """
        replica = self._replica
        fault = _find_request_fault(request, replica.identity.group) or _find_report_fault(request)
        if fault is not None:
            raise CallFailed(fault)
        replica.require_leader()
        caller, stored_name = self._name_caller(request, identity), ""
        if request.private_name and caller:
            await replica.read(Consistency(), deadline_s, lambda: None)  # An earlier leader may have logged a cursor.
            request.subscription = stored_name = self._choose_name(request, caller)
        name = request.subscription
        if request.action == REPORT:
            replica.consumers.note_report(name, request.instance, request.report)
            return KeepPlaceResponse(stored_name=stored_name)
        uses_lease = request.action != FORGET and replica.identity.group == min(
            slot_range.group for slot_range in replica.settings().slots
        )
        binding = request.binding if uses_lease else ""
        if uses_lease:
            await self._use_lease(request, caller, deadline_s)
        async with fail_at(deadline_s, _CURSOR_UNCONFIRMED):
            if request.action == FORGET:
                # an earlier leader may have logged a cursor
                await replica.read(Consistency(), deadline_s, lambda: None)
                replica.consumers.forget(name)
                if self._stored_cursor(name) is not None:
                    await self._log_change(DeleteCursor(name), identity)
            elif request.places:
                await self._require_reached(request.places[0], deadline_s)
                cursor = self._build_cursor(name, request.places[0], caller, binding)
                await self._log_cursor(cursor, identity, immediately=request.action == LEAVE)
            elif (stored := self._stored_cursor(name)) and binding not in ("", stored.binding):
                place = GroupPosition(position=stored.position, time=stored.before_ns)
                await self._log_cursor(self._build_cursor(name, place, caller, binding), identity, immediately=True)
            elif request.action == TAKE:
                await replica.read(Consistency(), deadline_s, lambda: None)
        stored_cursor = self._stored_cursor(name)
        if stored_cursor is None:
            return KeepPlaceResponse(stored_name=stored_name)
        place = GroupPosition(
            group=replica.identity.group, position=stored_cursor.position, time=stored_cursor.before_ns
        )
        return KeepPlaceResponse(places=[place], stored_name=stored_name)

    # Internal helpers.

    async def _use_lease(self, request: KeepPlaceRequest, caller: str, deadline_s: float) -> None:
        if request.binding and request.action == TAKE:
            await self._replica.read(Consistency(), deadline_s, lambda: None)  # An earlier leader may have logged one.
        self._require_binding(request)
        self._update_lease(request, caller)

    def _name_caller(self, request: KeepPlaceRequest, identity: str) -> str:
        """Return the caller to store with a cursor, or "" if roles are off or the cursor is a format pin."""
        replica = self._replica
        if replica.settings().roles.policy is Policy.OFF or is_pin(request):
            return ""
        return identity.removeprefix(f"spiffe://{replica.identity.config.cluster_id}/")

    def _choose_name(self, request: KeepPlaceRequest, caller: str) -> str:
        """Return the private name, unless the caller already has a shared subscription of that name."""
        shared = self._stored_cursor(request.subscription)
        is_kept = shared is not None and shared.caller in ("", caller)
        return (
            request.subscription if is_kept and not self._stored_cursor(request.private_name) else request.private_name
        )

    def _build_cursor(self, name: str, target: GroupPosition, caller: str, binding: str) -> SubscriptionCursor:
        """Return the cursor to store. A private subscription keeps its caller if an operator moves it."""
        stored = self._stored_cursor(name)
        if caller and stored is not None and stored.sort_key[0]:
            caller = stored.caller
        binding = binding or (stored.binding if stored else "")
        return SubscriptionCursor(name, target.position, target.time, caller, binding)

    def _require_binding(self, request: KeepPlaceRequest) -> None:
        """Raise `CallFailed` if the binding is invalid, or if the cursor belongs to another target or filter."""
        if len(request.binding) > BINDING_CHARACTERS_MAX or not request.binding.isprintable():
            message = (
                f"a binding has at most {BINDING_CHARACTERS_MAX} printable characters; got {request.binding[:80]!r}"
            )
            raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="binding"))
        stored = self._stored_cursor(request.subscription)
        if stored and not request.rebinds and (mismatch := describe_mismatch(stored.binding, request.binding)):
            message = f"subscription {PRIVATE_SUFFIX.sub('', stored.subscription)} {mismatch}: choose another name"
            raise CallFailed(invalid(Reason.SUBSCRIPTION_DIFFERS, message, field="binding"))

    def _require_room(self, name: str, caller: str, leased_names: Collection[str] = ()) -> None:
        """Raise `CallFailed` unless a new subscription fits next to the stored subscriptions and `leased_names`."""
        cursors = self._replica.machine.ledger_state.cursors
        shared = list_shared_cursors(cursors)
        if caller and (suffix := PRIVATE_SUFFIX.search(name)):
            if len(cursors) - len(shared) >= PRIVATE_SUBSCRIPTIONS_MAX:
                raise CallFailed(_too_many_subscriptions_fault(PRIVATE_SUBSCRIPTIONS_MAX))
            all_names = (*leased_names, *(cursor.subscription for cursor in cursors))
            names = {other for other in all_names if other.endswith(suffix[0])}
        else:
            names = {other for other in leased_names if not (caller and PRIVATE_SUFFIX.search(other))}
            names.update(cursor.subscription for cursor in shared)
        if len(names) >= SUBSCRIPTIONS_MAX:
            raise CallFailed(_too_many_subscriptions_fault(SUBSCRIPTIONS_MAX))

    def _update_lease(self, request: KeepPlaceRequest, caller: str) -> None:
        """Grant, renew or release an instance's lease. Raises `CallFailed` while another instance holds it."""
        now_s = asyncio.get_running_loop().time()
        if self._leads_since_s != self._replica.role_since_s:
            self._leads_since_s = self._replica.role_since_s
            self._leases.clear()
        name, holder = request.subscription, self._leases.get(request.subscription)
        if holder is not None and holder.until_s > now_s and holder.instance != request.instance:
            raise CallFailed(_lease_taken_fault(name, holder.until_s - now_s))
        reserved_until_s = self._leads_since_s + LEASE_S
        if (
            holder is None
            and request.action == TAKE
            and reserved_until_s > now_s
            and self._stored_cursor(name) is not None
        ):
            raise CallFailed(_lease_taken_fault(name, reserved_until_s - now_s))
        if holder is None and self._stored_cursor(name) is None:
            if request.action == LEAVE:
                return
            if reserved_until_s <= now_s:
                self._leases = {
                    subscription: lease for subscription, lease in self._leases.items() if lease.until_s > now_s
                }
            self._require_room(name, caller, self._leases)
        lease_s = 0.0 if request.action == LEAVE else LEASE_S
        self._leases[name] = _Lease(request.instance, now_s + lease_s)
        self._replica.consumers.note_lease(name, now_s + lease_s)

    async def _require_reached(self, target: GroupPosition, deadline_s: float) -> None:
        """Wait until this leader has applied every journal row before a subscriber's cursor.

        Raises `CallFailed` if the cursor is past the end of the journal. A subscriber can be slightly ahead of the
        leader, because followers also publish events as soon as they apply them.
        """
        machine = self._replica.machine
        if target.position <= machine.head.next_position:
            return
        end = await self._replica.read(Consistency(), deadline_s, lambda: machine.head.next_position)
        if target.position > end:
            message = (
                f"position {target.position} is past the end of group {target.group}, which is at {end}: save only "
                "the cursor of an event that you received"
            )
            raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="places"))

    async def _log_cursor(self, cursor: SubscriptionCursor, identity: str, *, immediately: bool) -> None:
        """Log a subscription's cursor after the rate limit allows it, using any newer cursor that arrives meanwhile."""
        name = cursor.subscription
        if self._stored_cursor(name) is None:
            self._require_room(name, cursor.caller)
        update = self._get_update(name)
        update.newest_cursor = cursor
        loop = asyncio.get_running_loop()
        async with update.lock:
            wait_s = update.logged_s + LOG_INTERVAL_S_MIN - loop.time()
            if wait_s > 0 and not immediately and self._stored_cursor(name) != update.newest_cursor:
                await asyncio.sleep(wait_s)
            cursor_to_log = update.newest_cursor
            if self._stored_cursor(name) == cursor_to_log:
                return
            await self._log_change(SaveCursor(cursor_to_log), identity)
            update.logged_s = loop.time()
        if self._stored_cursor(name) is None:
            raise CallFailed(_too_many_subscriptions_fault(SUBSCRIPTIONS_MAX))

    def _get_update(self, name: str) -> _CursorUpdate:
        """Return the pending-update state of a subscription."""
        if name not in self._updates:
            oldest_s = asyncio.get_running_loop().time() - LOG_INTERVAL_S_MIN
            self._updates = {
                subscription: update
                for subscription, update in self._updates.items()
                if update.lock.locked() or (update.logged_s > oldest_s and self._stored_cursor(subscription))
            }
            self._updates[name] = _CursorUpdate()
        return self._updates[name]

    async def _log_change(self, change: SettingsChange, identity: str) -> None:
        version = FORMAT_VERSION
        if isinstance(change, SaveCursor):
            version = PAYMENT_RULES if change.place.binding else TENANT_RULES if change.place.caller else version
        await self._replica.pipeline.log_change(encode_change(change), identity, version=version)

    def _stored_cursor(self, name: str) -> SubscriptionCursor | None:
        cursors = self._replica.machine.ledger_state.cursors
        index = find_cursor_index(cursors, name)
        return None if index is None else cursors[index]


def _too_many_subscriptions_fault(limit: int) -> Fault:
    return overloaded(
        f"the limit of {limit} named subscriptions is reached: delete one with `posting-engine events --forget`"
    )


def _lease_taken_fault(name: str, remaining_s: float) -> Fault:
    message = (
        f"another instance holds the subscription {name}; its lease expires in {remaining_s:.0f} s unless it is renewed"
    )
    return Fault(FAILED_PRECONDITION, Reason.SUBSCRIPTION_TAKEN, message, field="subscription")


def _find_report_fault(request: KeepPlaceRequest) -> Fault | None:
    if len(problem := request.report.problem) > PROBLEM_CHARACTERS_MAX or not problem.isprintable():
        message = f"a report's problem has at most {PROBLEM_CHARACTERS_MAX} printable characters; got {problem[:40]!r}"
        return invalid(Reason.VALUE_OUT_OF_RANGE, message, field="report")
    if request.action == REPORT and request.places:
        return invalid(Reason.REQUEST_INVALID, "a report stores no cursor: leave places empty", field="places")
    return None


def _find_request_fault(request: KeepPlaceRequest, group: int) -> Fault | None:
    name = request.subscription
    if request.private_name and PRIVATE_SUFFIX.sub("", request.private_name) != name:
        return invalid(
            Reason.REQUEST_INVALID, "private_name is set by the server: leave it empty", field="private_name"
        )
    if (
        not 1 <= len(PRIVATE_SUFFIX.sub("", name) or name) <= NAME_CHARACTERS_MAX
        or not name.isprintable()
        or name != name.strip()
    ):
        message = f"a subscription's name must have 1 to {NAME_CHARACTERS_MAX} printable characters; got {name[:40]!r}"
        return invalid(Reason.VALUE_OUT_OF_RANGE, message, field="subscription")
    if request.action not in _ACTIONS:
        return invalid(
            Reason.VALUE_OUT_OF_RANGE,
            f"subscription action {request.action} is unknown: upgrade the server",
            field="action",
        )
    if len(request.instance) != ID_BYTES:
        return invalid(
            Reason.ID_LENGTH_INVALID,
            f"instance, which identifies the subscription's consumer, must be a unique id of {ID_BYTES} bytes; got "
            f"{len(request.instance)} bytes",
            field="instance",
        )
    if len(request.places) > 1 or any(cursor.group != group for cursor in request.places):
        return invalid(
            Reason.GROUP_UNKNOWN,
            f"this node stores only the subscription cursor of group {group}; send the request to a router",
            field="places",
        )
    return None
