"""Adds and renames ledgers in every group of a running cluster. The procedure can be interrupted at any step and
repeated.

The first group coordinates. Its log orders concurrent requests from operators, and the other groups copy its result.

1. The ledger is announced in the first group, and then in all other groups.
2. After every group has confirmed the announcement, the ledger is opened in the other groups.
3. The ledger is opened in the first group.

Every ledger that the cluster lists can therefore be used in every group. `engine.core.settings_change` explains why no
transfer reaches a group that does not know its ledger.

If a group is unavailable, the procedure stops and nothing is rolled back. Repeating the request continues from the same
step.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple, TypeAlias

from engine.core.bounds import LEDGERS_MAX
from engine.core.settings import SCALE_MAX, Settings
from engine.core.settings import Ledger as LedgerSetting
from engine.core.settings_change import AnnounceLedger, OpenLedger, RenameLedger, SettingsChange, encode_change
from engine.peer.v1.peer_service_pb2 import ChangeLedgersRequest, ChangeLedgersResponse
from engine.reading.page_tokens import make_token, read_token, resolve_page_size
from engine.rpc.faults import NOT_FOUND, CallFailed, Fault, Reason, fault_to_status, invalid, overloaded, refused
from postingengine.v1.admin_service_pb2 import (
    AddLedgerRequest,
    AddLedgerResponse,
    RenameLedgerRequest,
    RenameLedgerResponse,
    UnreachableGroup,
)
from postingengine.v1.posting_service_pb2 import ListLedgersRequest, ListLedgersResponse
from postingengine.v1.types_pb2 import Ledger

CHANGE_LEDGERS: Final = "/engine.peer.v1.PeerService/ChangeLedgers"
CODE_CHARACTERS_MAX: Final = 32
LEDGER_NUMBER_MAX: Final = (1 << 32) - 1
CHANGED_BY_BYTES_MAX: Final = 100
ROUNDS_MAX: Final = 8
"""Maximum number of attempts at a settings change while concurrent changes interfere.

After that the operator is told to retry.
"""

SendSettingsRequest: TypeAlias = Callable[[int, ChangeLedgersRequest], Awaitable[ChangeLedgersResponse | Fault]]
"""A function that sends a settings request to a group's leader, and returns the response or a fault."""


class GroupLedgers(NamedTuple):
    """The ledgers that one group knows, and the numbers of those that are registered but not yet open for use."""

    ledgers: dict[int, Ledger]
    announced: frozenset[int]


class _GroupsUnavailable(Exception):
    """Raised when some groups did not respond to a ledger change. Groups that logged the change keep it."""

    def __init__(self, faults: dict[int, Fault]) -> None:
        super().__init__()
        self.unreachable = [
            UnreachableGroup(group=group, fault=fault_to_status(fault)) for group, fault in faults.items()
        ]


class SettingsCoordinator:
    """Base class for changing settings in all groups on behalf of one caller.

    The first group decides the order of changes.
    """

    _needs_roles = False
    _needs_books = False
    _needs_used_codes = False

    def __init__(
        self, cluster_id: str, groups: Sequence[int], send_request: SendSettingsRequest, changed_by: str = ""
    ) -> None:
        """Store the cluster's `groups`, which must be ascending, and the caller's name, `changed_by`.

        Raises `CallFailed` if that name is too long.
        """
        if len(changed_by.encode()) > CHANGED_BY_BYTES_MAX:
            message = f"changed_by has more than {CHANGED_BY_BYTES_MAX} bytes of UTF-8; shorten it"
            raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="changed_by"))
        self._cluster_id, self._send_request, self._changed_by = cluster_id, send_request, changed_by
        self._groups, self._first_group, self._other_groups = groups, groups[0], groups[1:]

    async def _send_change(
        self, group: int, change: SettingsChange | None, *, needs_open_books: bool = False
    ) -> ChangeLedgersResponse | Fault:
        """Have a group log `change`, if given, and return the group's current settings or a fault."""
        encoded_change = b"" if change is None else encode_change(change)
        request = ChangeLedgersRequest(
            cluster_id=self._cluster_id,
            group=group,
            change=encoded_change,
            changed_by=self._changed_by,
            omits_roles=not self._needs_roles,
            needs_open_books=needs_open_books,
            reads_books=self._needs_books,
            reads_used_codes=self._needs_used_codes and change is None,
        )
        return await self._send_request(group, request)


