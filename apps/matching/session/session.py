"""Imports and withdraws one account's statement files, and resolves its unmatched items."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import date, timedelta
from functools import partial
from itertools import chain, dropwhile, islice
from pathlib import Path
from typing import Final, NamedTuple

from apps.matching.balances import BalanceGap, collect_day_balances, find_balance_gaps
from apps.matching.deduplicate import (
    collect_file_line_ids,
    derive_file_id,
    find_new_lines,
    first_complete_day,
    is_file_record_valid,
    iterate_lines,
    plan_withdrawal,
)
from apps.matching.duplicate_lines import require_no_duplicates, reword_repeated_lines
from apps.matching.entries import EntryTable
from apps.matching.lines import LineKind, ParsedStatement, StoredLine, is_bank_line, is_batch_end
from apps.matching.matcher import UNMATCHED_STATES, MatchState, OpenItem, find_entry_conflict, match_lines
from apps.matching.ordering import (
    StatementGap,
    check_account_number,
    collect_statement_numbers,
    find_statement_gaps,
    last_covered_day,
    sort_files,
)
from apps.matching.reader import ReadOptions, read_file
from apps.matching.redacted_lines import pair_redacted, recognize_redacted
from apps.matching.repair_checks import (
    OpenAmount,
    RepairObjection,
    check_repair,
    check_statement_coverage,
    check_withdrawn_line,
    find_opposite_sign_items,
    is_duplicate_of_repair,
)
from apps.matching.session.reconciliation import Reconciliation, count_rows, find_skipped_batches
from apps.matching.statement_ledger import (
    StatementLedger,
    assign_unused_id,
    build_repair,
    find_matching_reservations,
    is_tolerated,
    list_reserved_amounts,
    preview_accept,
    suggest_match_over_repair,
)
from apps.matching.suggestions import RUN_DAYS_MAX
from engine.core.business_days import ClosedDay
from engine.core.outcomes import is_conflict
from engine.core.settings import Ledger
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.account_reads import LEDGER_SUFFIX, fetch_account_ledger, fetch_tenant
from operations.common.conflicts import format_conflict_warning
from operations.common.connection import Server
from operations.common.output import explain_outcome, format_count, print_note
from operations.common.settings_changes import build_add_ledger_request, require_in_use
from operations.common.values import id_text
from operations.files.amounts import AccountCurrency
from operations.files.errors import MatchingError
from postingengine import Client, Fault, Flag, InvalidRequest, Side, Transfer

SIDE_CHECK_LINES_MAX: Final = 200
"""Maximum number of statement lines that the first import matches as a trial, to verify whether incoming money debits
or credits the account.
"""
RESERVATIONS_CHECKED_MAX: Final = 100_000
"""Maximum number of open reservations that are checked for the same payment before an unmatched amount is posted as a
correction.
"""
REREAD_WINDOW_NS: Final = 60_000_000_000
"""How far before the newest known ledger entry each incremental read starts, because a cross-group entry can be posted
after entries with later timestamps.

