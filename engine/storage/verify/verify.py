"""Verifies a data folder offline, by reading the journal once and comparing all other data with it."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from engine.core.account_metadata import apply_metadata_change
from engine.core.formats.log_record import read_record_kind
from engine.core.ledger_state import LedgerState
from engine.core.reshard_history import LOG_INDEX_SHIFT, to_own_log_index
from engine.exit_codes import EngineStopped, ExitCode
from engine.host.paths import exists
from engine.storage.account_metadata import MetadataByAccount, list_metadata_changes
from engine.storage.account_texts import AccountTexts, compute_account_texts
from engine.storage.block_replay import replay_block
from engine.storage.checkpoint import Checkpoints
from engine.storage.cold.cold_storage import ColdStorage, ColdStorageFailed
from engine.storage.cold.id_matches import mask_stored_ids
from engine.storage.cross_group.open_transactions import OpenTransaction, list_open_transactions
from engine.storage.cross_group.transaction_states import TransactionStateReader
from engine.storage.environment import DATA_FILE, build_damaged_error, check_pages
from engine.storage.folder import DataFolder, open_existing
from engine.storage.ids.index import IdempotencyIndex
from engine.storage.journal.block import GENESIS_HASH, Block, BlockDamaged, check_block, decode_block
from engine.storage.journal.journal import Journal, JournalHead
from engine.storage.store import MAP_BYTES_MAX, Store
from engine.storage.sums.audit import prepared_totals, reserved_totals, transit_balances, trial_balances
from engine.storage.verify.derived import IdIndexChecker, check_checkpoint, check_views
from engine.storage.verify.outcomes import OutcomeChecker
from engine.storage.verify.report import AuditedHead, VerificationReport, expect
from engine.storage.views.run_store import ViewStore

# The hash chain: every block must be intact, link to its predecessor and leave no gap in positions.


def read_verified_blocks(journal: Journal, head: JournalHead, audited_head: AuditedHead | None) -> Iterator[Block]:
    """Yield every journal block from the first, verifying the hash chain and that the journal ends at `head`.

    A block's arrays are valid only until the next block is requested. Raises `EngineStopped(DATA_DAMAGED)`, naming the
    block.
    """
    previous_head, has_seen_audited_head = JournalHead(), audited_head is None
    for key, data in journal.raw_blocks_after(0, -1):
        block = _verify_block(key, data, previous_head)
        header = block.header
        previous_head = JournalHead(header.log_index, header.term, header.end_position, header.hash)
        if audited_head is not None and header.log_index == audited_head.log_index:
            has_seen_audited_head = True
            if header.hash != audited_head.hash:
                raise build_damaged_error(
                    f"the block of log index {audited_head.log_index} has hash {header.hash.hex()}, but the expected "
                    f"hash is {audited_head.hash.hex()}: the journal was rewritten"
                )
        yield block
    if not has_seen_audited_head and audited_head is not None:
        raise build_damaged_error(
            f"the journal has no block of log index {audited_head.log_index}, so the expected hash cannot be checked"
        )
    if previous_head != head:
        raise build_damaged_error(
            f"the journal ends at log index {previous_head.log_index}, position {previous_head.next_position}, but "
            f"the store's metadata says {head.log_index}, {head.next_position}"
        )


def _verify_block(key: tuple[int, int], data: memoryview, previous_head: JournalHead) -> Block:
    subject = f"the journal block at position {key[0]} (log index {key[1]})"
    try:
        header = check_block(data, previous_head.hash if previous_head.log_index else GENESIS_HASH)
    except BlockDamaged as error:
        raise build_damaged_error(f"{subject} is damaged, {error}") from error
    if key != (header.first_position, header.log_index):
        raise build_damaged_error(
            f"{subject} has a header for position {header.first_position} (log index {header.log_index})"
        )
    if header.first_position != previous_head.next_position:
        raise build_damaged_error(f"{subject} follows position {previous_head.next_position}: rows are missing")
    is_same_log = header.log_index >> LOG_INDEX_SHIFT == previous_head.log_index >> LOG_INDEX_SHIFT
    if header.log_index <= previous_head.log_index or (header.term < previous_head.term and is_same_log):
        raise build_damaged_error(
            f"{subject} of term {header.term} is out of order: it follows log index {previous_head.log_index} of term "
            f"{previous_head.term}"
        )
    return decode_block(data)


def verify(
    path: Path,
    *,
    audited_head: AuditedHead | None = None,
    outcomes: bool = True,
    cold_storage: ColdStorage | None = None,
) -> VerificationReport:
    """Verify the data folder at `path` without changing it. No process may have the folder open.

    The checks are:

    - the page structure of LMDB's files;
    - the hash chain from the first block, which must contain `audited_head`;
    - if `outcomes` is true, that the reference model reproduces every row, balance and reservation, which takes about
      50 µs and 1 KB of memory per transfer;
    - that the id index, the checkpoint and the views match the journal;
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
        with Store(
            folder.store, map_bytes_max=_map_bytes(folder.store), readonly=True, cold_storage=cold_storage
        ) as store:
            try:
                report = _verify_store(store, folder, audited_head, outcomes)
            except ColdStorageFailed as error:
                if cold_storage is None:
                    message = f"the older history of {path} is in cold storage: name its cluster.yml with --config"
                    raise EngineStopped(ExitCode.CONFIG_INVALID, message) from error
                code = ExitCode.DATA_DAMAGED if cold_storage.damaged_chunks else ExitCode.UNREACHABLE
                raise EngineStopped(code, str(error)) from error
    return report._replace(elapsed_s=time.monotonic() - started_s)


