"""Serializes the response of PostPayments, without copying its results into one message."""

from collections.abc import Iterable
from functools import lru_cache
from typing import Final

from engine.rpc.wire.fields import encode_varint
from postingengine.v1.payment_pb2 import PaymentResult, PostPaymentsResponse
from postingengine.v1.types_pb2 import GroupLogIndex

_RESULTS_TAG: Final = b"\x0a"


def serialize_payments_response(results: Iterable[PaymentResult], log_indexes: tuple[tuple[int, int], ...]) -> bytes:
    """Serialize a response from its results and its pairs of a group and a log index."""
    parts: list[bytes] = []
    for result in results:
        encoded = result.SerializeToString()
        parts += (_RESULTS_TAG, encode_varint(len(encoded)), encoded)
    return b"".join(parts) + _encode_log_indexes(log_indexes)


@lru_cache(16)
def _encode_log_indexes(pairs: tuple[tuple[int, int], ...]) -> bytes:
    """Serialize the field `log_indexes`, which all calls of a batch share."""
    log_indexes = [GroupLogIndex(group=group, log_index=index) for group, index in pairs if index]
    return PostPaymentsResponse(log_indexes=log_indexes).SerializeToString()
