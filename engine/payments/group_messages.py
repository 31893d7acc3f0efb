"""The operations that a server sends to a group's leader while it serves payments, and their results.

A request is a JSON list of operations, because msgpack has no integers of 128 bits. Servers of two releases exchange
these structs, so append fields with defaults and never change one.
"""

from typing import Final, TypeAlias

import msgspec

from engine.core.payment_log import AppendPlan, Finish, SetFact
from engine.payments.history import History
from engine.payments.stored_legs import Leg


class ReadPayment(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Reads the payment that a transfer belongs to, from its coordinator. The result is a `PaymentState`."""

    id: bytes
    request: bytes = b""
    """The id of the later request that is being planned, or empty."""
    takes_turn: bool = False
    """Whether the request queues behind the other requests that have named `id`, until it sends `EndTurn`."""
    commits_max: int = 0
    """The number of commits per reservation that a refund needs. A history needs this or the next field."""
    changes_max: int = 0
    may_wait: bool = False
    """Whether the operation has a request of its own. Otherwise the leader returns `MustWait` instead of waiting."""


class ReadFact(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Reads a fact from the group that owns the slot of `account`. The result is a `Values` with at most one item."""

    account: bytes
    payment: bytes
    name: bytes


class ReadText(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Reads a stored description with its metadata. The result is a `Text`."""

    key: bytes


class ListOverduePlans(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Reads some plans that have been open for too long. The result is a `Values`."""


class EndTurn(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Lets the next request of a payment continue, and reports any finished plans. The result is an empty `Values`."""

    id: bytes
    request: bytes
    finished: tuple[Finish, ...] = ()


class PaymentState(msgspec.Struct, array_like=True, tag=1):
    """A payment as its coordinator has it at one point in the log."""

    legs: list[Leg]
    """The legs without conditions. The list is empty if the group does not store the payment."""
    version: int | None = None
    """The number of the payment's plans, or None if the group's release keeps no payment log."""
    open_plan: bytes | None = None
    own_plan: bytes | None = None
    """The plan of the request that is being planned, if it has one."""
    has_request: bool = False
    """Whether the group may store a transfer under that request's id."""
    terms: bytes | None = None
    """The payment's encoded terms, if this group has them."""
    history: History | None = None


class Values(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Encoded facts or plans."""

    items: tuple[bytes, ...] = ()


class Text(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """A description and metadata."""

    description: str = ""
    metadata: tuple[tuple[str, str], ...] = ()


class MustWait(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """The result of a read that would delay the other operations of its request, so it must be sent alone."""


class LogEntry(msgspec.Struct, frozen=True, array_like=True):
    """An entry for the payment log. The result is that of the entry, as `Values` with one item."""

    entry: SetFact | AppendPlan | Finish | None
    """None only stores the texts."""
    account: bytes = b""
    """For a fact, the account whose slot the group must own."""
    texts: bytes = b""
    """The encoded texts that must be logged before the entry (`engine.core.formats.texts`)."""


ReadOperation: TypeAlias = ReadPayment | ReadFact | ReadText | ListOverduePlans | EndTurn
Result: TypeAlias = PaymentState | Values | Text | MustWait

encode_message: Final = msgspec.json.Encoder().encode
decode_reads: Final = msgspec.json.Decoder(list[ReadOperation]).decode
decode_log_entries: Final = msgspec.json.Decoder(list[LogEntry]).decode
decode_results: Final = msgspec.json.Decoder(list[Result]).decode