An entry that is later still, for example after an outage of its coordinator, is detected through the account's balance.
"""


@contextmanager
def translate_errors(server: Server) -> Iterator[None]:
    """Convert matching and client errors to `EngineStopped` with a one-sentence message.

    Raise `EngineStopped` immediately if the server serves only some of the groups.
    """
    _ = server.ledgers  # Check now, because the client's own requests bypass `server`.
    try:
        yield
    except MatchingError as error:
        raise EngineStopped(ExitCode.REFUSED, str(error)) from error
    except InvalidRequest as fault:
        raise EngineStopped(ExitCode.REFUSED, f"{server.address} refused: {fault}") from fault
    except Fault as fault:
        code = ExitCode.UNREACHABLE if fault.retryable else ExitCode.REFUSED
        raise EngineStopped(
            code, f"{server.address} did not complete the request: {fault}; repeat the command"
        ) from fault


class MatchOptions(NamedTuple):
    """The account to reconcile and the options for matching it."""

    account: bytes
    money_in_side: Side | None
    """The side of the account on which money comes in, or None to use the side stored at the first import."""
    grace_days: int


class MatchingSession:
    """Reconciles one account with its bank statements.

    It holds the statement lines and ledger entries in memory, and reads new entries incrementally.
    """

    def __init__(
        self, server: Server, client: Client, options: MatchOptions, read_options: ReadOptions | None = None
    ) -> None:
        """Load the account's imported bank statement lines.

        `read_options` supplies facts that statement files do not state themselves, such as their encoding.
        """
        self._server = server
        self._client = client
        self._options = options
        self._read_options = read_options or ReadOptions()
        self.statement_ledger = StatementLedger(
            client,
            options.account,
            partial(server.call, server.posting.ListEntries),
            owner=fetch_tenant(server, options.account),
        )
        self.money_in_side = _resolve_money_in_side(self.statement_ledger.load_money_in_side(), options.money_in_side)
        self.ledger = fetch_account_ledger(server, options.account)
        self.account_currency = AccountCurrency(server.code(self.ledger), server.scale(self.ledger))
        self.clear_entries()
        self.read_lines()
        self.batches: dict[str, int] = {}
        """Maps each payout batch that this session imported from a payment provider to the total of its non-sale
        payments.

        A non-sale payment is a row that is stored as a payment although it is not a sale.
        """

    def read_lines(self) -> None:
        """Reload the imported bank statement lines and the stored facts about their files, which another process may
        have changed.
        """
        # The numbers are read first, because they are stored after their lines.
        self.statement_numbers = self.statement_ledger.load_statement_numbers()
        self.lines = self.statement_ledger.load_lines()
        self.files = self.statement_ledger.load_files()
        self.bank_account_numbers = self.statement_ledger.load_bank_account_numbers()
        self._zero_balance_day = self.statement_ledger.load_zero_balance_day()
        self._day_balances = self.statement_ledger.load_day_balances()
        if (stored_side := self.statement_ledger.load_money_in_side()) and stored_side is not self.money_in_side:
            self.money_in_side = stored_side
            self.clear_entries()

    def change_side(self, money_in_side: Side) -> None:
        """Change whether incoming money debits or credits the account, and store that choice.

        Raise `MatchingError` if fewer ledger entries would then match the statements.
        """
        previous_side = self.money_in_side
        if money_in_side is previous_side:
            return
        match_counts, repairs = dict[Side, int](), 0
        for side in (previous_side, money_in_side):
            self.money_in_side = side
            self.clear_entries()
            settled_entries = self.reconcile().decision.settled_lines_by_entry.keys()
            match_counts[side] = len(settled_entries - self.entries.repairs)
            repairs = repairs or len(settled_entries & self.entries.repairs)
        if match_counts[money_in_side] < match_counts[previous_side]:
            self.money_in_side = previous_side
            self.clear_entries()
            message = (
                f"{match_counts[previous_side]} entries match with the current setting, but only "
                f"{match_counts[money_in_side]} would match after the change"
            )
            raise MatchingError(
                f"--money-in is not changed: {message}; if the matching entries were posted the wrong way round, "
                "reverse them first"
            )
        if (ledger := self.statement_ledger.load_ledger_number()) is not None:
            self.statement_ledger.save_money_in_side(money_in_side, ledger)
        repairs_note = f"; reverse the {format_count(repairs, 'repair')} from before, now open" if repairs else ""
        print_note(f"money comes in on the {money_in_side.name.lower()}s from now on{repairs_note}")

    def clear_entries(self) -> None:
        """Discard the account's cached ledger entries, so that the next reconciliation reads all of them again."""
        self.entries = EntryTable(money_in_side=self.money_in_side)
        self._balance_offset = 0
        """The account's balance minus the sum of its entries, as of the last full read."""

    def import_files(self, paths: Iterable[Path]) -> dict[Path, MatchingError]:
        """Import bank statement files in the order of their statements.

        Return the error for each file that was refused.
        """
        statements_by_path, errors_by_path = dict[Path, list[ParsedStatement]](), dict[Path, MatchingError]()
        for path in paths:
            try:
                statements_by_path[path] = read_file(path, self.account_currency, self._read_options)
            except MatchingError as error:
                errors_by_path[path] = error
        pending_paths = _sort_paths(statements_by_path)
        while pending_paths:
            deferred_errors = dict[Path, MatchingError]()
            for path in pending_paths:
                try:
                    with self._recognize_redacted(statements_by_path[path]):
                        statements = self._reword_repeated_lines(statements_by_path[path])
                        new_lines = self._import_statements(statements)
                except MatchingError as error:
                    deferred_errors[path] = MatchingError(f"{path}: {error}")
                else:
                    _print_import_notes(path, statements_by_path[path][0], statements, new_lines)
            if len(deferred_errors) == len(pending_paths):
                return errors_by_path | deferred_errors
            pending_paths = list(deferred_errors)
        return errors_by_path

    def withdraw_files(self, paths: Iterable[Path]) -> None:
        """Undo the import of bank statement files, latest file first, by withdrawing their lines and the stored facts
        about them.

        Raise `MatchingError` if a file cannot be withdrawn.
        """
        statements_by_path = {path: read_file(path, self.account_currency, self._read_options) for path in paths}
        for path in reversed(_sort_paths(statements_by_path)):
            try:
                with self._recognize_redacted(statements_by_path[path]):
                    statements_by_path[path] = self._reword_repeated_lines(statements_by_path[path])
                    lines, shared_statements = plan_withdrawal(
                        self.statement_ledger.statements,
                        statements_by_path[path],
                        self.lines,
                        self.statement_ledger.withdrawn,
                        self.files,
                    )
            except MatchingError as error:
                raise MatchingError(f"{path}: {error}") from error
            if lines:
                self.statement_ledger.withdraw_lines(lines)
                self.lines = self.statement_ledger.load_lines()
            file = self._derive_file_id(statements_by_path[path])
            if self.files.pop(file, None) is not None:
                self.statement_ledger.delete_file(file, self._ensure_statement_ledger())
            if any(stated_file == file for stated_file, _ in self._day_balances):
                self.statement_ledger.delete_day_balances(file, self._ensure_statement_ledger())
                self._day_balances = self.statement_ledger.load_day_balances()
            numbers = collect_statement_numbers(statements_by_path[path]) - collect_statement_numbers(shared_statements)
            if withdrawn_numbers := numbers & self.statement_numbers:
                self.statement_ledger.delete_statement_numbers(withdrawn_numbers, self._ensure_statement_ledger())
                self.statement_numbers -= withdrawn_numbers
            print_note(f"{path}: {format_count(len(lines), 'line')} withdrawn")
        if (self.bank_account_numbers or self._zero_balance_day) and not any(map(is_bank_line, self.lines)):
            self.statement_ledger.delete_bank_account_notes(self._ensure_statement_ledger())
            self.bank_account_numbers.clear()
            self._zero_balance_day = None

    @contextmanager
    def _recognize_redacted(self, statements: Sequence[ParsedStatement]) -> Iterator[None]:
        """Give the redacted lines their texts from a file, for as long as that file is compared with them."""
        ledger, hidden = self.statement_ledger, dict[bytes, StoredLine]()
        if ledger.redacted:
            hidden = {line.id: line for line in self.lines if line.id in ledger.redacted}
            file_lines = iterate_lines(statements)
            self.lines = recognize_redacted(
                ledger.statements, file_lines, self.lines, hidden, ledger.withdrawn.values(), self.statement_numbers
            )
        try:
            yield
        finally:
            if hidden:
                self.lines = [hidden.get(line.id, line) for line in self.lines]

    def _derive_file_id(self, statements: Sequence[ParsedStatement]) -> bytes:
        known_ids = {*self.files, *(file for file, _ in self._day_balances)}
        return derive_file_id(self.statement_ledger.statements, statements, known_ids)

    def _reword_repeated_lines(self, statements: list[ParsedStatement]) -> list[ParsedStatement]:
        return reword_repeated_lines(
            self.statement_ledger.statements,
            statements,
            self.lines,
            self.statement_ledger.withdrawn.values(),
            self.statement_numbers,
        )

    def _import_statements(self, statements: list[ParsedStatement]) -> list[StoredLine]:
        """Import the bank statements of one file, and return the statement lines that were not imported before.

        The lines are posted first. Facts about them, such as their file, daily balances and statement numbers, are
        stored afterwards.
        """
        account, withdrawn = self.statement_ledger.statements, self.statement_ledger.withdrawn
        account_number = check_account_number(
            statements, self.bank_account_numbers, chosen=self._read_options.account_number is not None
        )
        new_lines = find_new_lines(
            account, statements, self.lines, self.account_currency, withdrawn, self.statement_numbers
        )
        require_no_duplicates(account, statements, new_lines, self.lines, self.statement_numbers)
        if new_lines and self.statement_ledger.load_money_in_side() is None:
            self._require_side(new_lines)
        is_first = statements[0].opening == 0 and not any(map(is_bank_line, self.lines))
        if is_first and (day := first_complete_day(statements[0])) and day < (self._zero_balance_day or date.max):
            self.statement_ledger.save_zero_balance_day(day, self._ensure_statement_ledger())
            self._zero_balance_day = day
        if new_lines:
            taken_ids = self.statement_ledger.post_lines(new_lines, self._ensure_statement_ledger())
            self._require_no_concurrent_import(new_lines, taken_ids)
            self.lines += new_lines
        file = self._derive_file_id(statements)
        recorded_ids = self.files.get(file, frozenset())
        if not is_file_record_valid(account, statements, recorded_ids, self.lines, withdrawn):
            lines = collect_file_line_ids(account, statements, self.lines, new_lines)
            if lines - recorded_ids:
                self.statement_ledger.save_file(file, lines, self._ensure_statement_ledger())
                self.files[file] = recorded_ids | lines
        self._save_day_balances(file, statements)
        if numbers := collect_statement_numbers(statements) - self.statement_numbers:
            self.statement_ledger.save_statement_numbers(numbers, self._ensure_statement_ledger())
            self.statement_numbers |= numbers
        if account_number is not None:
            self.statement_ledger.save_bank_account_number(account_number, self._ensure_statement_ledger())
            self.bank_account_numbers.add(account_number)
        batches = Counter[str]()
        for line in (line for statement in statements for line in statement.lines if line.batch):
            batches[line.batch] += line.amount if line.is_no_sale and line.kind is LineKind.PAYMENT else 0
        self.batches |= batches
        return new_lines

    def _save_day_balances(self, file: bytes, statements: Sequence[ParsedStatement]) -> None:
        """Store the daily balances that a statement file states, so that missing lines can be detected later.

        The first and last day are stored for every file. A day in between is stored only if no other file has stated
        the same balances.
        """
        stated_balances, stored_balances = collect_day_balances(statements), set(self._day_balances)
        already_stated = {balances for _, balances in stored_balances} - {*stated_balances[:1], *stated_balances[-1:]}
        if new_balances := [
            balances
            for balances in dict.fromkeys(stated_balances)
            if balances not in already_stated and (file, balances) not in stored_balances
        ]:
            self.statement_ledger.save_day_balances(file, new_balances, self._ensure_statement_ledger())
            self._day_balances += [(file, balances) for balances in new_balances]

    def _require_side(self, first_lines: Sequence[StoredLine]) -> None:
        """Raise `MatchingError` if the first imported statement lines suggest that the money-in side (whether incoming
        money debits or credits the account) is set the wrong way round.

        The check runs before the first import, because that import stores the side.
        """
        self._read_entries()
        sample = first_lines[:SIDE_CHECK_LINES_MAX]
        opposite_items = find_opposite_sign_items(match_lines(sample, self.entries), self.entries)
        # Tolerate one wrongly posted entry on the default side.
        if len(opposite_items) > (self.money_in_side is Side.DEBIT):
            opposite_side = "credits" if self.money_in_side is Side.DEBIT else "debits"
            reference = sample[opposite_items[0].lines[0]].reference or "one"
            message = f"no line matches, and {reference} is posted with debit and credit swapped"
            raise MatchingError(f"{message}: pass --money-in {opposite_side}, or reverse the wrong transfers")

    def _require_no_concurrent_import(self, new_lines: Sequence[StoredLine], taken_ids: set[bytes]) -> None:
        """Detect whether another process imported bank statements at the same time. It may have posted the same
        statement with different wording.

        If any of `new_lines` were posted after that process's lines, withdraw those new lines and raise
        `MatchingError`. Also raise it if that process has taken some of their ids.
        """
        turnover = sum(abs(line.amount) for line in chain(self.lines, new_lines))
        if not taken_ids and (not is_bank_line(new_lines[0]) or self.statement_ledger.load_turnover() == turnover):
            return
        new_ids = {line.id for line in new_lines} - taken_ids
        known_ids = {line.id for line in self.lines}
        current_lines = self.statement_ledger.load_lines()
        after_foreign = dropwhile(
            lambda line: line.id in new_ids or line.id in known_ids or not (is_bank_line(line) or line.id in taken_ids),
            current_lines,
        )
        if (late_lines := [line for line in after_foreign if line.id in new_ids]) or taken_ids:
            self.statement_ledger.withdraw_lines(late_lines)
            self.read_lines()
            raise MatchingError(
                "another `match` imported statements for this account at the same time: repeat the command"
            )

    def _ensure_statement_ledger(self) -> int:
        """Return the number of the internal ledger that stores imported statement lines, creating the ledger and its
        accounts on first use.
        """
        existing_number = self.statement_ledger.load_ledger_number()
        if existing_number is not None:
            return existing_number
        server, code = self._server, f"{self.account_currency.currency}{LEDGER_SUFFIX}"
        ledger_number = next((ledger.number for ledger in server.ledgers.values() if ledger.code == code), None)
        if ledger_number is None:
            print_note(f"new ledger: {code}")
            response = server.call(
                server.admin.AddLedger, build_add_ledger_request(Ledger(0, code, self.account_currency.scale))
            )
            require_in_use(response)
            server.forget_ledgers()
            ledger_number = response.ledger.ledger
        self.statement_ledger.create_accounts(ledger_number, self.money_in_side)
        return ledger_number

    def accept(self, reconciliation: Reconciliation, id: bytes, transfers: Sequence[bytes]) -> list[bytes]:
        """Record the user's decision that a bank statement line is the same payment as the given transfers. Return the
        ids of the internal transfers that store the decision.

        Raise `EngineStopped` if an id is unknown, and `MatchingError` if a transfer is settled with another line.
        """
        ledger = self.statement_ledger.load_ledger_number()
        line = next((index for index, stored_line in enumerate(reconciliation.lines) if stored_line.id == id), None)
        if ledger is None or line is None:
            raise EngineStopped(
                ExitCode.USAGE, f"{id_text(id)} is not a line of this account's statements: check the id and --account"
            )
        entries = list[int]()
        for transfer in transfers:
            index = reconciliation.entries.find_by_id(transfer)
            if index is None:
                raise EngineStopped(
                    ExitCode.USAGE, f"{id_text(transfer)} is not an entry of this account: check the id and --account"
                )
            entries.append(index)
        conflict = find_entry_conflict(reconciliation.decision, reconciliation.entries, line, entries)
        if conflict is not None:
            alternatives = ", ".join(id_text(reconciliation.entries.id(index)) for index in conflict.alternatives)
            message = (
                f"{id_text(reconciliation.entries.id(conflict.entry))} is already matched with line "
                f"{id_text(reconciliation.lines[conflict.line].id)}"
            )
            raise MatchingError(f"{message}; unmatched entries with the same amount: {alternatives or 'none'}")
        return self.statement_ledger.accept(id, transfers, ledger, reconciliation.lines[line].previous_ids)

    def repair(
        self,
        reconciliation: Reconciliation,
        item: OpenItem,
        other: bytes,
        *,
        anyway: bool = False,
        checked: bool = False,
        dated: bool = False,
    ) -> Transfer:
        """Post and return a transfer that corrects an unmatched item's difference between bank and ledger.

        `other` is the counter account. `dated` gives the transfer the item's date, even on a closed day.

        Raise `MatchingError` if the amount may already be booked, because the repair would then book it twice. Set
        `checked` to post when an earlier booking is merely possible and no specific one was found. Set `anyway` to post
        in either case. Raise `EngineStopped` if the engine refuses the transfer.
        """
        if not item.difference:
            raise MatchingError("nothing was posted: the bank and the ledger have the same amount for this item")
        lines, entries, decision, _ = reconciliation
        if not anyway and (suggestion := suggest_match_over_repair(decision, lines, entries, item)):
            raise MatchingError(
                f"nothing was posted: {self._describe_suggestion(reconciliation, *suggestion)}, and "
                "--anyway posts regardless"
            )
        if item.state is MatchState.DUPLICATE and item.lines and not anyway:
            message = "nothing was posted: a line of this reference and amount is booked already"
            advice = (
                "if two files contain the same payment, --forget one of them; if it was paid twice, --anyway posts it"
            )
            raise MatchingError(f"{message}; {advice}")
        open_reservations = (
            ()
            if anyway or not item.lines
            else islice(self._client.holds(self._options.account), RESERVATIONS_CHECKED_MAX)
        )
        reservations = list(list_reserved_amounts(open_reservations, self._options.account, self.money_in_side))
        reservation_ids = _find_item_reservations(reconciliation, item, reservations) if reservations else []
        if reservation_ids:
            message = (
                "nothing was posted: this statement line may be the money reserved by "
                f"{' and '.join(map(id_text, reservation_ids))}"
            )
            raise MatchingError(
                f"{message}, and a later commit would book it again: commit the reservation first, or pass --anyway "
                "to post regardless"
            )
        objections = [] if anyway else self._collect_objections(reconciliation, item, reservations)
        if likely_objection := next((objection for objection in objections if objection.is_likely), None):
            raise MatchingError(f"nothing was posted: {likely_objection.message}; otherwise pass --anyway")
        if (item.candidate_count or reservation_ids is None) and not (anyway or checked):
            candidates_text = f"open entries ({item.candidate_count})" if item.candidate_count else "open reservations"
            message = (
                f"nothing was posted: no single item matches, but a batched or split payment among {candidates_text} "
                "and lines"
            )
            raise MatchingError(
                f"{message} cannot be ruled out; settle those first, or verify that the item is not booked and pass "
                "--checked"
            )
        if objections and not checked:
            raise MatchingError(f"nothing was posted: {objections[0].message}; otherwise pass --checked")
        accounts = (self._options.account, other)
        transfer = build_repair(item, lines, entries, accounts, self.ledger, self.money_in_side)
        if dated:
            day = ClosedDay(reconciliation.get_item_day(item).toordinal(), 0)
            transfer = replace(transfer, effective_at=day.date_ns, flags=Flag.LATE)
        transfer = assign_unused_id(self._client, transfer, entries)
        result = self._client.post_transfer(transfer)
        if is_conflict(result.outcome):
            message = f"{id_text(result.id)} was already used to repair this item with another account"
            warning = format_conflict_warning(id_text(result.id))
            raise EngineStopped(ExitCode.REFUSED, f"{message}; {warning}, and reverse it if the account was wrong")
        if not result.posted:
            message = f"{id_text(result.id)} was refused, {result.outcome.name}: {explain_outcome(result.outcome)}"
            raise EngineStopped(
                ExitCode.REFUSED, f"{message}; fix that or choose another account, and repeat the command"
            )
        return transfer

    def _collect_objections(
        self, reconciliation: Reconciliation, item: OpenItem, reservations: Iterable[OpenAmount]
    ) -> list[RepairObjection]:
        lines, entries, decision, _ = reconciliation
        missing_periods = [(gap.first, gap.last) for gap in self.find_balance_gaps()]
        missing_periods += ((gap.before.day, gap.after.day) for gap in self.find_missing_statements())
        missing_periods += find_skipped_batches(lines).values()
        days = {line.day for line in lines} | {number.day for number in self.statement_numbers}
        coverage_end = max(days, default=date.min)
        last_payment_day = max((line.day for line in lines if line.batch and not is_batch_end(line)), default=date.min)
        # A provider may still hold payments after its last batch.
        if coverage_end - last_payment_day <= timedelta(days=RUN_DAYS_MAX):
            coverage_end = last_payment_day
        objections = [
            *check_withdrawn_line(entries, item, self.statement_ledger.withdrawn.values(), days),
            *check_repair(decision, lines, entries, item, reservations),
        ]
        if not is_duplicate_of_repair(decision, lines, entries, item):
            grace_days = self._options.grace_days
            objections += check_statement_coverage(entries, item, missing_periods, coverage_end, grace_days)
        return objections

    def _describe_suggestion(self, reconciliation: Reconciliation, line: bytes, entries: Sequence[bytes]) -> str:
        """Describe for the user the ledger entries that may match a bank statement line.

        The text normally includes the `match accept` command that confirms the match. If other lines are linked to
        those entries and a difference would remain, it advises settling those lines first instead.
        """
        preview = preview_accept(reconciliation.decision, reconciliation.lines, reconciliation.entries, line, entries)
        subject = f"line {id_text(line)}"
        if preview.lines[1:]:
            subject = f"lines {' and '.join(map(id_text, preview.lines))} together"
        message = f"{subject} may be {' and '.join(map(id_text, entries))}"
        message += ", which no other line has" if preview.is_free else ", which other lines have in part"
        if preview.lines[1:]:
            amounts = [
                reconciliation.format_amount(stored_line.amount)
                for stored_line in reconciliation.lines
                if stored_line.id in preview.lines
            ]
            message += f" (the lines are {', '.join(amounts)}, and may add up by chance)"
        if preview.remaining_difference and not preview.is_free:
            return f"{message}; settle those first"
        arguments = f"{' '.join(map(id_text, entries))} --account {id_text(self._options.account)}"
        accept = " and then ".join(
            f"`posting-engine match accept {id_text(line_id)} {arguments}`" for line_id in preview.lines
        )
        message += f"; {accept} says so"
        if preview.remaining_difference:
            message += f", which leaves a difference of {reconciliation.format_amount(preview.remaining_difference)}"
        return message

    def book_differences(self, tolerance: int, other: bytes) -> None:
        """Post a correcting transfer against the account `other` wherever linked statement lines and ledger entries
        differ by at most `tolerance` minor units.
        """
        reconciliation = self.reconcile()
        lines, entries, decision, _ = reconciliation
        for item in list(decision.items()):
            is_small = is_tolerated(item, lines, entries, tolerance)
            if is_small and suggest_match_over_repair(decision, lines, entries, item) is None:
                self.repair(reconciliation, item, other, anyway=True)
                print_note(f"a difference of {reconciliation.format_amount(item.difference)} is booked")

    def _read_entries(self) -> None:
        """Read the account's new ledger entries.

        Reread all its entries if the new entries do not explain the change in its balance.
        """
        balance = self.statement_ledger.load_balance()
        for page in self.statement_ledger.read_entries(max(self.entries.last_ns - REREAD_WINDOW_NS, 0)):
            self.entries.extend(page)
        # Unless it just changed.
        if self._difference(balance) != self._balance_offset and self.statement_ledger.load_balance() == balance:
            self.clear_entries()
            for page in self.statement_ledger.read_entries():
                self.entries.extend(page)
            self._balance_offset = self._difference(balance)

    def _difference(self, balance: int) -> int:
        return (balance if self.money_in_side is Side.CREDIT else -balance) - sum(self.entries.amounts)

    def find_balance_gaps(self) -> list[BalanceGap]:
        """Return the periods in which the bank's stated balances show that statement lines are missing."""
        return find_balance_gaps(self._day_balances, self.lines, self.files, self._zero_balance_day)

    def find_missing_statements(self) -> list[StatementGap]:
        """Return the gaps in the bank's statement numbers."""
        if not find_statement_gaps(self.statement_numbers):
            return []
        days = {line.id: line.day for line in self.lines}
        file_counts = Counter(chain(*self.files.values()))
        overlapping_files = (lines for lines in self.files.values() if any(file_counts[id] > 1 for id in lines))
        spans = ([days[id] for id in lines if id in days] for lines in overlapping_files)
        return find_statement_gaps(self.statement_numbers, [(min(span), max(span)) for span in spans if span])

    def reconcile(self) -> Reconciliation:
        """Read the account's new ledger entries, and match all its entries with the imported bank statement lines."""
        self._read_entries()
        accepted_pairs = self.statement_ledger.load_accepted_pairs()
        coverage_end = last_covered_day(self.statement_numbers)
        grace_days, withdrawn = self._options.grace_days, self.statement_ledger.withdrawn.values()
        match = partial(
            match_lines,
            self.lines,
            self.entries,
            grace_days,
            covered_until=coverage_end,
            withdrawn=withdrawn,
            since=self._zero_balance_day,
        )
        decision, redacted = match(accepted_pairs), self.statement_ledger.redacted
        if redacted and (pairs := list(pair_redacted(self.lines, redacted, self.entries, decision))):
            decision = match([*accepted_pairs, *pairs])
        return Reconciliation(self.lines, self.entries, decision, self.account_currency.scale)


