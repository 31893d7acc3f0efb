"""Texts on the wire: callers say them in full; rows have 16 bytes for them, and answers say them in full again."""

import unicodedata
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping
from typing import Final, Literal, Protocol, TypeAlias

import numpy as np

from engine.core.record_objects import NO_ID
from engine.core.records import REFERENCE, Words
from engine.core.texts import (
    Said,
    Sort,
    beside,
    decode_texts,
    description_value,
    encode_texts,
    names_in,
    reference_value,
    text_of,
)
from engine.peer.v1.peer_service_pb2 import KeepTextsRequest
from engine.rpc.faults import CallFailed, Logged, Reason, invalid
from engine.rpc.group_client import GroupClient
from postingengine.texts import DESCRIPTION_BYTES_MAX, REFERENCE_BYTES_MAX, described, fault_in, reference_of
from postingengine.v1.transfer_pb2 import PackedText

Texts: TypeAlias = dict[bytes, bytes]
"""What references stand for, as it is kept (`engine.core.texts`), by these."""
NO_TEXTS: Final[Texts] = {}
ID_BYTES: Final = 16
FORMS: Final[tuple[Literal["NFC", "NFD"], ...]] = ("NFC", "NFD")


class Worded(Protocol):
    """Any message that has a reference and may have texts."""

    reference: bytes
    reference_text: str
    description: str


class Searching(Protocol):
    """Any request for what has a reference."""

    reference: bytes
    reference_text: str


class TextRefused(Exception):
    """A text cannot be kept, or contradicts the reference beside it."""

    def __init__(self, field: str, message: str) -> None:
        super().__init__(message)
        self.field = field


def reference_in(given: bytes, item: Worded, texts: Texts) -> bytes:
    """Return the 16 bytes that a row has for all that an item says, of which `given` is the reference, or zeros; what
    they stand for is added to `texts`. Raises `TextRefused`."""
    reference, text, description = given, item.reference_text, item.description
    if text:
        reference = _named(given, text)
        texts[reference] = reference_value(text)
    if description:
        _check(description, "description", DESCRIPTION_BYTES_MAX)
        beside, reference = reference, described(reference, description)
        texts[reference] = description_value(beside, description)
    return reference


def put_into(words: Words, packed: Iterable[PackedText]) -> Texts:
    """Let packed records, shape (n, 16), refer to what their texts say, in place; return what is to be kept of these.
    Raises `CallFailed` (INVALID_ARGUMENT)."""
    texts, others = Texts(), dict[bytes, bytes]()
    for number, one in enumerate(packed):
        try:
            given = _id(one.reference, "reference") if one.reference else NO_ID
            name = reference_in(given, one, texts)
            if _id(one.key, "key") != name:
                others[one.key] = name
        except TextRefused as refused:
            message = f"texts[{number}]: {refused}"
            raise CallFailed(invalid(Reason.TEXT_INVALID, message, field="texts")) from refused
    if others:
        for row in words:
            name = others.get(row[REFERENCE : REFERENCE + 2].tobytes(), b"")
            if name:
                row[REFERENCE : REFERENCE + 2] = np.frombuffer(name, np.uint64)
    return texts


def needed(words: Words, texts: Texts) -> Texts:
    """Return those of some texts that rows, shape (n, 16), refer to."""
    found = {name: texts[name] for name in names_in(words) if name in texts}
    others = {beside(value) for value in found.values()}
    return found | {name: texts[name] for name in others if name in texts}


def packed_texts(texts: Texts) -> list[PackedText]:
    """Return texts as packed records have them beside them: inverse of `put_into`."""
    return [
        PackedText(key=name, reference_text=text_of(value))
        if value[0] == Sort.REFERENCE
        else PackedText(key=name, reference=_if_any(beside(value)), description=text_of(value))
        for name, value in texts.items()
    ]


def read_texts(payload: bytes) -> Texts:
    """Read the texts that a router or another group sends; raises `CallFailed` (INVALID_ARGUMENT)."""
    try:
        texts = Texts(decode_texts(payload))
        sound = all(name == name_of(value) for name, value in texts.items())
    except ValueError:  # such as `TextsDamaged`, or no UTF-8
        sound = False
    if not sound:
        raise CallFailed(invalid(Reason.TEXT_INVALID, "these are no texts that this engine knows", field="texts"))
    return texts


