"""Decides whether a caller may end a reservation whose payee it may only credit.

The bank secures a claim by reserving a tenant's money for one of the bank's accounts. A tenant that may pay into that
account could place the same reservation, so the accounts alone do not show whose it is. The caller in the journal does:
a reservation is the tenant's if that caller may debit the payer, and may also only credit the payee.

The journal cannot always tell which caller of a log record sent a row. If the bank and the tenant both may have, the
tenant may only commit in full, which gives the bank everything that it has secured.
"""

from collections.abc import Awaitable, Callable, Sequence
from functools import cache
from typing import Any, Final, TypeAlias

from engine.access.authorization import AccessControl
from engine.access.owner_directory import Keys
from engine.core.caller_names import APPROVER_SEPARATOR, RECOVERY_CALLER_PREFIX
from engine.core.formats.record_objects import Event, unpack
from engine.core.formats.records import Flag, Kind, Words
from engine.core.outcomes import took_effect
from engine.core.roles import Role
from engine.rpc.faults import NOT_FOUND, CallFailed, fault_from_status
from postingengine.common.amounts import unsigned
from postingengine.v1.history_pb2 import GetTransferHistoryRequest, GetTransferHistoryResponse
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, GetTransfersResponse
from postingengine.v1.transfer_pb2 import TRANSFER_KIND_RESERVE, StoredTransfer

ReadCallers: TypeAlias = Callable[[Sequence[StoredTransfer], float], Awaitable[Sequence[Sequence[str]]]]
"""A function that returns, by a deadline, the callers that may have sent each transfer, or none if it cannot tell."""
_OWN: Final = "own"
_OTHER: Final = "other"


class ReservationSides:
    """Checks the commits, releases and adjustments of one call."""

    def __init__(
        self, access: AccessControl, name: str, read: Callable[..., Awaitable[Any]], read_callers: ReadCallers
    ) -> None:
        """Describe a call of the caller `name`. `read` is `OwnerScope.read`."""
        self._access, self._name, self._read, self._read_callers = access, name, read, read_callers

    async def list_denied(self, transfers: Words, keys: Keys, deadline_s: float) -> list[bool]:
        """Return whether each transfer, shape (n, 16), would end another side's reservation. Raises `CallFailed`.

        `keys` has shape (n, 2), and holds the keys of each transfer's debit and credit account.
        """
        endings = list(unpack(transfers.tobytes()))
        request = GetTransfersRequest(ids=[ending.followed for ending in endings])
        reservations = list[tuple[int, StoredTransfer]]()
        for item, lookup in enumerate((await self._read("GetTransfers", request, GetTransfersResponse)).transfers):
            if lookup.fault.code not in (0, NOT_FOUND) and (fault := fault_from_status(lookup.fault)):
                raise CallFailed(fault)
            records = (lookup.stored, *lookup.duplicates)
            reservations += [(item, stored) for stored in records if _is_reservation_of(stored, endings[item])]
        name_lists = await self._read_callers([stored for _, stored in reservations], deadline_s)
        is_denied, find_side = [False] * len(endings), cache(self._find_side)
        for (item, stored), names in zip(reservations, name_lists, strict=True):
            payer, payee = keys[item].tolist()
            sides = {find_side(name, payer, payee) for name in names or await self._read_history_callers(stored)}
            is_denied[item] |= _OWN not in sides or (_OTHER in sides and not _releases_nothing(endings[item], stored))
        return is_denied

    def _find_side(self, recorded_name: str, payer: int, payee: int) -> str | None:
        """Return the side of a caller in a reservation between two accounts, or None if it may not place one."""
        if (name := self._access.update_name(recorded_name)) == self._name:
            return _OWN
        if APPROVER_SEPARATOR in name:  # Only roles for whole ledgers allow a proposal.
            return _OTHER
        rights = self._access.get_owner_rights(name, Role.POST)
        if not (rights.covers_key(payer) and rights.covers_key(payee, for_credits=True)):
            return None
        return _OTHER if rights.covers_key(payee) else _OWN

    async def _read_history_callers(self, stored: StoredTransfer) -> list[str]:
        request = GetTransferHistoryRequest(id=stored.transfer.id)
        steps = (await self._read("GetTransferHistory", request, GetTransferHistoryResponse)).events
        names = (step.asked_by for step in steps if step.transfer_id == request.id)
        return [name for name in names if name and not name.startswith(RECOVERY_CALLER_PREFIX)][:1]


def _is_reservation_of(stored: StoredTransfer, ending: Event) -> bool:
    """Return whether a record is a reservation between the accounts of `ending` that was not refused."""
    transfer = stored.transfer
    is_same = (transfer.debit_account, transfer.credit_account) == (ending.debit, ending.credit)
    return is_same and transfer.kind == TRANSFER_KIND_RESERVE and (not stored.outcome or took_effect(stored.outcome))


def _releases_nothing(ending: Event, reservation: StoredTransfer) -> bool:
    is_full = ending.amount >= unsigned(reservation.remaining) and bool(reservation.outcome)
    return ending.kind == Kind.COMMIT and (is_full or bool(ending.flags & Flag.KEEP_REST))
