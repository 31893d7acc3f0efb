"""Marks a job's transfers with the metadata `run=...`, so that one search finds all of them.

Metadata is part of a transfer's identity. A stored transfer may have no mark, and the accruals of one day can belong to
runs of several days. A transfer that is stored already therefore keeps the mark that it has, so that it is replayed. A
redacted transfer no longer shows its mark, which is most likely that of the job.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from apps.jobs.transfers import Job, as_ids
from engine.core.formats.records import REFERENCE, Words
from postingengine import StoredTransfer
from postingengine.common.ids import NO_ID
from postingengine.common.metadata import METADATA_VALUE_BYTES_MAX, NO_METADATA
from postingengine.common.texts import Record, Reference, with_texts
from postingengine.texts import fitted
from postingengine.v1.posting_service_pb2 import PostTransfersRequest

RUN_KEY: Final = "run"

TextsByReference = Mapping[bytes, bytes]
"""The description and text reference of a job's transfers, packed as a `postingengine.common.texts.Record`.

The key is the 16-byte reference that a transfer row holds in place of these two strings.
"""


def format_run_mark(job: Job) -> str:
    """Return the mark of a job's transfers, such as "payroll-2026-12-24-bonus" or "fees-2026-11"."""
    return fitted("-".join(filter(None, (job.kind, job.period or str(job.day), job.name))), METADATA_VALUE_BYTES_MAX)


def pack_marked_rows(
    rows: Words, texts: TextsByReference, mark: str, stored_transfers: Sequence[StoredTransfer | None]
) -> Record:
    """Pack unmarked rows, shape (n, 16), with their texts and marks. `stored_transfers` has one entry per row."""
    references = rows[:, REFERENCE : REFERENCE + 2].copy().view("V16").reshape(-1).tolist()
    marks = [
        mark if stored is None or stored.redacted else stored.transfer.metadata.get(RUN_KEY, "")
        for stored in stored_transfers
    ]
    pairs = list(zip(references, marks, strict=True))
    packed = {pair: _add_mark(*pair, texts.get(pair[0], b"")) for pair in dict.fromkeys(pairs)}
    marked_rows = rows.copy()
    marked_rows[:, REFERENCE : REFERENCE + 2] = as_ids(packed[pair][0] for pair in pairs)
    return Record(marked_rows.tobytes(), b"".join(text for _, text in packed.values()))


def _add_mark(key: bytes, mark: str, packed_text: bytes) -> tuple[bytes, bytes]:
    reference: Reference = key
    description = ""
    if packed_text:
        (text,) = PostTransfersRequest.FromString(packed_text).texts
        reference, description = text.reference_text or text.reference or NO_ID, text.description
    return with_texts(reference, description, {RUN_KEY: mark} if mark else NO_METADATA)
