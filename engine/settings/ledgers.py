"""Adding and renaming ledgers in every group of a running cluster: in an order that may end anywhere, and begin again.

The first group decides: its log has one order of whatever several operators ask for, and the other groups get what it
has. A ledger is announced in the first group, then in all others; only when every group has said that it knows it, it
is opened, in the first group last. So whatever a cluster lists as a ledger can be used in every group
(`engine.core.settings_change` says why no transfer meets a group that does not know it).

A group that is away stops this where it stands. Nothing is taken back: whoever asks again finds what is there already.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple, TypeAlias

from engine.core.bounds import LEDGERS_MAX
from engine.core.settings import SCALE_MAX, Settings
from engine.core.settings import Ledger as LedgerSetting
from engine.core.settings_change import AnnounceLedger, Change, OpenLedger, RenameLedger, encode_change
from engine.peer.v1.peer_service_pb2 import ChangeLedgersRequest, ChangeLedgersResponse
from engine.rpc.faults import NOT_FOUND, CallFailed, Fault, Reason, invalid, overloaded, refused, status_of
from engine.rpc.page_tokens import make_token, page_size_of, read_token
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
NUMBER_MAX: Final = (1 << 32) - 1
CHANGED_BY_BYTES_MAX: Final = 100
ROUNDS_MAX: Final = 8
"""So often others may come first, or rename what is being spread, before an operator is told to ask again."""

Ask: TypeAlias = Callable[[int, ChangeLedgersRequest], Awaitable[ChangeLedgersResponse | Fault]]
"""Asks a group's leader; the fault says why there is no answer."""


class Known(NamedTuple):
    """The ledgers of one group."""

    ledgers: dict[int, Ledger]
    announced: frozenset[int]


class _Missing(Exception):
    """Some groups did not answer; the rest stands as it is."""

    def __init__(self, faults: dict[int, Fault]) -> None:
        super().__init__()
        self.unreachable = [UnreachableGroup(group=group, fault=status_of(one)) for group, one in faults.items()]


class Changes:
    """Changes settings in all groups on behalf of one caller."""

    def __init__(self, cluster_id: str, groups: Sequence[int], ask: Ask, changed_by: str = "") -> None:
        """groups: all of the cluster, ascending; changed_by: who asks. Raises `CallFailed` if that is too long."""
        if len(changed_by.encode()) > CHANGED_BY_BYTES_MAX:
            message = f"changed_by has more than {CHANGED_BY_BYTES_MAX} bytes of UTF-8; shorten it"
            raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="changed_by"))
        self._cluster_id, self._ask, self._changed_by = cluster_id, ask, changed_by
        self._groups, self._first, self._others = groups, groups[0], groups[1:]

    async def _logged(self, group: int, change: Change | None) -> ChangeLedgersResponse | Fault:
        """Return what a group has, behind a change if one is given."""
        encoded = b"" if change is None else encode_change(change)
        request = ChangeLedgersRequest(
            cluster_id=self._cluster_id, group=group, change=encoded, changed_by=self._changed_by
        )
        return await self._ask(group, request)


