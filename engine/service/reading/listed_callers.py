"""Adds the callers to the page of a search by flag or caller, and drops the transfers of other callers."""

from functools import partial

from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.finality import Attempt, FinalAccounts
from engine.service.reading.statements import StatementReader
from engine.service.replica import Replica
from engine.storage.journal.compact_block import Positions
from engine.storage.reading.caller_lookup import mask_sent_by, read_caller_names
from engine.storage.reading.transfer_lookup import look_up_positions
from engine.storage.views.views import Views
from postingengine.v1.posting_service_pb2 import TransferAnswer


async def add_callers(
    replica: Replica,
    statements: StatementReader,
    listed: tuple[list[bytes], Positions],
    caller: str,
    accounts: FinalAccounts,
    attempt: Attempt,
) -> list[bytes]:
    """Return the serialized transfers with `asked_by`, or b"" for each that `caller` cannot have sent.

    `listed` holds the result of `encode_listed` and the positions of its rows. Raises `CallFailed`.
    """
    messages, positions = listed
    if not messages:
        return messages
    request_positions = await replica.read(
        CURRENT_STATE, attempt.deadline_s, partial(_find_requests, replica, positions)
    )

    def add(_: Views) -> list[bytes]:
        journal = replica.machine.store.journal
        names = read_caller_names(journal, request_positions)
        is_wanted = mask_sent_by(journal, request_positions, caller).tolist() if caller else [True] * len(names)
        return [
            _add_name(message, name) if message and wanted else b""
            for message, name, wanted in zip(messages, names, is_wanted, strict=True)
        ]

    return await statements.run_on_thread(add, accounts, attempt)


def _find_requests(replica: Replica, positions: Positions) -> Positions:
    """Return the position of each transfer's first step in this group, because later steps record other callers.

    Runs on the apply thread.
    """
    records, request_positions = look_up_positions(replica.machine, positions, None), positions.copy()
    request_positions[records.items] = records.positions
    return request_positions


def _add_name(message: bytes, name: str) -> bytes:
    transfer = TransferAnswer.FromString(message)
    transfer.stored.asked_by = name
    return transfer.SerializeToString()
