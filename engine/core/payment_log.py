"""The format and the rules of the payment log, which stores the facts of payments that their legs do not show.

The log knows nothing about money. It offers two atomic operations on values that `engine.payments` encodes:

- A *fact* is a value of a payment that is written once, such as the payment's terms. The first write wins.
- A *plan* holds the legs of one later request, such as a commit. Each payment has a sequence of plans, and the length
  of that sequence is its *version*. A plan is appended only at the version from which it was computed.

The newest plan of a payment is *open* until a `Finish` records that its legs have an outcome.

The payload of a PAYMENTS log record, and of its journal block, is the msgpack of a list of entries. The entries produce
one table:

=====================================  ============
key                                    value
=====================================  ============
`p`, payment, `f`, name of the fact    the fact
`p`, payment, `v`                      the version
`p`, payment, `r`, id of the request   the plan
`o`, payment                           `OpenPlan`
=====================================  ============

All structs here are replicated or stored: append fields with defaults, and never change one.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, TypeAlias

import msgspec

OPEN_PLANS: Final = b"o"
"""The prefix of the keys of open plans."""
OPEN_PLANS_MAX: Final = 1 << 16
"""The number of open plans at which a leader refuses further plans."""
APPENDED: Final = b"+"
_VERSION_BYTES: Final = 8


class SetFact(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Stores a fact unless it exists. Its result is the stored value."""

    payment: bytes
    name: bytes
    value: bytes


class AppendPlan(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """Appends a request's first plan if the payment is at `version`.

    Its result is `APPENDED`, or the plan that the request has already, or empty if the version differs.
    """

    payment: bytes
    version: int
    request: bytes
    plan: bytes


class Finish(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """Closes the plan that was appended at `version`. Its result is empty."""

    payment: bytes
    version: int
    request: bytes
    dropped_plan: bytes = b""
    """The plan itself if its legs can never be posted. Its request then needs a new plan."""


Entry: TypeAlias = SetFact | AppendPlan | Finish


class OpenPlan(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Identifies a payment's newest plan, whose legs may have no outcome yet."""

    version: int
    request: bytes
    time_ns: int


class PaymentLogResults(NamedTuple):
    """The results of applying a PAYMENTS record."""

    values: list[bytes]
    """The result of each entry."""


ReadValue: TypeAlias = Callable[[bytes], bytes | None]
"""A function that returns the table's value for a key, or None."""

_encode: Final = msgspec.msgpack.Encoder().encode
_decode_entries: Final = msgspec.msgpack.Decoder(list[Entry]).decode
decode_open_plan: Final = msgspec.msgpack.Decoder(OpenPlan).decode


def encode_entries(entries: Sequence[Entry]) -> bytes:
    """Return the payload of a PAYMENTS record."""
    return _encode(entries)


def read_fact(read: ReadValue, payment: bytes, name: bytes) -> bytes | None:
    """Return a fact of a payment, or None if it was never set."""
    return read(_build_fact_key(payment, name))


def read_version(read: ReadValue, payment: bytes) -> int:
    """Return the number of plans that were ever appended to a payment."""
    return int.from_bytes(read(_build_version_key(payment)) or b"")


def read_plan(read: ReadValue, payment: bytes, request: bytes) -> bytes | None:
    """Return the plan of a later request of a payment, or None if the request has none."""
    return read(_build_plan_key(payment, request))


def apply_entries(payload: bytes, time_ns: int, read: ReadValue) -> tuple[dict[bytes, bytes | None], PaymentLogResults]:
    """Return the changes of the table, with None for a deletion, and the results of a record's entries.

    Raises `msgspec.MsgspecError` if the payload or a stored value cannot be decoded.
    """
    writes, values = dict[bytes, bytes | None](), list[bytes]()

    def read_current(key: bytes) -> bytes | None:
        return writes[key] if key in writes else read(key)

    for entry in _decode_entries(payload):
        if isinstance(entry, SetFact):
            if (value := read_fact(read_current, entry.payment, entry.name)) is None:
                value = writes[_build_fact_key(entry.payment, entry.name)] = entry.value
            values.append(value)
        elif isinstance(entry, Finish):
            writes |= _finish_plan(entry, read_current)
            values.append(b"")
        elif (stored := read_plan(read_current, entry.payment, entry.request)) is not None:
            values.append(stored)
        elif read_version(read_current, entry.payment) == entry.version:
            writes[_build_version_key(entry.payment)] = (entry.version + 1).to_bytes(_VERSION_BYTES)
            writes[_build_plan_key(entry.payment, entry.request)] = entry.plan
            writes[OPEN_PLANS + entry.payment] = _encode(OpenPlan(entry.version, entry.request, time_ns))
            values.append(APPENDED)
        else:
            values.append(b"")
    return writes, PaymentLogResults(values)


def _finish_plan(entry: Finish, read: ReadValue) -> dict[bytes, None]:
    deletions = dict[bytes, None]()
    if entry.dropped_plan:
        if read_plan(read, entry.payment, entry.request) != entry.dropped_plan:
            return deletions  # Another plan has got this version.
        deletions[_build_plan_key(entry.payment, entry.request)] = None
    if (value := read(OPEN_PLANS + entry.payment)) is not None and decode_open_plan(value).version == entry.version:
        deletions[OPEN_PLANS + entry.payment] = None
    return deletions


def _build_fact_key(payment: bytes, name: bytes) -> bytes:
    return b"p" + payment + b"f" + name


def _build_version_key(payment: bytes) -> bytes:
    return b"p" + payment + b"v"


def _build_plan_key(payment: bytes, request: bytes) -> bytes:
    return b"p" + payment + b"r" + request