class LedgerChanges(Changes):
    """Changes ledgers."""

    async def add(self, request: AddLedgerRequest) -> AddLedgerResponse:
        """Add a ledger, or finish adding it; raises `CallFailed` for one that cannot be."""
        _require_valid(request)
        ledger = Ledger(ledger=request.ledger, code=request.code, scale=request.scale)
        try:
            for _ in range(ROUNDS_MAX):
                ledger = _chosen(request, await self._tell(self._groups))
                announced = AnnounceLedger(ledger.ledger, ledger.code, ledger.scale)
                if (await self._changed(self._first, announced)).ledgers.get(ledger.ledger) == ledger:
                    await self._spread(ledger.ledger)
                    return AddLedgerResponse(ledger=ledger, in_use=True)
        except _Missing as missing:
            return AddLedgerResponse(ledger=ledger, unreachable=missing.unreachable)
        raise CallFailed(_contended())

    async def rename(self, request: RenameLedgerRequest) -> RenameLedgerResponse:
        """Give a ledger another code, or finish doing so; raises `CallFailed` where that cannot be."""
        _require_code(request.code)
        try:
            known = (await self._tell((self._first,)))[self._first]
            if request.ledger not in known.ledgers:
                message = f"the cluster has no ledger {request.ledger}; see `posting-engine ledgers`"
                raise CallFailed(Fault(NOT_FOUND, Reason.LEDGER_NOT_FOUND, message, field="ledger"))
            _require_new(request.code, [one for one in known.ledgers.values() if one.ledger != request.ledger])
            await self._changed(self._first, RenameLedger(request.ledger, request.code))
            return RenameLedgerResponse(ledger=await self._spread(request.ledger))
        except _Missing as missing:
            ledger = Ledger(ledger=request.ledger, code=request.code)
            return RenameLedgerResponse(ledger=ledger, unreachable=missing.unreachable)

    async def _spread(self, number: int) -> Ledger:
        """Bring every group to what the first one has of a ledger, and open it if that is still to do."""
        for _ in range(ROUNDS_MAX):
            known = await self._tell(self._groups)
            ledger = known[self._first].ledgers[number]
            lacking = [group for group in self._others if known[group].ledgers.get(number) != ledger]
            if lacking:
                for group in lacking:
                    _require_fitting(ledger, known[group], group, known[self._first])
                await self._each(
                    {
                        group: RenameLedger(number, ledger.code)
                        if number in known[group].ledgers
                        else AnnounceLedger(number, ledger.code, ledger.scale)
                        for group in lacking
                    }
                )
                continue
            await self._each({group: OpenLedger(number) for group in self._others if number in known[group].announced})
            if number in known[self._first].announced:
                await self._changed(self._first, OpenLedger(number))
            return ledger
        raise CallFailed(_contended())

    async def _tell(self, groups: Sequence[int]) -> dict[int, Known]:
        """Return what groups know; raises `_Missing`."""
        return await self._each(dict.fromkeys(groups))

    async def _changed(self, group: int, change: Change) -> Known:
        return (await self._each({group: change}))[group]

    async def _each(self, changes: Mapping[int, Change | None]) -> dict[int, Known]:
        """Ask groups for a change each, all at once, and return what they know then; raises `_Missing`."""
        answers = await asyncio.gather(*(self._logged(group, one) for group, one in changes.items()))
        found = dict(zip(changes, answers, strict=True))
        faults = {group: one for group, one in found.items() if isinstance(one, Fault)}
        if faults:
            raise _Missing(faults)
        return {group: _known(one) for group, one in found.items() if isinstance(one, ChangeLedgersResponse)}


def _known(answer: ChangeLedgersResponse) -> Known:
    return Known({one.ledger: one for one in answer.ledgers}, frozenset(answer.announced))


def _chosen(request: AddLedgerRequest, known: dict[int, Known]) -> Ledger:
    """Return the ledger that is asked for, with the number that it has somewhere, or gets; raises `CallFailed` if it is
    not what some group has."""
    ledgers = [one for group in known.values() for one in group.ledgers.values()]
    for one in ledgers:
        if one.code == request.code:
            if (request.ledger or one.ledger, request.scale) == (one.ledger, one.scale):
                return one
            raise CallFailed(refused(Reason.LEDGER_DIFFERS, f"{_text(one)}, for ever: choose another code"))
        if one.ledger == request.ledger:
            raise CallFailed(refused(Reason.LEDGER_DIFFERS, f"{_text(one)}, for ever: choose another number"))
    _require_new(request.code, ledgers)
    numbers = {one.ledger for one in ledgers}
    if len(numbers) >= LEDGERS_MAX:
        message = f"the cluster has {LEDGERS_MAX} ledgers, the most there can be"
        raise CallFailed(refused(Reason.LEDGER_DIFFERS, message))
    number = request.ledger or max(numbers, default=0) + 1
    if number > NUMBER_MAX:
        number = min(set(range(1, LEDGERS_MAX + 1)) - numbers)
    return Ledger(ledger=number, code=request.code, scale=request.scale)