def _map_bytes(environment: Path) -> int:
    return max(MAP_BYTES_MAX, (environment / DATA_FILE).stat().st_size)


def _verify_store(
    store: Store, folder: DataFolder, audited_head: AuditedHead | None, outcomes: bool
) -> VerificationReport:
    group = folder.identity.group if folder.identity else 0
    role, head, origin = store.resolve_role(None, group), store.head(), store.read_origin()
    ledger_state, outcome_checker = LedgerState(role.group, future_groups=role.becomes), OutcomeChecker(*role)
    checkpoints = Checkpoints(store)
    checkpoint, block_count, metadata = checkpoints.manifest, 0, MetadataByAccount()
    account_texts = dict[bytes, AccountTexts]()
    with _open_id_index(store) as ids:
        id_checker = IdIndexChecker(ids, store.journal)
        for block in read_verified_blocks(store.journal, head, audited_head):
            block_count += 1
            if outcomes:
                outcome_checker.check_block(block)
            replay_block(ledger_state, block)
            id_checker.check(block)
            for change in list_metadata_changes(read_record_kind(block.preamble), block.rows, block.extra):
                apply_metadata_change(metadata, change)
            if store.texts.has_any:
                account_texts.update(compute_account_texts(block.rows, store.texts, lambda _: account_texts))
            expect(
                store.texts.has_block_texts(block),
                "the stored references, descriptions or metadata differ from those in log record "
                f"{block.header.log_index}",
            )
            if block.header.log_index == checkpoint.log_index:
                expect(
                    block.header.hash == checkpoint.hash,
                    "the checkpoint's hash differs from the journal's hash at the same log index",
                )
                check_checkpoint(checkpoints, group, ledger_state)
        id_checker.finish()
        reader = TransactionStateReader(ledger_state, ids, store.journal)
        open_transactions = list_open_transactions(ledger_state, reader, -1, ledger_state.open_transaction_count)
    expect(
        checkpoint.log_index <= head.log_index,
        f"the checkpoint is at log index {checkpoint.log_index}, past the end of the journal",
    )
    expect(store.account_metadata.matches_exactly(metadata), "the stored account names differ from the journal")
    expect(
        store.account_metadata.texts.matches_exactly(account_texts),
        "the stored descriptions or metadata of accounts differ from the journal",
    )
    if outcomes:
        outcome_checker.compare_final_state(ledger_state)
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
        views_position=_check_views(folder, store, ledger_state),
        own_log_index=to_own_log_index(head.log_index, group, copies=origin is not None and origin.is_live_copy),
        elapsed_s=0,
    )


@contextmanager
def _open_id_index(store: Store) -> Iterator[IdempotencyIndex]:
    store.runs.check_parts()
    ids = IdempotencyIndex(store.runs, mask_stored=partial(mask_stored_ids, store.journal))
    try:
        yield ids
    finally:
        ids.close()


def _check_trial_balances(ledger_state: LedgerState, open_transactions: list[OpenTransaction]) -> None:
    """Check that every ledger balances (I1), and that open reservations and transactions explain its reserved total
    (I7).
    """
    current_rule_states, older_rule_states = (
        [transaction.stored_state for transaction in open_transactions if transaction.reserves_peak_amount is uses_peak]
        for uses_peak in (True, False)
    )
    reservation_totals, transaction_totals = (
        reserved_totals(ledger_state),
        prepared_totals(ledger_state.group, current_rule_states, older_rule_states),
    )
    for balance in trial_balances(ledger_state):
        ledger = f"ledger {balance.ledger}"
        expect(balance.is_even, f"{ledger} does not balance: {balance}")
        explained_amount = reservation_totals.get(balance.ledger, 0) + transaction_totals.get(balance.ledger, 0)
        expect(
            balance.matches_reserved_total(explained_amount),
            f"{ledger} has {balance.debits_reserved} reserved, but its open reservations and transactions add up to "
            f"{explained_amount}",
        )


def _check_views(folder: DataFolder, store: Store, ledger_state: LedgerState) -> int | None:
    if not exists(folder.views / DATA_FILE):
        return None
    check_pages(folder.views)
    views = ViewStore(folder.views, map_bytes_max=_map_bytes(folder.views), readonly=True)
    try:
        return check_views(views, store, ledger_state)
    finally:
        views.close()