def _find_item_reservations(
    reconciliation: Reconciliation, item: OpenItem, reservations: Sequence[OpenAmount]
) -> list[bytes] | None:
    """Return the ids of the open reservations that may be the same payment as an unmatched statement line, or None if
    there are too many to tell.
    """
    free_amounts = (
        amount
        for amount, state in zip(reconciliation.entries.amounts, reconciliation.decision.entries, strict=True)
        if state in UNMATCHED_STATES
    )
    reservation_ids = find_matching_reservations(
        reconciliation.lines[item.lines[0]], item.difference, reservations, free_amounts=free_amounts
    )
    return reservation_ids if reservation_ids or len(reservations) < RESERVATIONS_CHECKED_MAX else None


def _resolve_money_in_side(stored: Side | None, requested: Side | None) -> Side:
    """Return the side of the account (debit or credit) on which money comes in.

    Raise `MatchingError` if the requested side differs from the stored side, because every posted entry would then look
    missing and could be booked again.
    """
    if stored is not None and requested not in (None, stored):
        side = f"{stored.name.lower()}s"
        message = f"money comes in on the {side} of this account, as stored at the first import"
        raise MatchingError(
            f"{message}: leave --money-in out, or correct the stored setting with `match files --money-in SIDE "
            "--change`"
        )
    return stored or requested or Side.DEBIT


