"""Tests that a text's keys are destroyed exactly when all of its transfers are redacted, however saves divide them."""

import random
from collections import defaultdict
from pathlib import Path

import lmdb
import numpy as np
import pytest

from engine.core.annotations import TRANSFER_KEY_BYTES, Target
from engine.core.formats.record_objects import NO_ID
from engine.core.formats.records import LAST_WORD, OUTCOME_SHIFT, REFERENCE
from engine.core.formats.texts import derive_opaque_stem, encode_description
from engine.core.outcomes import Outcome
from engine.storage.erasure.key_file import KeyFile
from engine.storage.erasure.key_ring import KeyRing
from engine.storage.erasure.key_tree import NODE_DTYPE, KeyTree
from engine.storage.erasure.text_uses import BATCH_NS, ERASURE_DELAY_NS, TextUses, list_uses, list_withdrawals
from engine.storage.erasure.transfer_sealing import TextSealer, open_transfer_texts
from postingengine.common.texts import described

TREE = KeyTree(b"fixed id", np.array([(0, 0, (1, 2))], NODE_DTYPE))


def build_rows(transfers: list[tuple[bytes, bytes]]):
    rows = np.zeros((len(transfers), 16), np.uint64)
    for row, (transfer_key, text_key) in zip(rows, transfers, strict=True):
        row[: TRANSFER_KEY_BYTES // 8] = np.frombuffer(transfer_key, np.uint64)
        row[REFERENCE : REFERENCE + 2] = np.frombuffer(text_key, np.uint64)
    return rows


@pytest.mark.parametrize("seed", range(3))
def test_all_copies_of_a_text_are_destroyed_if_and_only_if_all_of_its_transfers_are_redacted(tmp_path: Path, seed):
    rng, sealer, keys = random.Random(seed), TextSealer(TREE, 0), KeyFile(tmp_path)
    keys.merge(KeyRing([TREE]))
    texts = {described(NO_ID, f"text {number}"): encode_description(NO_ID, f"text {number}") for number in range(80)}
    users, all_copies = defaultdict(set), []
    with lmdb.open(str(tmp_path), max_dbs=2, sync=False) as environment:
        uses, database = TextUses(environment, tmp_path, b"texts", keys), environment.open_db(b"texts")
        for log_index in range(1, 30):
            copies = sealer.seal(rng.choices(list(texts.items()), k=rng.randrange(8)), 0)
            # A transfer usually arrives with its text. It can also come later, or have two rows.
            used_keys = [key for key, _ in copies if rng.random() < 0.9]
            copies += sealer.seal([(key, texts[key]) for key in used_keys[: log_index % 3 == 0]], 0)  # A retry's copy.
            all_copies += copies
            used_keys += [rng.choice(all_copies)[0]] if all_copies and rng.random() < 0.3 else []
            transfers = [(rng.randbytes(TRANSFER_KEY_BYTES), key) for key in used_keys]
            for transfer_key, key in transfers:
                users[key].add(transfer_key)
            with environment.begin(write=True) as transaction:
                rows = [build_rows(transfers), build_rows(transfers[: log_index % 2])]
                uses.save(transaction, dict(copies), copies, list_uses(rows), (log_index, log_index))
        targets = [Target(user, 1, 0, 0, 0, 0, (), key) for key in users for user in sorted(users[key])]
        redacted = [target for target in targets if rng.random() < 0.7]
        with environment.begin(write=True) as transaction:
            uses.save_redactions(transaction, redacted, 30)
            uses.save(transaction, {}, [], list_uses([]), (31, ERASURE_DELAY_NS + 2 * BATCH_NS))
        while uses.has_work:
            uses.work()
        with environment.begin(db=database) as transaction:
            stored = {key: transaction.get(key) for key, _ in all_copies}

    erased = users.keys() - {target.text_key for target in targets if target not in redacted}
    assert 10 < len(erased) < len(users) - 10
    failures = open_transfer_texts(dict(enumerate(value for _, value in all_copies)), keys.ring)[1]
    assert failures.keys() == {index for index, (key, _) in enumerate(all_copies) if key in erased}
    opened = open_transfer_texts(stored, keys.ring)[0]
    assert {key for key in stored if opened[key] == texts[key]} == stored.keys() - erased


@pytest.mark.parametrize(
    ("saves", "is_erased"),
    [("p w", True), ("pw", True), ("p w p w", True), ("p", False), ("p w p", False), ("pw p", False), ("p wp", False)],
)
def test_a_withdrawn_leg_keeps_no_text_unless_it_is_prepared_again(tmp_path: Path, saves: str, is_erased: bool):
    """Each word of `saves` is one save, with the prepares of two legs and the withdrawals of the first."""
    sealer, keys, first, second = TextSealer(TREE, 0), KeyFile(tmp_path), b"1" * 48, b"2" * 48
    keys.merge(KeyRing([TREE]))
    key = derive_opaque_stem(first[:16]).ljust(16, b"k")
    copies = sealer.seal([(key, encode_description(NO_ID, "Rent"))], 0)
    rows = {"p": build_rows([(first, key), (second, key)]), "w": build_rows([(first, key)])}
    rows["w"][:, LAST_WORD] = np.uint64(Outcome.WITHDRAWN) << OUTCOME_SHIFT
    with lmdb.open(str(tmp_path), max_dbs=2, sync=False) as environment:
        uses = TextUses(environment, tmp_path, b"texts", keys)
        with environment.begin(write=True) as transaction:
            for log_index, save in enumerate(saves.split(), 1):
                parts, new_copies = [rows[letter] for letter in save], copies if log_index == 1 else []
                uses.save(transaction, dict(new_copies), new_copies, list_uses(parts), (log_index, log_index))
                uses.save_withdrawals(transaction, list_withdrawals(parts))
            uses.save_redactions(transaction, [Target(first, 1, 0, 0, 0, 0, (), key)], 30)
            uses.save(transaction, {}, [], list_uses([]), (31, ERASURE_DELAY_NS + 2 * BATCH_NS))
        while uses.has_work:
            uses.work()
    assert bool(open_transfer_texts(dict(copies), keys.ring)[1]) == is_erased
