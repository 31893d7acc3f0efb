"""Makes a fault name a field of the caller's own request, instead of a field of a call that was made for it."""

import re
from typing import Any, Final

from google.protobuf.message import Message

from engine.rpc.faults import Fault

_COUNTERPARTS: Final = {
    "account": ("id",),
    "add_balance_limit": ("balance_rule",),
    "begin": ("cursor",),
    "credit_account": ("destinations",),
    "debit_account": ("sources",),
    "flags": ("balance_rule",),
    "followed": ("payment",),
    "from_time": ("start_time",),
    "groups": ("cursor",),
    "ids": ("account", "accounts", "id"),
    "ledger": ("ledgers",),
    "percentages": ("destinations",),
    "reference_text": ("reference",),
    "shares": ("destinations",),
    "timeout_s": ("expires_after_s",),
    "to_time": ("end_time",),
}
"""The fields of PaymentService that can stand for a field of PostingService."""
_SEPARATOR: Final = re.compile(r"[.\[]")


def locate_fault(fault: Fault, request_type: type[Message], part: str = "settings") -> Fault:
    """Return a fault with the path of its field in a request or in that request's field `part`, or without a field."""
    request: Any = request_type.DESCRIPTOR
    messages = {"": request}
    if part in request.fields_by_name:
        messages[f"{part}."] = request.fields_by_name[part].message_type
    for path in (fault.field, *_COUNTERPARTS.get(fault.field, ())):
        name = _SEPARATOR.split(path)[0]
        for prefix, message in messages.items():
            if name in message.fields_by_name or name in message.oneofs_by_name:
                return fault._replace(field=prefix + path)
    return fault._replace(field="")
