"""Verify a data folder offline: one pass over the journal, everything else held against it."""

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

# The audit chain: every block whole, behind the right one, numbered without gaps.


def checked_blocks(journal: Journal, head: Head, noted: Noted | None) -> Iterator[Block]:
    """Yield every block from genesis on, each checked against the one before; at the end, the last against `head`.

    A block's arrays are valid until the next one is asked for. Raises DATA_DAMAGED, naming the block.
    """
    before, noted_seen = Head(), noted is None
    for key, data in journal.raw_blocks(lambda cursor: bool(cursor.first())):
        block = _checked(key, data, before)
        header = block.header
        before = Head(header.log_index, header.term, header.end_position, header.hash)
        if noted is not None and header.log_index == noted.log_index:
            noted_seen = True
            if header.hash != noted.hash:
                raise damaged(
                    f"the block of log index {noted.log_index} has hash {header.hash.hex()}, and {noted.hash.hex()} "
                    "was noted: the journal was rewritten"
                )
        yield block
    if not noted_seen and noted is not None:
        raise damaged(f"the journal has no block of log index {noted.log_index}, whose hash was noted")
    if before != head:
        raise damaged(
            f"the journal ends at log index {before.log_index}, position {before.next_position}, the store's head says "
            f"{head.log_index}, {head.next_position}"
        )


def _checked(key: tuple[int, int], data: memoryview, before: Head) -> Block:
    place = f"the journal block at position {key[0]} (log index {key[1]})"
    try:
        header = check_block(data, before.hash if before.log_index else GENESIS_HASH)
    except BlockDamaged as error:
        raise damaged(f"{place} is damaged, {error}") from error
    if key != (header.first_position, header.log_index):
        raise damaged(f"{place} says that it is at {header.first_position} (log index {header.log_index})")
    if header.first_position != before.next_position:
        raise damaged(f"{place} follows position {before.next_position}: rows are missing")
    is_same_log = header.log_index >> INDEX_SHIFT == before.log_index >> INDEX_SHIFT
    if header.log_index <= before.log_index or (header.term < before.term and is_same_log):
        raise damaged(f"{place} of term {header.term} follows log index {before.log_index} of term {before.term}")
    return decode_block(data)


def verify(path: Path, *, noted: Noted | None = None, outcomes: bool = True) -> Report:
    """Verify the data folder at `path`, which no process may have open; nothing is changed.

    Checks: the pages of LMDB's files; the chain of hashes from genesis, which must contain `noted`; with `outcomes`,
    that the plain model gives every row, balance and reservation (slow: some 50 µs and 1 KB of memory a transfer);
    that all ids, the checkpoint and the views are what the journal gives; that every ledger's book is even, and open
    reservations and chains explain what is held. Raises `EngineStopped`: DATA_DAMAGED for bytes that are not what they
    were, CHECK_FAILED for a difference; one sentence that names the place.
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
    role, head, begun = store.role_in(None, group), store.head(), store.begun()
    book, judge = Book(role.group, becomes=role.becomes), Outcomes(*role)
    checkpoints = Checkpoints(store)
    saved, blocks, beside = checkpoints.manifest, 0, Values()
    with _index_of(store) as ids:
        check = IdCheck(ids, store.journal)
        for block in checked_blocks(store.journal, head, noted):
            blocks += 1
            if outcomes:
                judge.judge(block)
            replay_block(book, block)
            check.check(block)
            note_change(beside, block)
            expect(
                store.texts.has(block), f"log record {block.header.log_index} brought other texts than the store has"
            )
            if block.header.log_index == saved.log_index:
                expect(block.header.hash == saved.hash, "the checkpoint notes another hash than the journal has there")
                check_checkpoint(checkpoints, group, book)
        check.finish()
        reader = StateReader(book, ids, store.journal)
        chains = open_chains(book, reader, -1, book.open_chain_count)
    expect(saved.log_index <= head.log_index, f"the checkpoint stands at log index {saved.log_index}, past the end")
    expect(store.beside.is_just(beside), "the store has other names of accounts than the journal gives")
    if outcomes:
        judge.compare(book)
    _check_sums(book, chains)
    return Report(
        head=head,
        blocks=blocks,
        accounts=book.accounts_here,
        open_reservations=book.open_reservation_count,
        open_chains=len(chains),
        transits=tuple(transit_balances(book)),
        ledgers=tuple(trial_balances(book)),
        outcomes_judged=outcomes,
        checkpoint_position=saved.next_position,
        id_runs_position=check.covered_position,
        views_position=_check_views(folder, store, book),
        own_log_index=own_index(head.log_index, group, copies=begun is not None and begun.copies),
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
    """I1 and I7."""
    by_need, older = ([one.logged for one in secured if one.by_need is asked] for asked in (True, False))
    held, chains = reserved_totals(book), secured_totals(book.group, by_need, older)
    for balance in trial_balances(book):
        ledger = f"ledger {balance.ledger}"
        expect(balance.is_even, f"the book of {ledger} is not even: {balance}")
        explained = held.get(balance.ledger, 0) + chains.get(balance.ledger, 0)
        expect(
            balance.is_held_by(explained),
            f"{ledger} holds {balance.debits_reserved} as reserved, its open reservations and chains explain "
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
