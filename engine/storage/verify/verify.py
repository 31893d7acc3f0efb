"""Verifies a data folder offline, by reading the journal once and comparing all other data with it."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from engine.core.ledger_state import Book
from engine.core.reshard_history import INDEX_SHIFT, own_index
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.account_metadata import Values, note_change
from engine.storage.checkpoint import Checkpoints
from engine.storage.cross_group.open_transactions import OpenChain, open_chains
from engine.storage.cross_group.transaction_states import StateReader
from engine.storage.environment import DATA_FILE, check_pages, damaged
from engine.storage.folder import DataFolder, open_existing
from engine.storage.ids.index import IdempotencyIndex
from engine.storage.journal.block import GENESIS_HASH, Block, BlockDamaged, check_block, decode_block
from engine.storage.journal.journal import Head, Journal
from engine.storage.state_machine import replay_block
from engine.storage.store import MAP_BYTES_MAX, Store
from engine.storage.sums.audit import reserved_totals, secured_totals, transit_balances, trial_balances
from engine.storage.verify.derived import IdCheck, check_checkpoint, check_views
from engine.storage.verify.outcomes import Outcomes
from engine.storage.verify.report import Noted, Report, expect
from engine.storage.views.run_store import ViewStore

# The hash chain: every block must be intact, link to its predecessor and leave no gap in positions.


def checked_blocks(journal: Journal, head: Head, noted: Noted | None) -> Iterator[Block]:
    """Yield every block from the first, verifying each against its predecessor and the last against `head`.

    A block's arrays are valid only until the next block is requested. Raises `EngineStopped(DATA_DAMAGED)`, naming the
    block.
    """
    previous_head, has_seen_audited_head = Head(), noted is None
    for key, data in journal.raw_blocks(lambda cursor: bool(cursor.first())):
        block = _checked(key, data, previous_head)
        header = block.header
        previous_head = Head(header.log_index, header.term, header.end_position, header.hash)
        if noted is not None and header.log_index == noted.log_index:
            has_seen_audited_head = True
            if header.hash != noted.hash:
                raise damaged(
                    f"the block of log index {noted.log_index} has hash {header.hash.hex()}, and {noted.hash.hex()} "
                    "was noted: the journal was rewritten"
                )
        yield block
    if not has_seen_audited_head and noted is not None:
        raise damaged(f"the journal has no block of log index {noted.log_index}, whose hash was noted")
    if previous_head != head:
        raise damaged(
            f"the journal ends at log index {previous_head.log_index}, position {previous_head.next_position}, "
            f"the store's head says {head.log_index}, {head.next_position}"
        )


def _checked(key: tuple[int, int], data: memoryview, before: Head) -> Block:
    subject = f"the journal block at position {key[0]} (log index {key[1]})"
    try:
        header = check_block(data, before.hash if before.log_index else GENESIS_HASH)
    except BlockDamaged as error:
        raise damaged(f"{subject} is damaged, {error}") from error
    if key != (header.first_position, header.log_index):
        raise damaged(f"{subject} says that it is at {header.first_position} (log index {header.log_index})")
    if header.first_position != before.next_position:
        raise damaged(f"{subject} follows position {before.next_position}: rows are missing")
    is_same_log = header.log_index >> INDEX_SHIFT == before.log_index >> INDEX_SHIFT
    if header.log_index <= before.log_index or (header.term < before.term and is_same_log):
        raise damaged(f"{subject} of term {header.term} follows log index {before.log_index} of term {before.term}")
    return decode_block(data)


def verify(path: Path, *, noted: Noted | None = None, outcomes: bool = True) -> Report:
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
    started = time.monotonic()
    with open_existing(path) as folder:
        if not (folder.store / DATA_FILE).exists():
            raise EngineStopped(ExitCode.DATA_MISSING, f"{path} holds no store: check the path")
        check_pages(folder.store)
        with Store(folder.store, map_bytes_max=_map_bytes(folder.store), readonly=True) as store:
            report = _verify(store, folder, noted, outcomes)
    return report._replace(elapsed_s=time.monotonic() - started)


def _map_bytes(environment: Path) -> int:
    return max(MAP_BYTES_MAX, (environment / DATA_FILE).stat().st_size)


def _verify(store: Store, folder: DataFolder, noted: Noted | None, outcomes: bool) -> Report:
    group = folder.identity.group if folder.identity else 0
    role, head, origin = store.role_in(None, group), store.head(), store.begun()
    book, outcome_checker = Book(role.group, becomes=role.becomes), Outcomes(*role)
    checkpoints = Checkpoints(store)
    checkpoint, block_count, metadata = checkpoints.manifest, 0, Values()
    with _index_of(store) as ids:
        id_checker = IdCheck(ids, store.journal)
        for block in checked_blocks(store.journal, head, noted):
            block_count += 1
            if outcomes:
                outcome_checker.judge(block)
            replay_block(book, block)
            id_checker.check(block)
            note_change(metadata, block)
            expect(
                store.texts.has(block), f"log record {block.header.log_index} brought other texts than the store has"
            )
            if block.header.log_index == checkpoint.log_index:
                expect(
                    block.header.hash == checkpoint.hash, "the checkpoint notes another hash than the journal has there"
                )
                check_checkpoint(checkpoints, group, book)
        id_checker.finish()
        reader = StateReader(book, ids, store.journal)
        open_transactions = open_chains(book, reader, -1, book.open_chain_count)
    expect(
        checkpoint.log_index <= head.log_index,
        f"the checkpoint stands at log index {checkpoint.log_index}, past the end",
    )
    expect(store.beside.is_just(metadata), "the store has other names of accounts than the journal gives")
    if outcomes:
        outcome_checker.compare(book)
    _check_sums(book, open_transactions)
    return Report(
        head=head,
        blocks=block_count,
        accounts=book.accounts_here,
        open_reservations=book.open_reservation_count,
        open_chains=len(open_transactions),
        transits=tuple(transit_balances(book)),
        ledgers=tuple(trial_balances(book)),
        outcomes_judged=outcomes,
        checkpoint_position=checkpoint.next_position,
        id_runs_position=id_checker.covered_position,
        views_position=_check_views(folder, store, book),
        own_log_index=own_index(head.log_index, group, copies=origin is not None and origin.copies),
        elapsed_s=0,
    )


@contextmanager
def _index_of(store: Store) -> Iterator[IdempotencyIndex]:
    ids = IdempotencyIndex(store.runs, rows_at=store.journal.rows_at)
    try:
        yield ids
    finally:
        ids.close()


def _check_sums(book: Book, secured: list[OpenChain]) -> None:
    """Check that every ledger balances (I1), and that open reservations and transactions explain its reserved total
    (I7).
    """
    current, older = (
        [transaction.logged for transaction in secured if transaction.by_need is uses_peak]
        for uses_peak in (True, False)
    )
    reservation_totals, transaction_totals = reserved_totals(book), secured_totals(book.group, current, older)
    for balance in trial_balances(book):
        ledger = f"ledger {balance.ledger}"
        expect(balance.is_even, f"{ledger} does not balance: {balance}")
        explained = reservation_totals.get(balance.ledger, 0) + transaction_totals.get(balance.ledger, 0)
        expect(
            balance.is_held_by(explained),
            f"{ledger} holds {balance.debits_reserved} as reserved, its open reservations and transactions explain "
            f"{explained}",
        )


def _check_views(folder: DataFolder, store: Store, book: Book) -> int | None:
    if not (folder.views / DATA_FILE).exists():
        return None
    check_pages(folder.views)
    views = ViewStore(folder.views, map_bytes_max=_map_bytes(folder.views), readonly=True)
    try:
        return check_views(views, store, book)
    finally:
        views.close()
