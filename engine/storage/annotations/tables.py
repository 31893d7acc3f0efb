"""Computes the keys and values that an ANNOTATIONS log record writes. Applying, copying and verifying share this code.

=================================  ===================================================================================
key                                value
=================================  ===================================================================================
`s` transfer key                   `AnnotationState`
`r` transfer key                   the transfer is redacted: empty, or the last hidden version if its owners did it
`c` change id                      `Receipt`
`h` transfer key, version          `Revision`, only in the coordinator
`p` group, digest, time, position  empty: the transfer that this group coordinates now has the pair with this digest
`u` transfer key                   the version that other groups may still be missing, only in the coordinator
`k` transfer key                   empty: this group has logged a sealed change or copy of the transfer
`l` transfer key, version, leaf    empty: this tree and leaf sealed a change or a copy
`d` transfer key                   empty: the transfer is redacted and has `l` keys, so leaves must be destroyed
`e`                                empty: the journal has a sealed pair
=================================  ===================================================================================

Values are msgpack, and numbers in keys are big-endian. The index of pairs is sorted by booking time and journal
position, as every search for transfers is. It names the group, because a new group inherits its source's entries.

From log record version 24 on, a group also lists the leaves of the copies that it stores, because a restore can keep a
copy and lose its change. The coordinator then cannot destroy that leaf. The version of an `l` key is 0 if every
redaction hides the leaf's text: for a change that took no effect, and for a copy from before the first redaction.
"""

import struct
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

import msgspec

from engine.core.annotations import (
    CONFLICT,
    AnnotationPayload,
    AnnotationResults,
    AnnotationState,
    Change,
    ChangeOutcome,
    Delivery,
    IdBinding,
    Receipt,
    Revision,
    StateCopy,
    decide_change,
    encode_state,
    list_texts,
    pack_marker_row,
)
from engine.core.formats.annotation_pairs import digest_for_index, digest_key, is_sealed, list_leaf_addresses
from engine.core.formats.log_record import STORED_PAYMENT_RULES
from engine.core.formats.records import Words, as_words

STATES: Final = b"s"
REDACTED: Final = b"r"
RECEIPTS: Final = b"c"
HISTORY: Final = b"h"
PAIRS: Final = b"p"
UNDELIVERED: Final = b"u"
HAS_LEAVES: Final = b"k"
LEAVES: Final = b"l"
ERASABLE: Final = b"d"
USES_KEYS: Final = b"e"
VERSION_BYTES: Final = 4
SORT_KEY: Final = struct.Struct(">QQ")
"""The end of a key in the index of pairs: the transfer's booking time and journal position."""
SETTER_SEARCH_VERSIONS: Final = 32
"""How many changes are searched for the caller that set a pair. It decides outcomes, so it is fixed."""

_encode: Final = msgspec.msgpack.Encoder().encode
_decode_payload: Final = msgspec.msgpack.Decoder(AnnotationPayload).decode
decode_receipt: Final = msgspec.msgpack.Decoder(Receipt).decode
decode_state: Final = msgspec.msgpack.Decoder(AnnotationState).decode
decode_revision: Final = msgspec.msgpack.Decoder(Revision).decode


class RecordEffects(NamedTuple):
    """The effects of one ANNOTATIONS record."""

    writes: dict[bytes, bytes | None]
    """The new value of each changed key, or None if the key is deleted."""
    rows: Words
    """The journal rows, shape (n, 16)."""
    results: AnnotationResults


def build_pair_prefix(group: int, digest: bytes) -> bytes:
    """Return the start of the keys that list the transfers of a coordinator that have the pair with this digest."""
    return PAIRS + group.to_bytes(2, "big") + digest


def build_history_key(transfer_key: bytes, version: int) -> bytes:
    """Return the key of the change that gave a transfer this version."""
    return HISTORY + transfer_key + version.to_bytes(VERSION_BYTES, "big")


def is_revision_hidden(version: int, redaction: bytes | None) -> bool:
    """Return whether a redaction hides the pairs of a change, given the transfer's value under `REDACTED`."""
    return redaction is not None and (not redaction or version <= msgspec.msgpack.decode(redaction))


def compute_effects(payload: bytes, time_ns: int, rules: int, read: Callable[[bytes], bytes | None]) -> RecordEffects:
    """Return the effects of a record that has the format version `rules`, and is applied at `time_ns`.

    `read` returns a key's value before the record.

    Raises `msgspec.MsgspecError` if the payload or a stored value cannot be decoded.
    """
    decoded = _decode_payload(payload)
    record = _RecordWriter(decoded.caller, time_ns, read)
    for entry in decoded.entries:
        if any(map(is_sealed, list_texts(entry))):
            record.writes[USES_KEYS] = b""
        match entry:
            case Change():
                receipt, is_replay = record.use_id(entry)
                record.results.receipts.append((receipt, is_replay))
                is_applied = receipt.outcome is ChangeOutcome.APPLIED and not is_replay
                version = receipt.version if is_applied else 0
                record.track_leaves(entry.target.key, entry.texts, version, redacts=entry.redacts)
            case IdBinding():
                record.results.receipts.append(record.use_id(entry))
            case StateCopy():
                if record.adopt_copy(state := entry.state) and rules >= STORED_PAYMENT_RULES:
                    # Any redaction hides the pairs from before the first, even if the coordinator reuses versions.
                    version = state.version if state.pairs and state.is_redacted else 0
                    record.track_leaves(state.target.key, state.pairs, version, redacts=state.is_redacted)
            case Delivery():
                if record.read(UNDELIVERED + entry.key) == _encode(entry.version):
                    record.writes[UNDELIVERED + entry.key] = None
    return RecordEffects(record.writes, as_words(bytearray().join(record.rows)), record.results)