def _print_import_notes(
    path: Path, first: ParsedStatement, statements: Sequence[ParsedStatement], new_lines: Sequence[StoredLine]
) -> None:
    """Print what an import has added and left out. `first` is the file's first statement as it was read."""
    summary = f"{format_count(count_rows(new_lines), 'new line')}{_build_import_note(statements, new_lines)}"
    left_out = f"; left out: {first.skipped_note}" if first.skipped_note else ""
    print_note(f"{path}: {summary}{left_out}")
    if first.proposed_lines:
        print_note(f"{path}: read with this mapping, which you can save for --mapping:")
        for line in first.proposed_lines:
            print_note(f"  {line}")
    checks = (check for statement in statements for check in statement.list_skipped_checks())
    if skipped_checks := ", ".join(dict.fromkeys(checks)):
        print_note(f"{path}: not checked: {skipped_checks}")


def _build_import_note(statements: Sequence[ParsedStatement], new_lines: Sequence[StoredLine]) -> str:
    """Return a warning to append to the message about an imported statement file, or an empty string.

    One warning says that a payment provider's file is missing rows. The other says that a statement which looks like a
    repeat may be a second, identical statement, because it has no number and its opening and closing balances are
    equal.
    """
    first_statement, last_statement = statements[0], statements[-1]
    if first_statement.gap_note:
        return f"; {first_statement.gap_note}"
    if (
        new_lines
        or first_statement.opening is None
        or first_statement.opening != last_statement.closing
        or collect_statement_numbers(statements)
    ):
        return ""
    has_lines = any(statement.lines for statement in statements)
    return "; if the bank wrote another statement with identical lines, put both into one file" if has_lines else ""


def _sort_paths(statements_by_path: dict[Path, list[ParsedStatement]]) -> list[Path]:
    paths = list(statements_by_path)
    return [paths[index] for index in sort_files(list(statements_by_path.values()))]
