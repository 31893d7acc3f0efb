"""Faults in PaymentService and in the ids of payments, each of which can be planted to show that a seed finds it."""

from collections.abc import Mapping
from typing import Final

import numpy as np

from engine.reading.page_tokens import make_token
from engine.rpc.read_batches.internal_reads import InternalContext


async def _send_unchecked(call, rpc, request, response_type):
    handler = call.backend.handlers[rpc]
    return response_type.FromString(await handler(request.SerializeToString(), InternalContext(call.deadline_s)))


PLANTED_FAULTS: Final[Mapping[str, Mapping[str, object]]] = {
    "service-skips-the-callers-roles": {"router.services.service_call.ServiceCall.send": _send_unchecked},
    "list-forgets-its-last-payments": {
        "router.services.payment_lists.make_token": lambda arguments, state: make_token(arguments, state[:1])
    },
    "request-starts-at-its-condition": {
        "engine.storage.reading.payment_ids.mask_conditions": lambda last_words: np.zeros(len(last_words), np.bool_)
    },
}
"""The replacements that plant each fault, by the dotted name of their target."""
