"""Encrypts the texts of account commands before they are logged (`engine.storage.erasure`).

A command's row holds the key of its text, and a retry is recognized by its row. Sealing is deterministic, so a retry
usually has the same row. It has another row if the first attempt was stored without sealing, was sealed with
another key tree, or belongs to an account that was redacted since. The leader therefore proceeds as follows:

1. It seals the command, and logs it.
2. If the outcome is a conflict on the reference, it reads the stored command's text.
3. If that text equals the request's, it logs the command again with the stored key, and returns that outcome.

Step 3 stores nothing, because the conflict proves that the id is taken. After a redaction, step 3 can compare only the
reference and which texts were set.
"""

from collections.abc import Awaitable, Callable
from functools import partial

import numpy as np

from engine.core.formats.records import (
    ACCOUNT_DTYPE,
    ID,
    LAST_WORD,
    REFERENCE,
    Kind,
    Words,
    copy_word_pairs,
    extract_kinds,
)
from engine.core.formats.tagged_settings import NAME, SEALED_NAME
from engine.core.formats.texts import find_text_keys
from engine.core.outcomes import Outcome
from engine.messages.account_codec import AccountCommands
from engine.messages.responses import BatchResponse
from engine.messages.texts import compute_text_key
from engine.service.api.account_owners import extract_accounts
from engine.service.api.post_requests import merge_retry
from engine.service.replica import Replica
from engine.storage.erasure.sealing import could_be_same_text, has_erasable_texts, seal_name, seal_text
from engine.storage.reading.transfer_lookup import look_up_ids
from postingengine.v1.types_pb2 import Consistency


async def post_sealed(
    replica: Replica,
    commands: AccountCommands,
    post: Callable[[AccountCommands], Awaitable[BatchResponse]],
    deadline_s: float,
) -> BatchResponse:
    """Seal commands and pass them to `post`. Raises `CallFailed`."""
    stored_texts = {item: commands.texts.get(key) for item, key in find_text_keys(commands.rows).items()}
    texts = {item: value for item, value in stored_texts.items() if value and has_erasable_texts(value)}
    names = {item: str(settings[NAME]) for item, settings in enumerate(commands.tagged) if settings.get(NAME)}
    if not (texts or names):
        return await post(commands)
    await replica.wait_for_accounts(deadline_s)
    replica.settings()
    replica.require_leader()
    sealed = await _seal(replica, commands, texts, names, deadline_s)
    response = await post(sealed)
    conflicts = np.flatnonzero(response.results["outcome"] == Outcome.ID_REUSED_WITH_DIFFERENT_REFERENCE).tolist()
    if not (sent_texts := {item: texts[item] for item in conflicts if item in texts}):
        return response
    find_keys = partial(_find_stored_keys, replica, sealed.rows, sent_texts)
    if not (stored_keys := await replica.read(Consistency(), deadline_s, find_keys)):
        return response
    items = list(stored_keys)
    rows = _replace_keys(sealed.rows, stored_keys)[items]
    retry = await post(AccountCommands(rows, [], {}, [sealed.tagged[item] for item in items]))
    return merge_retry(response, items, retry)


async def _seal(
    replica: Replica, commands: AccountCommands, texts: dict[int, bytes], names: dict[int, str], deadline_s: float
) -> AccountCommands:
    """Return commands with their `texts` and `names` sealed. A redacted account has no key, and accepts no texts."""
    accounts: list[bytes] = extract_accounts(commands.rows).view("V16").ravel().tolist()
    wanted = {accounts[item] for item in texts.keys() | names.keys()}
    store = replica.machine.store
    wanted -= store.account_metadata.texts.select_redacted(wanted & store.keys.ring.erased)
    keys = await replica.key_exchange.acquire_keys(sorted(wanted), deadline_s)
    sealed_texts = {item: seal_text(value, accounts[item], keys.get(accounts[item])) for item, value in texts.items()}
    text_keys, tagged = {item: compute_text_key(value) for item, value in sealed_texts.items()}, list(commands.tagged)
    for item, name in names.items():
        tagged[item] = settings = {tag: value for tag, value in tagged[item].items() if tag != NAME}
        if (key := keys.get(accounts[item])) is not None:
            settings[SEALED_NAME] = seal_name(name, key)
    all_texts = {key: value for key, value in commands.texts.items() if not has_erasable_texts(value)}
    all_texts |= {text_keys[item]: value for item, value in sealed_texts.items()}
    return AccountCommands(_replace_keys(commands.rows, text_keys), commands.faults, all_texts, tagged)


def _replace_keys(rows: Words, text_keys: dict[int, bytes]) -> Words:
    rows, keys = rows.copy(), np.frombuffer(b"".join(text_keys.values()), np.uint64)
    rows[list(text_keys), REFERENCE : REFERENCE + 2] = keys.reshape(-1, 2)
    return rows


def _find_stored_keys(replica: Replica, rows: Words, sent_texts: dict[int, bytes]) -> dict[int, bytes]:
    """Return the stored key of each command whose stored text matches `sent_texts`. Runs on the apply thread."""
    items, machine = np.array(list(sent_texts)), replica.machine
    store, ids = machine.store, copy_word_pairs(rows[items], ID)
    records = look_up_ids(machine, ids)
    keys = {items.item(records.items[index]): key for index, key in find_text_keys(records.rows).items()}
    # Creations are not in the id index, because each account has the position of its own.
    account_rows = machine.ledger_state.find_accounts(ids)
    is_creation = (extract_kinds(rows[items, LAST_WORD]) == Kind.CREATE_ACCOUNT) & (account_rows >= 0)
    if is_creation.any():
        positions = (
            machine.ledger_state.account_rows()[account_rows[is_creation]].view(ACCOUNT_DTYPE)["position"].ravel()
        )
        creations = store.journal.rows_at(np.ascontiguousarray(positions))
        keys |= {items[is_creation].item(index): key for index, key in find_text_keys(creations).items()}
    values = store.texts.read_raw_values(set(keys.values()))
    return {
        item: key
        for item, key in sorted(keys.items())
        if key in values and could_be_same_text(values[key], sent_texts[item], store.keys.ring)
    }