def name_of(value: bytes) -> bytes:
    """Return the reference that stands for what is kept of a text."""
    text = text_of(value)
    return reference_of(text) if value[0] == Sort.REFERENCE else described(beside(value), text)


def tell(message: Worded, said: Mapping[bytes, Said]) -> None:
    """Say in full what the reference in an answer stands for, if it stands for texts."""
    one = said.get(message.reference)
    if one is not None:
        message.reference = _if_any(one.reference)
        message.reference_text, message.description = one.reference_text, one.description


def settle_reference(request: Searching) -> tuple[bytes, ...]:
    """Let a search for a reference that is a text be one for what stands for it. Return what stands for the same text
    composed and decomposed (NFC, NFD), where that is something else: it is kept as it was sent. Raises `CallFailed`."""
    text = request.reference_text
    if not text:
        return ()
    try:
        request.reference = _named(request.reference or NO_ID, text)
    except TextRefused as refused:
        raise CallFailed(invalid(Reason.TEXT_INVALID, str(refused), field=refused.field)) from refused
    request.reference_text = ""
    forms = {unicodedata.normalize(form, text): None for form in FORMS}
    return tuple(reference_of(one) for one in forms if one != text)


def _if_any(reference: bytes) -> bytes:
    return b"" if reference == NO_ID else reference


def _named(given: bytes, text: str) -> bytes:
    """Return what stands for the text of a reference; answers have both, and both may be sent again."""
    _check(text, "reference_text", REFERENCE_BYTES_MAX)
    name = reference_of(text)
    if given not in (NO_ID, name):
        raise TextRefused("reference", "reference is another one than reference_text: give one of them")
    return name


def _check(text: str, field: str, bytes_max: int) -> None:
    fault = fault_in(text, field, bytes_max)
    if fault is not None:
        raise TextRefused(field, fault)


def _id(value: bytes, field: str) -> bytes:
    if len(value) != ID_BYTES or value == NO_ID:
        raise TextRefused(field, f"{field} has {len(value)} bytes, or is all zeros; it has {ID_BYTES}")
    return value


# Giving texts to other groups, ahead of steps whose rows refer to them.

KEEP_TEXTS: Final = "/engine.peer.v1.PeerService/KeepTexts"
KNOWN_MAX: Final = 1 << 16


class GroupTexts:
    """What each group has for sure, as one process knows."""

    def __init__(self, cluster_id: str, client_of: Callable[[int], GroupClient]) -> None:
        """`client_of` gives the way to a group; it may raise `CallFailed`."""
        self._cluster_id, self._client_of = cluster_id, client_of
        self._known: dict[int, OrderedDict[bytes, None]] = {}

    def unknown(self, group: int, texts: Texts) -> Texts:
        """Return those of some texts that a group may lack."""
        known = self._known.get(group, ())
        return {name: value for name, value in texts.items() if name not in known}

    async def keep(self, group: int, texts: Texts, deadline_s: float, *, frees: bool = False) -> None:
        """Give texts to a group, until `deadline_s` on the monotonic clock; raises `CallFailed`. frees: as in
        `KeepTextsRequest`."""
        payload = encode_texts(texts.items())
        request = KeepTextsRequest(
            cluster_id=self._cluster_id, group=group, texts=payload, frees=frees
        ).SerializeToString()
        try:
            await self._client_of(group).call(KEEP_TEXTS, request, deadline_s)
        except CallFailed as failed:  # of the rows that refer to them nothing was logged
            fault = failed.fault._replace(logged=Logged.NO)
            if fault.reason == Reason.FATE_UNKNOWN:
                words = f"group {group} did not answer within the deadline; try again shortly"
                fault = fault._replace(reason=Reason.GROUP_UNREACHABLE, message=words)
            raise CallFailed(fault) from failed
        known = self._known.setdefault(group, OrderedDict())
        known.update(dict.fromkeys(texts))
        while len(known) > KNOWN_MAX:
            known.popitem(last=False)
