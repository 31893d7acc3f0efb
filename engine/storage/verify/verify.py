"""Verifies a data folder offline, by replaying the journal and comparing all other data with it."""

import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np

from engine.core.accounts.metadata import apply_metadata_change
from engine.core.formats.log_record import RecordKind, read_record_kind
from engine.core.formats.texts import TextsDamaged, decode_texts, extract_reference
from engine.core.ledger_state import LedgerState
from engine.core.reshard_history import LOG_INDEX_SHIFT, to_own_log_index
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.host.paths import exists
from engine.progress import ProgressDisplay, hide_progress
from engine.storage.accounts.account_metadata import MetadataByAccount, list_metadata_changes
from engine.storage.accounts.account_texts import AccountTexts, compute_account_texts
from engine.storage.checkpoint import Checkpoints
from engine.storage.cold.cold_storage import ColdStorage, ColdStorageFailed
from engine.storage.cold.id_matches import mask_stored_ids
from engine.storage.cross_group.open_transactions import OpenTransaction, list_open_transactions
from engine.storage.cross_group.transaction_states import TransactionStateReader
from engine.storage.environment import DATA_FILE, build_damaged_error, check_pages, data_file_bytes
from engine.storage.erasure.transfer_sealing import COPY, SEALED_TRANSFER_KIND, split_first_user
from engine.storage.erasure.used_trees import describe_lost_keys, list_used_trees
from engine.storage.folder import DataFolder, open_existing
from engine.storage.ids.index import IdempotencyIndex
from engine.storage.journal.block import GENESIS_HASH
from engine.storage.journal.block_span import BlockSpan
from engine.storage.journal.head import head_after_block
from engine.storage.journal.journal import JournalHead
from engine.storage.journal.span_sections import find_payloads, read_span_texts
from engine.storage.store import Store
from engine.storage.sums.audit import prepared_totals, reserved_totals, transit_balances, trial_balances
from engine.storage.verify.derived import check_checkpoint, check_views
from engine.storage.verify.id_index import IdIndexChecker
from engine.storage.verify.record_tables import RecordTableChecker
from engine.storage.verify.replay import replay_and_check
from engine.storage.verify.report import AuditedHead, VerificationReport, expect
from engine.storage.verify.scratch import open_scratch
from engine.storage.views.index.run_store import ViewStore

RESIDENT_POLL_INTERVAL_S: Final = 0.01


def _read_spans(store: Store, audited_head: AuditedHead | None, checkpoint_index: int) -> Iterator[BlockSpan]:
    """Yield the whole journal, verifying the hash chain and its end. One span ends at `checkpoint_index`.

    A span is valid only until the next is requested. Raises `EngineStopped(DATA_DAMAGED)`, naming the block.
    """
    previous_head, head = JournalHead(), store.head()
    with closing(store.journal.spans_after(0, -1, previous_hash=GENESIS_HASH)) as spans:
        for span in spans:
            _check_order(span, previous_head)
            if audited_head is not None and _contains_audited_head(span, audited_head):
                audited_head = None
            previous_head = head_after_block(span.last_header)
            count = int((span.log_indexes <= checkpoint_index).sum())
            yield from filter(None, (span.slice(0, count), span.slice(count, len(span))))
    if audited_head is not None:
        raise build_damaged_error(
            f"the journal has no block of log index {audited_head.log_index}, so the expected hash cannot be checked"
        )
    if previous_head != head:
        raise build_damaged_error(
            f"the journal ends at log index {previous_head.log_index}, position {previous_head.next_position}, but "
            f"the store's metadata says {head.log_index}, {head.next_position}"
        )


def _contains_audited_head(span: BlockSpan, audited_head: AuditedHead) -> bool:
    """Return whether a span has the audited log index. Raises `EngineStopped` if that block has another hash."""
    if audited_head.log_index not in (log_indexes := span.log_indexes.tolist()):
        return False
    if (block_hash := span.header(log_indexes.index(audited_head.log_index)).hash) != audited_head.hash:
        raise build_damaged_error(
            f"the block of log index {audited_head.log_index} has hash {block_hash.hex()}, but the expected hash is "
            f"{audited_head.hash.hex()}: the journal was rewritten"
        )
    return True