class LedgerChanges(SettingsCoordinator):
    """Adds and renames ledgers in all groups on behalf of one caller."""

    async def add(self, request: AddLedgerRequest) -> AddLedgerResponse:
        """Add a ledger, or finish an interrupted addition.

        Raises `CallFailed` if the ledger is invalid or conflicts with another ledger.
        """
        _require_valid(request)
        ledger = Ledger(ledger=request.ledger, code=request.code, scale=request.scale)
        try:
            for _ in range(ROUNDS_MAX):
                ledger = _resolve_ledger(request, await self._read_groups(self._groups))
                announcement = AnnounceLedger(ledger.ledger, ledger.code, ledger.scale)
                if (await self._change_group(self._first_group, announcement)).ledgers.get(ledger.ledger) == ledger:
                    await self._propagate(ledger.ledger)
                    return AddLedgerResponse(ledger=ledger, in_use=True)
        except _GroupsUnavailable as error:
            return AddLedgerResponse(ledger=ledger, unreachable=error.unreachable)
        raise CallFailed(_contention_fault())

    async def rename(self, request: RenameLedgerRequest) -> RenameLedgerResponse:
        """Change a ledger's code, or finish an interrupted rename.

        Raises `CallFailed` if the ledger is unknown or the code is invalid or taken.
        """
        require_code(request.code)
        try:
            first_group = (await self._read_groups((self._first_group,)))[self._first_group]
            if request.ledger not in first_group.ledgers:
                message = f"the cluster has no ledger {request.ledger}; see `posting-engine ledgers`"
                raise CallFailed(Fault(NOT_FOUND, Reason.LEDGER_NOT_FOUND, message, field="ledger"))
            other_ledgers = [ledger for number, ledger in first_group.ledgers.items() if number != request.ledger]
            _require_unused_code(request.code, other_ledgers)
            result = await self._send_change(self._first_group, RenameLedger(request.ledger, request.code))
            if isinstance(result, Fault):
                if result.reason == Reason.APPROVAL_REQUIRED:
                    raise CallFailed(result)
                raise _GroupsUnavailable({self._first_group: result})
        except _GroupsUnavailable as error:
            return _describe_unfinished_rename(request, error)
        return await self.finish_rename(request)

    async def finish_rename(self, request: RenameLedgerRequest) -> RenameLedgerResponse:
        """Copy the first group's code of a ledger to the groups that are missing it. Raises `CallFailed`."""
        try:
            return RenameLedgerResponse(ledger=await self._propagate(request.ledger))
        except _GroupsUnavailable as error:
            return _describe_unfinished_rename(request, error)

    async def _propagate(self, number: int) -> Ledger:
        """Copy the coordinating group's definition of a ledger to every group, then open the ledger for use in each."""
        for _ in range(ROUNDS_MAX):
            ledgers_by_group = await self._read_groups(self._groups)
            ledger = ledgers_by_group[self._first_group].ledgers[number]
            outdated_groups = [
                group for group in self._other_groups if ledgers_by_group[group].ledgers.get(number) != ledger
            ]
            if outdated_groups:
                for group in outdated_groups:
                    _require_compatible(ledger, ledgers_by_group[group], group, ledgers_by_group[self._first_group])
                await self._change_groups(
                    {
                        group: RenameLedger(number, ledger.code)
                        if number in ledgers_by_group[group].ledgers
                        else AnnounceLedger(number, ledger.code, ledger.scale)
                        for group in outdated_groups
                    }
                )
                continue
            await self._change_groups(
                {
                    group: OpenLedger(number)
                    for group in self._other_groups
                    if number in ledgers_by_group[group].announced
                }
            )
            if number in ledgers_by_group[self._first_group].announced:
                await self._change_group(self._first_group, OpenLedger(number))
            return ledger
        raise CallFailed(_contention_fault())

    async def _read_groups(self, groups: Sequence[int]) -> dict[int, GroupLedgers]:
        """Read the ledgers of the given groups. Raises `_GroupsUnavailable`."""
        return await self._change_groups(dict.fromkeys(groups))

    async def _change_group(self, group: int, change: SettingsChange) -> GroupLedgers:
        return (await self._change_groups({group: change}))[group]

    async def _change_groups(self, changes: Mapping[int, SettingsChange | None]) -> dict[int, GroupLedgers]:
        """Send each group its change concurrently, and return the resulting ledgers by group.

        Raises `_GroupsUnavailable`.
        """
        responses = await asyncio.gather(*(self._send_change(group, change) for group, change in changes.items()))
        results = dict(zip(changes, responses, strict=True))
        faults = {group: result for group, result in results.items() if isinstance(result, Fault)}
        if faults:
            raise _GroupsUnavailable(faults)
        return {
            group: _parse_group_ledgers(result)
            for group, result in results.items()
            if isinstance(result, ChangeLedgersResponse)
        }