class _RecordWriter:
    """Collects the effects of a record's entries, so that each entry sees those of the earlier entries."""

    def __init__(self, caller: str, time_ns: int, read: Callable[[bytes], bytes | None]) -> None:
        self._caller, self._first_ns, self._read_stored = caller, time_ns, read
        self.writes: dict[bytes, bytes | None] = {}
        self.rows: list[bytes] = []
        self.results = AnnotationResults([])

    @property
    def _time_ns(self) -> int:
        """The time of the next journal row."""
        return self._first_ns + len(self.rows)

    def read(self, key: bytes) -> bytes | None:
        return self.writes[key] if key in self.writes else self._read_stored(key)

    def use_id(self, entry: Change | IdBinding) -> tuple[Receipt, bool]:
        """Bind an id or decide a change, and return the receipt and whether it was already stored."""
        if (value := self.read(RECEIPTS + entry.id)) is not None:
            receipt = decode_receipt(value)
            if receipt.digest != entry.digest:
                return CONFLICT, False
            if receipt.outcome or isinstance(entry, IdBinding):
                return receipt, True
        receipt = self._decide(entry) if isinstance(entry, Change) else Receipt(entry.digest)
        if receipt.outcome is not ChangeOutcome.DENIED:
            self.writes[RECEIPTS + entry.id] = _encode(receipt)
        return receipt, False

    def track_leaves(self, key: bytes, texts: Sequence[bytes], version: int, *, redacts: bool) -> None:
        """List the leaves of a decided change or of a copy, and mark its transfer if a redaction hides that version."""
        addresses = list_leaf_addresses(texts)
        for address in addresses:
            self.writes[HAS_LEAVES + key] = b""
            self.writes[LEAVES + key + version.to_bytes(VERSION_BYTES, "big") + address] = b""
        has_leaves = addresses or (redacts and self.read(HAS_LEAVES + key) is not None)
        if has_leaves and is_revision_hidden(version, self.read(REDACTED + key)):
            self.writes[ERASABLE + key] = b""

    def adopt_copy(self, state: AnnotationState) -> bool:
        """Store another group's state of a transfer, or return False if this group has a later one.

        A redaction is never undone.
        """
        before = self._read_state(state.target.key) or AnnotationState(state.target)
        if is_later := (state.redaction_rank, state.changed_ns) > (before.redaction_rank, before.changed_ns):
            self._write_state(state)
            if state.is_redacted and not 0 < state.owner_redaction == before.owner_redaction:
                self.rows.append(pack_marker_row(state, self._time_ns, redacts=True))
        return is_later

    def _decide(self, change: Change) -> Receipt:
        target, time_ns = change.target, self._time_ns
        before = self._read_state(target.key) or AnnotationState(target)
        outcome, after = decide_change(before, change, time_ns, partial(self._has_set_key, before))
        if outcome is ChangeOutcome.APPLIED:
            self._write_state(after)
            self.rows.append(pack_marker_row(after, time_ns, redacts=change.redacts))
            self.writes[build_history_key(target.key, after.version)] = _encode(
                Revision(
                    change.id, after.version, time_ns, self._caller, change.pairs, change.removed_keys, change.redacts
                )
            )
            sort_key = SORT_KEY.pack(target.booked_ns, target.position)
            for pairs, other_pairs, value in ((before.pairs, after.pairs, None), (after.pairs, before.pairs, b"")):
                for pair in pairs:
                    if pair not in other_pairs:
                        self.writes[build_pair_prefix(target.coordinator, digest_for_index(pair)) + sort_key] = value
            if change.needs_copies:
                self.writes[UNDELIVERED + target.key] = _encode(after.version)
        return Receipt(change.digest, outcome, after.version, time_ns)

    def _has_set_key(self, state: AnnotationState, key_digest: bytes) -> bool:
        """Return whether the record's caller was the last to set a key, within `SETTER_SEARCH_VERSIONS` changes."""
        for version in range(state.version, 0, -1)[:SETTER_SEARCH_VERSIONS]:
            revision = decode_revision(self.read(build_history_key(state.target.key, version)) or b"")
            if key_digest in map(digest_key, revision.pairs):
                return revision.caller == self._caller
        return False

    def _read_state(self, transfer_key: bytes) -> AnnotationState | None:
        return None if (value := self.read(STATES + transfer_key)) is None else decode_state(value)

    def _write_state(self, state: AnnotationState) -> None:
        self.writes[STATES + state.target.key] = encode_state(state)
        if state.is_redacted:
            self.writes[REDACTED + state.target.key] = _encode(state.owner_redaction) if state.owner_redaction else b""
