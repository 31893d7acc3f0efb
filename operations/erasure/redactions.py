"""Redacts many transfers, and counts those whose texts leave a trace."""

from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import batched, chain
from typing import Final, NamedTuple

from operations.common.connection import Server
from postingengine.common.annotations import CHANGES_MAX
from postingengine.common.ids import new_id_bytes
from postingengine.v1.annotation_pb2 import AnnotateTransfersRequest, AnnotationChange, AnnotationResult

CALLS_IN_FLIGHT: Final = 3


class Traces(NamedTuple):
    """The redacted transfers whose texts could not be erased completely."""

    plain_texts: int
    hashed_ids: set[bytes]


def redact_transfers(server: Server, *id_lists: Iterable[bytes]) -> Traces:
    """Redact the transfers of one list after the other. Raises `EngineStopped`."""

    def redact(ids: Sequence[bytes]) -> Iterable[tuple[bytes, AnnotationResult]]:
        changes = [AnnotationChange(id=new_id_bytes(), transfer=id, redact=True) for id in ids]
        response = server.call(server.posting.AnnotateTransfers, AnnotateTransfersRequest(changes=changes))
        return zip(ids, response.results, strict=True)

    plain_count, hashed_ids = 0, set[bytes]()
    with ThreadPoolExecutor(CALLS_IN_FLIGHT) as pool:
        for ids in id_lists:
            parts = pool.map(redact, batched(ids, CHANGES_MAX, strict=False), buffersize=CALLS_IN_FLIGHT)
            for id, result in chain.from_iterable(parts):
                plain_count += result.has_permanent_texts
                if result.has_text_hash:
                    hashed_ids.add(id)
    return Traces(plain_count, hashed_ids)