def _describe_unfinished_rename(request: RenameLedgerRequest, error: _GroupsUnavailable) -> RenameLedgerResponse:
    return RenameLedgerResponse(ledger=Ledger(ledger=request.ledger, code=request.code), unreachable=error.unreachable)


def _parse_group_ledgers(response: ChangeLedgersResponse) -> GroupLedgers:
    return GroupLedgers({ledger.ledger: ledger for ledger in response.ledgers}, frozenset(response.announced))


def _resolve_ledger(request: AddLedgerRequest, ledgers_by_group: dict[int, GroupLedgers]) -> Ledger:
    """Return the requested ledger with its existing number, or with a free number if it is new.

    Raises `CallFailed` if the request conflicts with a ledger in any group.
    """
    ledgers = [existing_ledger for group in ledgers_by_group.values() for existing_ledger in group.ledgers.values()]
    for existing_ledger in ledgers:
        if existing_ledger.code == request.code:
            if request.ledger in (0, existing_ledger.ledger) and request.scale == existing_ledger.scale:
                return existing_ledger
            raise _ledger_differs_error(
                f"{_describe_ledger(existing_ledger)}, which cannot change: choose another code"
            )
        if existing_ledger.ledger == request.ledger:
            raise _ledger_differs_error(
                f"{_describe_ledger(existing_ledger)}, which cannot change: choose another number"
            )
    _require_unused_code(request.code, ledgers)
    numbers = {existing_ledger.ledger for existing_ledger in ledgers}
    if len(numbers) >= LEDGERS_MAX:
        message = (
            f"the cluster has {LEDGERS_MAX} ledgers, which is the maximum: use an existing ledger, or another cluster"
        )
        raise _ledger_differs_error(message)
    ledger_number = request.ledger or max(numbers, default=0) + 1
    if ledger_number > LEDGER_NUMBER_MAX:
        ledger_number = min(set(range(1, LEDGERS_MAX + 1)) - numbers)
    return Ledger(ledger=ledger_number, code=request.code, scale=request.scale)


def _describe_ledger(ledger: Ledger) -> str:
    return f"{ledger.code} is ledger {ledger.ledger} with {ledger.scale} decimal places"