def _text(one: Ledger) -> str:
    return f"{one.code} is ledger {one.ledger} with {one.scale} decimal places"


def _require_fitting(ledger: Ledger, known: Known, group: int, first: Known) -> None:
    """Raise `CallFailed` if a group cannot follow the first one: it counts the ledger otherwise, which only a backup
    that was put back can bring about, or calls another one so, as the renaming of that one was never finished."""
    for one in known.ledgers.values():
        if one.ledger == ledger.ledger and one.scale != ledger.scale:
            message = f"in group {group} {_text(one)}, but {_text(ledger)} in the first group: leave both alone"
            raise CallFailed(refused(Reason.LEDGER_DIFFERS, f"{message}, and put back backups of one time"))
        if one.ledger != ledger.ledger and one.code == ledger.code:
            code = first.ledgers[one.ledger].code if one.ledger in first.ledgers else "CODE"
            message = f"in group {group} ledger {one.ledger} is called {one.code} still"
            remedy = f"finish that by `posting-engine ledgers rename {one.ledger} {code}`"
            raise CallFailed(refused(Reason.LEDGER_DIFFERS, f"{message}: {remedy}"))


def _require_new(code: str, known: Sequence[Ledger]) -> None:
    """Raise `CallFailed` for a code that is taken, or looks like one that is."""
    for one in known:
        if code.casefold() == one.code.casefold():
            raise CallFailed(refused(Reason.LEDGER_DIFFERS, f"{_text(one)}: {code} would be taken for it"))


def _require_valid(request: AddLedgerRequest) -> None:
    _require_code(request.code)
    if request.scale > SCALE_MAX:
        message = f"a ledger has 0 to {SCALE_MAX} decimal places, not {request.scale}"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="scale"))


def _require_code(code: str) -> None:
    """Raise `CallFailed` for a code that nobody could name later."""
    if not 1 <= len(code) <= CODE_CHARACTERS_MAX or not code.isprintable() or code != code.strip() or ":" in code:
        message = f"{code[:40]!r} is no ledger's code: 1 to {CODE_CHARACTERS_MAX} printable characters without a colon"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="code"))
    if code.isdigit():
        message = f"the code {code} would be taken for a ledger's number; choose one with letters"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="code"))


def _contended() -> Fault:
    return overloaded("others are changing ledgers at this moment; ask again shortly")


# ListLedgers: the replicated ledgers, from the settings.


def list_ledgers(settings: Settings, request: ListLedgersRequest) -> ListLedgersResponse:
    """Return a page of ledgers by ascending number; raises `CallFailed` on a token that is not ours."""
    size = page_size_of(request.page_size) if request.page_size else LEDGERS_MAX
    after = read_token(request.page_token, ()) if request.page_token else [0]
    known = sorted(in_use(settings), key=lambda ledger: ledger.ledger)
    rest = [ledger for ledger in known if ledger.ledger > _number(after)]
    page = rest[:size]
    return ListLedgersResponse(
        ledgers=ledger_messages(page),
        next_page_token=make_token((), (page[-1].ledger,)) if len(rest) > size else "",
    )


def in_use(settings: Settings) -> list[LedgerSetting]:
    """Return the ledgers in which accounts are made."""
    return [one for one in settings.ledgers if one.ledger not in settings.announced]


def unfinished(settings: Settings) -> list[str]:
    """Say of each ledger that is not in use yet how that comes, one sentence each."""
    return [
        f"ledger {one.ledger} ({one.code}) is not in use, as some group may not know it yet: if this lasts, repeat "
        f"`posting-engine ledgers add {one.code}:{one.scale}`"
        for one in settings.ledgers
        if one.ledger in settings.announced
    ]


def ledger_messages(ledgers: Iterable[LedgerSetting]) -> list[Ledger]:
    """Return ledgers for the wire."""
    return [Ledger(ledger=ledger.ledger, code=ledger.code, scale=ledger.scale) for ledger in ledgers]


def _number(state: Sequence[object]) -> int:
    return state[0] if state and isinstance(state[0], int) else 0
