"""The router's part of a search by flag or caller: it completes the callers' names."""

from collections.abc import Awaitable, Callable
from typing import Final

from engine.core.caller_names import RECOVERY_CALLER_PREFIX, is_same_caller
from postingengine.v1.finding_pb2 import ListTransfersRequest
from postingengine.v1.history_pb2 import GetTransferHistoryRequest, GetTransferHistoryResponse
from postingengine.v1.transfer_pb2 import StoredTransfer
from router.reading.fan_out import gather_or_cancel

CONCURRENT_HISTORIES_MAX: Final = 16


async def replace_recovery_callers(
    transfers: list[StoredTransfer],
    query: ListTransfersRequest,
    read_history: Callable[[GetTransferHistoryRequest], Awaitable[GetTransferHistoryResponse]],
) -> list[StoredTransfer]:
    """Name the original caller of each transfer that a recovery worker has finished, and apply the filter to that name.

    The listing group knows only the worker, and the group that prepared the transfer knows the caller. Such transfers
    are rare, because they were in flight while a router crashed. Raises `CallFailed`.
    """

    async def replace(transfer: StoredTransfer) -> None:
        id = transfer.transfer.id
        history = await read_history(GetTransferHistoryRequest(id=id, consistency=query.consistency))
        names = (step.asked_by for step in history.events if step.transfer_id == id)
        transfer.asked_by = next((name for name in names if name and not name.startswith(RECOVERY_CALLER_PREFIX)), "")

    recovered = [transfer for transfer in transfers if transfer.asked_by.startswith(RECOVERY_CALLER_PREFIX)]
    for first in range(0, len(recovered), CONCURRENT_HISTORIES_MAX):
        await gather_or_cancel(*map(replace, recovered[first : first + CONCURRENT_HISTORIES_MAX]))
    return [
        transfer
        for transfer in transfers
        if not (query.caller and transfer.asked_by) or is_same_caller(query.caller, transfer.asked_by)
    ]