def _require_compatible(
    ledger: Ledger, group_ledgers: GroupLedgers, group: int, first_group_ledgers: GroupLedgers
) -> None:
    """Raise `CallFailed` if a group cannot adopt the coordinating group's definition of a ledger.

    There are two possible conflicts. The group has a different scale for the ledger, which only a restored backup can
    cause. Or the group uses the ledger's code for another ledger, because a rename was never finished.
    """
    for existing_ledger in group_ledgers.ledgers.values():
        if existing_ledger.ledger == ledger.ledger and existing_ledger.scale != ledger.scale:
            message = (
                f"in group {group} {_describe_ledger(existing_ledger)}, but {_describe_ledger(ledger)} in the "
                "first group: do not use either"
            )
            raise _ledger_differs_error(f"{message}, and restore all groups from backups of the same time")
        if existing_ledger.ledger != ledger.ledger and existing_ledger.code == ledger.code:
            code = first_group_ledgers.ledgers.get(existing_ledger.ledger, Ledger(code="CODE")).code
            message = f"in group {group} ledger {existing_ledger.ledger} is still called {existing_ledger.code}"
            remedy = f"finish the rename with `posting-engine ledgers rename {existing_ledger.ledger} {code}`"
            raise _ledger_differs_error(f"{message}: {remedy}")


def _require_unused_code(code: str, ledgers: Sequence[Ledger]) -> None:
    """Raise `CallFailed` if a ledger already has this code, ignoring case."""
    for existing_ledger in ledgers:
        if code.casefold() == existing_ledger.code.casefold():
            raise _ledger_differs_error(
                f"{_describe_ledger(existing_ledger)}: {code} would be confused with it, so choose another code"
            )


def _require_valid(request: AddLedgerRequest) -> None:
    require_code(request.code)
    if request.scale > SCALE_MAX:
        message = f"a ledger must have 0 to {SCALE_MAX} decimal places, not {request.scale}"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="scale"))


def require_code(code: str) -> None:
    """Raise `CallFailed` for a ledger code that could not be typed unambiguously in commands."""
    if not 1 <= len(code) <= CODE_CHARACTERS_MAX or not code.isprintable() or code != code.strip() or ":" in code:
        message = (
            f"{code[:40]!r} is not a valid ledger code: use 1 to {CODE_CHARACTERS_MAX} printable characters "
            "without a colon"
        )
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="code"))
    if code.isdigit():
        message = f"the code {code} would be confused with a ledger number; choose one with letters"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="code"))


def _contention_fault() -> Fault:
    return overloaded("other requests are changing ledgers right now; retry shortly")


def _ledger_differs_error(message: str) -> CallFailed:
    return CallFailed(refused(Reason.LEDGER_DIFFERS, message))


# ListLedgers: lists the ledgers in the replicated settings.


def list_ledgers(settings: Settings, request: ListLedgersRequest) -> ListLedgersResponse:
    """Return a page of ledgers by ascending number. Raises `CallFailed` if the page token is invalid."""
    size = resolve_page_size(request.page_size) if request.page_size else LEDGERS_MAX
    token_state = read_token(request.page_token, ()) if request.page_token else [0]
    ledgers = sorted(open_ledgers(settings), key=lambda ledger: ledger.ledger)
    remaining_ledgers = [ledger for ledger in ledgers if ledger.ledger > _last_ledger_number(token_state)]
    page = remaining_ledgers[:size]
    return ListLedgersResponse(
        ledgers=ledger_messages(page),
        next_page_token=make_token((), (page[-1].ledger,)) if len(remaining_ledgers) > size else "",
    )


def open_ledgers(settings: Settings) -> list[LedgerSetting]:
    """Return the open ledgers, in which accounts can be created."""
    return [ledger for ledger in settings.ledgers if ledger.ledger not in settings.announced]


def unopened_ledger_warnings(settings: Settings) -> list[str]:
    """Return a warning for each ledger whose addition has started but that is not yet open for use."""
    return [
        f"ledger {ledger.ledger} ({ledger.code}) is not in use, because some group may not know it yet: if this "
        f"persists, repeat `posting-engine ledgers add {ledger.code}:{ledger.scale}`"
        for ledger in settings.ledgers
        if ledger.ledger in settings.announced
    ]


def ledger_messages(ledgers: Iterable[LedgerSetting]) -> list[Ledger]:
    """Convert ledger settings to protobuf messages."""
    return [Ledger(ledger=ledger.ledger, code=ledger.code, scale=ledger.scale) for ledger in ledgers]


def _last_ledger_number(state: Sequence[object]) -> int:
    return state[0] if state and isinstance(state[0], int) else 0