def _check_order(span: BlockSpan, previous_head: JournalHead) -> None:
    """Check that positions leave no gap, that log indexes grow, and that terms never decrease within one log."""
    log_indexes = np.append(previous_head.log_index, span.log_indexes[:-1])
    terms = np.append(previous_head.term, span.terms[:-1])
    positions = previous_head.next_position + span.row_starts[:-1]
    is_wrong = (span.terms < terms) & (span.log_indexes >> LOG_INDEX_SHIFT == log_indexes >> LOG_INDEX_SHIFT)
    is_wrong |= (span.log_indexes <= log_indexes) | (span.first_positions != positions)
    if is_wrong[index := int(is_wrong.argmax())]:
        raise build_damaged_error(
            f"the journal block at position {span.first_positions[index]} (log index {span.log_indexes[index]}) of "
            f"term {span.terms[index]} is out of order: it follows log index {log_indexes[index]} of term "
            f"{terms[index]}, which ends at position {positions[index]}"
        )


def verify(
    path: Path,
    *,
    audited_head: AuditedHead | None = None,
    outcomes: bool = True,
    cold_storage: ColdStorage | None = None,
    show_progress: ProgressDisplay = hide_progress,
) -> VerificationReport:
    """Verify the data folder at `path` without changing it. No process may have the folder open.

    The checks are:

    - the page structure of LMDB's files;
    - the hash chain from the first block, which must contain `audited_head`;
    - if `outcomes` is true, that the reference model reproduces every row, balance and reservation;
    - that the id index, the annotations, the checkpoint and the views match the journal;
    - that every ledger balances, and that open reservations and transactions account for all reserved amounts.

    Raises `EngineStopped` with a one-sentence message that names the location: DATA_DAMAGED for corruption, and
    CHECK_FAILED for a mismatch.
    """
    started_s = time.monotonic()
    with open_existing(path) as folder:
        if not exists(folder.store / DATA_FILE):
            raise EngineStopped(
                ExitCode.DATA_MISSING,
                f"{path} holds no store: check the path, which must be the data folder of one replica",
            )
        check_pages(folder.store)
        with Store(folder.store, readonly=True, cold_storage=cold_storage) as store:
            try:
                with _limit_mapped_pages(store):
                    report = _verify_store(store, folder, audited_head, outcomes, show_progress)
            except ColdStorageFailed as error:
                if cold_storage is None:
                    message = f"the older history of {path} is in cold storage: name its cluster.yml with --config"
                    raise EngineStopped(ExitCode.CONFIG_INVALID, message) from error
                code = ExitCode.DATA_DAMAGED if cold_storage.damaged_chunks else ExitCode.UNREACHABLE
                raise EngineStopped(code, str(error)) from error
    return report._replace(elapsed_s=time.monotonic() - started_s)


@contextmanager
def _limit_mapped_pages(store: Store) -> Iterator[None]:
    """Release the store's mapped pages from another thread, because one check can look up ids or texts all over it."""
    is_done = threading.Event()

    def poll() -> None:
        while not is_done.wait(RESIDENT_POLL_INTERVAL_S):
            store.resident.enforce_limit()

    (thread := threading.Thread(target=poll, name="release pages")).start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()


def _verify_store(
    store: Store, folder: DataFolder, audited_head: AuditedHead | None, outcomes: bool, show_progress: ProgressDisplay
) -> VerificationReport:
    group = folder.identity.group if folder.identity else 0
    role, head, origin = store.resolve_role(None, group), store.head(), store.read_origin()
    ledger_state = LedgerState(role.group, future_groups=role.becomes)
    checkpoints = Checkpoints(store)
    checkpoint, block_count, metadata = checkpoints.manifest, 0, MetadataByAccount()
    account_texts, used_trees = dict[bytes, AccountTexts](), set[bytes]()
    read_spans = partial(_read_spans, store, audited_head, checkpoint.log_index)
    store.runs.check_parts()
    with (
        closing(IdempotencyIndex(store.runs, mask_stored=partial(mask_stored_ids, store.journal))) as ids,
        open_scratch() as scratch,
        closing(replay_and_check(ledger_state, role, read_spans, head.next_position, outcomes, show_progress)) as spans,
    ):
        id_checker = IdIndexChecker(ids, store.journal, scratch)
        annotations = RecordTableChecker(scratch, RecordKind.ANNOTATIONS, store.annotations)
        payments = RecordTableChecker(scratch, RecordKind.PAYMENTS, store.payments)
        for span in spans:
            block_count += len(span)
            id_checker.check(span)
            annotations.check(span)
            payments.check(span)
            _apply_metadata_changes(metadata, span)
            if store.texts.has_any:
                account_texts.update(compute_account_texts(span.rows, store.texts, lambda _: account_texts))
            _check_texts(store, span)
            used_trees |= list_used_trees(span)
            if span.last_header.log_index == checkpoint.log_index:
                expect(
                    span.last_header.hash == checkpoint.hash,
                    "the checkpoint's hash differs from the journal's hash at the same log index",
                )
                check_checkpoint(checkpoints, group, ledger_state)
        id_checker.finish()
        annotations.compare()
        payments.compare()
        reader = TransactionStateReader(ledger_state, ids, store.journal)
        open_transactions = list_open_transactions(ledger_state, reader, -1, ledger_state.open_transaction_count)
    expect(
        checkpoint.log_index <= head.log_index,
        f"the checkpoint is at log index {checkpoint.log_index}, past the end of the journal",
    )
    require(not store.keys.ring.select_lost(used_trees), ExitCode.DATA_DAMAGED, describe_lost_keys(store.keys))
    expect(store.account_metadata.matches_exactly(metadata), "the stored account names differ from the journal")
    expect(
        store.account_metadata.texts.matches_exactly(account_texts),
        "the stored descriptions or metadata of accounts differ from the journal",
    )
    _check_trial_balances(ledger_state, open_transactions)
    return VerificationReport(
        head=head,
        blocks=block_count,
        accounts=ledger_state.local_account_count,
        open_reservations=ledger_state.open_reservation_count,
        open_chains=len(open_transactions),
        transits=tuple(transit_balances(ledger_state)),
        ledgers=tuple(trial_balances(ledger_state)),
        outcomes_judged=outcomes,
        checkpoint_position=checkpoint.next_position,
        id_runs_position=id_checker.covered_position,
        views_position=_check_views(folder, store, ledger_state, show_progress),
        own_log_index=to_own_log_index(head.log_index, group, copies=origin is not None and origin.is_live_copy),
        elapsed_s=0,
    )


