"""The format and the rules of annotations and redactions, which change a stored transfer without moving money.

A transfer can be stored in several groups, and each of them serves reads of it without the others. One group must
therefore order the changes, and the other groups need the result:

1. The group that owns the slot of the change's id logs an `IdBinding`, so that the id has one meaning in the cluster.
2. The transfer's coordinator logs the `Change`, which decides its outcome. A coordinator never changes, even after a
   cutover. If other groups show the transfer, the same record marks its new state as undelivered.
3. Each of those groups logs a `StateCopy`. The caller gets the outcome after all of them have done so.
4. The coordinator logs a `Delivery`, which removes the mark.

A copy holds the whole state and replaces only an older one, so copies may be repeated, reordered or skipped. After a
crash or a restore, the coordinator's leader repeats steps 3 and 4 for every marked transfer. Every group therefore
reaches the coordinator's state, even if the caller never retries.

For example, group 1 coordinated a payment from an account of group 0. It decides `dispute=open` as version 1, and its
leader crashes. The next leader finds the mark and sends version 1 to group 0, whose list of the account's transfers
then shows the dispute.

A pair belongs to the *sides* for which it was set: the debit account's owner, the credit account's owner, both, or the
bank. The bank is any caller whose role covers the whole ledger, and may change every pair. An owner may change only the
pairs of its own sides, and its redaction leaves the bank free to annotate. Each side has its own limits on size.

The payload of an ANNOTATIONS log record, and of its journal block, is the msgpack of `AnnotationPayload`. All structs
here are replicated or stored: append fields with defaults, and never change one.
"""

from collections.abc import Callable
from enum import IntEnum
from typing import Final, NamedTuple, TypeAlias

import msgspec

from engine.core.formats.annotation_pairs import count_text_bytes, digest_key
from engine.core.formats.record_objects import Event, pack
from engine.core.formats.records import Kind
from engine.core.outcomes import Outcome

PAIRS_MAX: Final = 20
PAIR_BYTES_MAX: Final = 1024
"""The largest total size of a transfer's annotation keys and values. Both limits decide outcomes, so they are fixed."""
TRANSFER_KEY_BYTES: Final = 48
"""The size of a *transfer key*, which is the start of the transfer's row: its id, debit account and credit account.

The id alone is not enough, because a cluster without `unique_ids` can hold different transfers under one id.
"""
BANK: Final = 0
DEBIT_SIDE: Final = 1
CREDIT_SIDE: Final = 2
BOTH_SIDES: Final = DEBIT_SIDE | CREDIT_SIDE


class ChangeOutcome(IntEnum):
    """The outcome of a change. The numbers are those of the API's `AnnotationOutcome`."""

    UNDECIDED = 0
    APPLIED = 1
    VERSION_DIFFERS = 2
    TOO_LARGE = 3
    TRANSFER_REDACTED = 4
    ID_CONFLICT = 5
    DENIED = 6
    """The change would alter another side's pair. This is no outcome: it is not stored, and the caller gets a fault."""


