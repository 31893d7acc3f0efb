"""Checks that no replica's keys can decrypt a text that only redacted accounts and transfers had."""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing

import msgspec

from engine.core.annotations import AnnotationPayload, Change, list_texts
from engine.core.formats.log_record import RecordKind
from engine.core.formats.records import Kind, as_records
from engine.core.formats.tagged_settings import NAME, SEALED_NAME
from engine.core.formats.texts import OPAQUE_STEM_BYTES, TextKind, decode_texts, derive_opaque_stem, find_text_keys
from engine.storage.apply.tagged_settings import read_tagged_settings
from engine.storage.erasure.annotation_sealing import open_pairs
from engine.storage.erasure.key_ring import KeyRing
from engine.storage.erasure.sealing import NoKey, has_erasable_texts, open_names, open_texts
from engine.storage.erasure.text_uses import BATCH_NS, ERASURE_DELAY_NS
from engine.storage.erasure.transfer_sealing import open_transfer_texts
from engine.storage.journal.span_sections import find_payloads, read_span_texts
from engine.storage.store import Store
from tests.checker.lifecycle.deployment import Deployment
from tests.checker.model import LedgerModel
from tests.checker.violations import require_equal
from tests.equality.play import id_of, name_of

SAVE_INTERVAL_S = 2.0
ERASURE_S = 2 * (ERASURE_DELAY_NS + BATCH_NS) / 1e9


async def check_erasure(cluster: Deployment, model: LedgerModel) -> None:
    """Wait for the erasure of the redacted accounts and transfers. Raises `Violation` if a text is left."""
    accounts = {update.name for update in model.updates.values() if update.redact}
    transfers = model.annotations.list_redacted()
    if not (accounts or transfers):
        return
    nodes = [node for node in cluster.begun if node.replica is not None]
    for _ in range(round(ERASURE_S / SAVE_INTERVAL_S)):
        for node in nodes:  # A simulated replica has no timer for its saves.
            node.replica.applier.save_soon(0.0)
        await cluster.wait_until(cluster.loop.time() + SAVE_INTERVAL_S)
    rings = {node.replica.machine.store.keys.ring.fingerprint: node.replica.machine.store.keys.ring for node in nodes}
    require_equal("different key rings", len(rings), 1)
    for group in range(cluster.group_count):
        store = (await cluster.find_leader(group)).replica.machine.store
        for ring in rings.values():
            leaks = set(_find_leaks(store, ring, set(map(id_of, accounts)), set(map(id_of, transfers))))
            require_equal("recoverable texts", {name_of(id) for id in leaks}, set())


def _find_leaks(store: Store, ring: KeyRing, accounts: set[bytes], transfers: set[bytes]) -> Iterator[bytes]:
    """Yield the redacted accounts and transfers whose texts a journal still reveals."""
    users, copies = defaultdict[bytes, set[bytes]](set), list[tuple[bytes, bytes]]()
    with closing(store.journal.spans_after(0, -1)) as spans:
        for span in spans:
            copies += decode_texts(read_span_texts(span))
            for index in find_payloads(span, RecordKind.ANNOTATIONS).tolist():
                yield from transfers.intersection(_list_readable_annotations(span.block(index).extra, ring))
            for block in map(span.block, range(len(span))):
                records, tagged = as_records(block.rows), read_tagged_settings(block, range(len(block.rows)))
                owners = [bytes(row["debit" if row["kind"] == Kind.UPDATE_ACCOUNT else "id"]) for row in records]
                for index, key in find_text_keys(block.rows).items():
                    users[key].add(owners[index])
                for owner, settings in zip(owners, map(tagged.get, records["timestamp"].tolist()), strict=True):
                    if settings and owner in accounts and _reveals_name(owner, settings, ring):
                        yield owner
    text_owners = {owner for key, value in copies if value[0] == TextKind.SEALED_TRANSFER for owner in users[key]}
    for key, value in copies:
        if users[key] and users[key] <= accounts | transfers and _reveals_text(value, ring):
            yield from users[key]
    # A text that only a conflict or a retry has brought must go with the transfer that has its id.
    stems = {derive_opaque_stem(id): id for id in transfers if id in text_owners}
    for key, value in copies:
        if not users[key] and (id := stems.get(key[:OPAQUE_STEM_BYTES])) and _reveals_text(value, ring):
            yield id


def _list_readable_annotations(payload: bytes, ring: KeyRing) -> Iterator[bytes]:
    """Yield the ids of the transfers for which a log record reveals a pair or a removed key."""
    for entry in msgspec.msgpack.decode(payload, type=AnnotationPayload).entries:
        opened = open_pairs(texts := list_texts(entry), ring)
        if any(opened.get(text) is not NoKey.DESTROYED for text in texts):
            yield (entry if isinstance(entry, Change) else entry.state).target.key[:16]


def _reveals_name(account: bytes, settings, ring: KeyRing) -> bool:
    if SEALED_NAME in settings:
        return not isinstance(open_names([(account, settings[SEALED_NAME])], ring)[0], NoKey)
    return bool(settings.get(NAME))


def _reveals_text(value: bytes, ring: KeyRing) -> bool:
    if value[0] < TextKind.SEALED:
        return has_erasable_texts(value)
    return not (open_texts({0: value}, ring)[1] or open_transfer_texts({0: value}, ring)[1])
