"""Reads the balances of a transfer's accounts right after the transfer, with GetTransferBalances.

`balances=True` first posts like any other call and then makes this read, so a failed read cannot affect an outcome.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from postingengine.common import wire
from postingengine.common.amounts import signed
from postingengine.common.faults import Fault
from postingengine.faults import decode_status, fault_of
from postingengine.reading import Reader
from postingengine.results import Result
from postingengine.v1 import transfer_pb2
from postingengine.v1.posting_service_pb2 import GetTransferBalancesRequest, GetTransferBalancesResponse

IDS_PER_CALL_MAX: Final = 1000


class TransferBalances(NamedTuple):
    """The posted balances of a transfer's two accounts right after the transfer, in minor units."""

    debit_balance: int
    """Credits minus debits of the transfer's debit account."""
    credit_balance: int
    """Credits minus debits of the transfer's credit account."""


async def read_balances(
    reads: Reader, ids: Sequence[bytes], groups: Sequence[int], deadline_s: float
) -> list[TransferBalances | Fault | None]:
    """Return the balances after each transfer, the reason that they are missing, or None if it was refused.

    `groups` has the group of each transfer's result, or is empty. Raises `Fault` if a whole request fails.
    """
    balances = list[TransferBalances | Fault | None]()
    for start in range(0, len(ids), IDS_PER_CALL_MAX):
        part = slice(start, start + IDS_PER_CALL_MAX)
        request = GetTransferBalancesRequest(ids=ids[part], groups=groups[part])
        response = await reads.read(wire.GET_TRANSFER_BALANCES, request, GetTransferBalancesResponse, deadline_s)
        balances += map(_decode, response.balances)
    return balances


async def add_balances(reads: Reader, results: Sequence[Result], deadline_s: float) -> None:
    """Give each result that took effect its balances, or else its `balances_fault`."""
    posted = [result for result in results if result.posted]
    try:
        ids, groups = [bytes(result.id) for result in posted], [result.group for result in posted]
        balances = await read_balances(reads, ids, groups, deadline_s)
    except Fault as fault:
        balances = [fault] * len(posted)
    for result, after in zip(posted, balances, strict=True):
        if isinstance(after, TransferBalances):
            result.debit_balance, result.credit_balance = after
        else:
            result.balances_fault = after


def _decode(message: transfer_pb2.TransferBalances) -> TransferBalances | Fault | None:
    if message.HasField("fault"):
        return fault_of(decode_status(message.fault)._replace(item=None), outcome_unknown=False)
    if message.HasField("debit_balance"):
        return TransferBalances(signed(message.debit_balance), signed(message.credit_balance))
    return None