def _check_texts(store: Store, span: BlockSpan) -> None:
    try:
        texts = decode_texts(read_span_texts(span))
    except TextsDamaged as error:
        raise build_damaged_error(f"after log index {span.log_indexes[0]}, {error}") from error
    stored_texts = store.texts.read_raw_values(dict(texts)) if texts else {}
    expect(
        all(_is_stored_text(stored_texts.get(key), value) for key, value in texts),
        "the stored references, descriptions or metadata differ from those in log records "
        f"{span.log_indexes[0]} to {span.log_indexes[-1]}",
    )


def _is_stored_text(stored: bytes | None, logged: bytes) -> bool:
    """Return whether the store has a logged text. It keeps only one of the copies of a text that is sealed."""
    if stored is None or SEALED_TRANSFER_KIND not in (stored[0], logged[0]):
        return stored == logged
    return extract_reference(stored) == extract_reference(logged) and (
        stored[COPY] != logged[COPY] or split_first_user(stored)[0] == logged
    )


def _apply_metadata_changes(metadata: MetadataByAccount, span: BlockSpan) -> None:
    for index in np.union1d(find_payloads(span, RecordKind.EVENTS), find_payloads(span, RecordKind.CHANGE)).tolist():
        block = span.block(index)
        for change in list_metadata_changes(read_record_kind(block.preamble), block.rows, block.extra):
            apply_metadata_change(metadata, change)


def _check_trial_balances(ledger_state: LedgerState, open_transactions: list[OpenTransaction]) -> None:
    """Check that every ledger balances (I1), and that open reservations and transactions explain its reserved total
    (I7).
    """
    current_rule_states, older_rule_states = (
        [transaction.stored_state for transaction in open_transactions if transaction.reserves_peak_amount is uses_peak]
        for uses_peak in (True, False)
    )
    reservation_totals = reserved_totals(ledger_state)
    transaction_totals = prepared_totals(ledger_state.group, current_rule_states, older_rule_states)
    for balance in trial_balances(ledger_state):
        ledger = f"ledger {balance.ledger}"
        expect(balance.is_even, f"{ledger} does not balance: {balance}")
        explained_amount = reservation_totals.get(balance.ledger, 0) + transaction_totals.get(balance.ledger, 0)
        expect(
            balance.matches_reserved_total(explained_amount),
            f"{ledger} has {balance.debits_reserved} reserved, but its open reservations and transactions add up to "
            f"{explained_amount}",
        )


def _check_views(
    folder: DataFolder, store: Store, ledger_state: LedgerState, show_progress: ProgressDisplay
) -> int | None:
    if not exists(folder.views / DATA_FILE):
        return None
    check_pages(folder.views)
    with closing(ViewStore(folder.views, map_bytes_max=data_file_bytes(folder.views), readonly=True)) as views:
        return check_views(views, store, ledger_state, show_progress)
