"""The rows of one caller's request within a batch, and their results one by one."""

from collections.abc import Sequence
from functools import reduce
from operator import or_
from typing import Final, NamedTuple, TypeAlias

import msgspec

from engine.core.apply.batch_io import NO_POSITION
from engine.core.formats.records import Words, as_words
from engine.core.outcomes import ResultFlag
from engine.messages.batch import Batch, clamp_attempt
from engine.messages.moved_amounts import UNKNOWN_AMOUNT
from engine.messages.responses import BatchResponse
from engine.messages.texts import Texts
from engine.rpc.faults import Fault
from postingengine.v1.transfer_pb2 import TransferBalances

_REPLAYED: Final = int(ResultFlag.REPLAYED)

PostedRows: TypeAlias = tuple[BatchResponse, Words]
"""The results of `n` rows, and the amounts that they have moved, shape (n, 2)."""


class Rows(NamedTuple):
    """Some 128-byte rows, with the texts that their references stand for."""

    packed: bytes
    texts: Texts
    plan_flags: int = 0
    """The bits of `engine.core.replanning.PlanFlag`."""

    def to_batch(self, attempt: int = 1, *, is_shared: bool = False) -> Batch:
        """Return the rows as a batch of their own."""
        words = as_words(bytearray(self.packed))
        return Batch(words, True, clamp_attempt(attempt), [], is_shared, self.texts, plan_flags=self.plan_flags)


def join_rows(parts: Sequence[Rows]) -> Rows:
    """Return the rows of several requests in their order, with the plan flags of all."""
    if len(parts) == 1:
        return parts[0]
    texts = {key: text for part in parts for key, text in part.texts.items()}
    return Rows(b"".join([part.packed for part in parts]), texts, reduce(or_, [part.plan_flags for part in parts], 0))


class RowResult(msgspec.Struct, gc=False):
    """The outcome of one transfer, or else its fault."""

    outcome: int = 0
    is_replayed: bool = False
    moved: int | None = None
    """The amount moved in minor units, or None if it is unknown."""
    timestamp: int = 0
    group: int = 0
    position: int | None = None
    fault: Fault | None = None
    balances: TransferBalances | None = None


def list_row_results(posted: PostedRows) -> list[RowResult]:
    """Return the result of each row."""
    (response, moved), results = posted, list[RowResult]()
    for (position, timestamp, outcome, flags, group), (low, high) in zip(
        response.results.tolist(), moved.tolist(), strict=True
    ):
        amount = None if (amount := low | high << 64) == UNKNOWN_AMOUNT else amount
        position = None if position == NO_POSITION else position  # noqa: PLW2901
        results.append(RowResult(outcome, bool(flags & _REPLAYED), amount, timestamp, group, position))
    for fault in response.faults:
        results[fault.item or 0] = RowResult(fault=fault)
    return results