class Target(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The permanent facts about a stored transfer, as its coordinator's leader has looked them up."""

    key: bytes
    ledger: int
    code: int
    coordinator: int
    position: int
    """The position of the transfer's row in the coordinator's journal."""
    booked_ns: int
    sides: tuple[int, ...]
    """The groups that booked the debit and the credit. Empty for a refusal, which any group may have recorded."""
    text_key: bytes = b""
    """The key of the transfer's description and metadata, for their erasure. Empty before format level 12."""


class AnnotationState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The current annotations of a transfer."""

    target: Target
    version: int = 0
    pairs: tuple[bytes, ...] = ()
    """The sorted pairs, each plain or sealed (`engine.core.formats.annotation_pairs`)."""
    is_redacted: bool = False
    change_id: bytes = b""
    changed_ns: int = 0
    """The time of the latest change. It orders copies, because a restored coordinator can reuse a version."""
    pair_sides: bytes = b""
    """The sides that each of `pairs` belongs to. Empty if all pairs are the bank's."""
    owner_redaction: int = 0
    """The version at which the owners redacted the transfer, or 0 if they did not or the bank has redacted it since."""

    @property
    def redaction_rank(self) -> int:
        """0 without a redaction, 1 after a redaction by the owners, and 2 after the bank's. It never falls."""
        return 1 if self.owner_redaction else 2 * self.is_redacted

    def is_final_for(self, sides: int) -> bool:
        """Return whether a redaction refuses the annotations of these sides. It then does so permanently."""
        return self.is_redacted and not (self.owner_redaction and sides == BANK)


class Change(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """A caller's change of a transfer that this group coordinates."""

    id: bytes
    digest: bytes
    """A digest of the caller's fields, which distinguishes a retry from a reused id."""
    target: Target
    pairs: tuple[bytes, ...]
    removed_keys: tuple[bytes, ...]
    expected_version: int | None
    redacts: bool
    needs_copies: bool
    sides: int = BANK
    """The sides for which the change is made. Any other value than `BANK` needs log record version 22."""

    @property
    def texts(self) -> tuple[bytes, ...]:
        """The pairs and the removed keys. If they are sealed, they need log record version 23."""
        return self.pairs + self.removed_keys


class IdBinding(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """Reserves the id of a change for the contents with this digest."""

    id: bytes
    digest: bytes


class StateCopy(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """The state of a transfer that another group coordinates."""

    state: AnnotationState


class Delivery(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """Records that every group that shows a transfer has this version of its state."""

    key: bytes
    version: int


Entry: TypeAlias = Change | IdBinding | StateCopy | Delivery


class AnnotationPayload(msgspec.Struct, frozen=True, array_like=True):
    """The entries of one log record, which apply in order."""

    caller: str
    entries: list[Entry]


class Receipt(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The permanent record of a change's id. Only the transfer's coordinator knows the outcome."""

    digest: bytes
    outcome: ChangeOutcome = ChangeOutcome.UNDECIDED
    version: int = 0
    time_ns: int = 0


class Revision(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A change that took effect, for the transfer's history."""

    id: bytes
    version: int
    time_ns: int
    caller: str
    pairs: tuple[bytes, ...]
    removed_keys: tuple[bytes, ...]
    redacts: bool


class AnnotationResults(NamedTuple):
    """The results of an applied ANNOTATIONS record."""

    receipts: list[tuple[Receipt, bool]]
    """For each `Change` and `IdBinding` in order: its receipt, and whether an earlier entry had stored that receipt."""


CONFLICT: Final = Receipt(b"", ChangeOutcome.ID_CONFLICT)


def list_texts(entry: Entry) -> tuple[bytes, ...]:
    """Return the pairs and the removed keys that an entry carries."""
    return entry.texts if isinstance(entry, Change) else entry.state.pairs if isinstance(entry, StateCopy) else ()


def decide_change(
    before: AnnotationState, change: Change, time_ns: int, has_set_key: Callable[[bytes], bool] = lambda _: False
) -> tuple[ChangeOutcome, AnnotationState]:
    """Return the outcome of a change with a new id, and the transfer's state after it.

    `has_set_key` returns whether the change's caller was the last to set the key with a digest. That caller may always
    change the pair, because the pairs of earlier releases have no sides.
    """
    if before.is_final_for(change.sides) and not change.redacts:
        return ChangeOutcome.TRANSFER_REDACTED, before
    if change.expected_version not in (None, before.version):
        return ChangeOutcome.VERSION_DIFFERS, before
    replaced_keys, sides_by_pair = set(map(digest_key, change.texts)), dict[bytes, int]()
    for pair, sides in zip(before.pairs, before.pair_sides or bytes(len(before.pairs)), strict=True):
        key = digest_key(pair)
        if not (change.redacts or key in replaced_keys):
            sides_by_pair[pair] = sides
        elif change.sides != BANK and (sides == BANK or sides & ~change.sides) and not has_set_key(key):
            return ChangeOutcome.DENIED, before
    sides_by_pair |= dict.fromkeys(change.pairs, change.sides)
    own_pairs = [pair for pair, sides in sides_by_pair.items() if sides == change.sides]
    if len(own_pairs) > PAIRS_MAX or sum(map(count_text_bytes, own_pairs)) > PAIR_BYTES_MAX:
        return ChangeOutcome.TOO_LARGE, before
    pairs, version, owner_redaction = tuple(sorted(sides_by_pair)), before.version + 1, before.owner_redaction
    if change.redacts:
        owner_redaction = 0 if change.sides == BANK or (before.is_redacted and not owner_redaction) else version
    pair_sides = bytes(map(sides_by_pair.__getitem__, pairs)) if any(sides_by_pair.values()) else b""
    is_redacted = before.is_redacted or change.redacts
    after = AnnotationState(change.target, version, pairs, is_redacted, change.id, time_ns, pair_sides, owner_redaction)
    return ChangeOutcome.APPLIED, after


def encode_state(state: AnnotationState) -> bytes:
    """Encode a state for the store. A state without the newer fields keeps the bytes of earlier releases."""
    target = msgspec.structs.astuple(state.target)
    fields = (target if state.target.text_key else target[:-1], *msgspec.structs.astuple(state)[1:])
    return msgspec.msgpack.encode(fields if state.pair_sides or state.owner_redaction else fields[:-2])


def pack_marker_row(state: AnnotationState, time_ns: int, *, redacts: bool) -> bytes:
    """Return the journal row that publishes the change that led to `state`."""
    target = state.target
    return pack(
        Event(
            id=state.change_id,
            debit=target.key[16:32],
            credit=target.key[32:],
            followed=target.key[:16],
            timestamp=time_ns,
            ledger=target.ledger,
            timeout_or_version=state.version,
            code=target.code,
            kind=Kind.REDACT if redacts else Kind.ANNOTATE,
            outcome=Outcome.POSTED,
        )
    )
