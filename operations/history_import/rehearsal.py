"""Applies imported rows to one ledger in memory, so that the engine's own rules decide whether they are valid."""

from collections.abc import Iterator
from typing import Final

import msgspec
import numpy as np

from engine.core.apply.batch import TIMESTAMP_MAX, apply_events, apply_settings
from engine.core.bounds import SLOTS, TRANSACTION_GROUPS_MAX
from engine.core.checks.validation import fault_text, faults_of
from engine.core.formats.records import CREDITS_POSTED, DEBITS_POSTED, Kind, Words, as_records
from engine.core.ledger_state import LedgerState
from engine.core.outcomes import EFFECTIVE_OUTCOME_MAX, Outcome
from engine.core.settings import Settings, SlotRange
from engine.formatting import NS_PER_S
from engine.storage.journal.imported_blocks import list_chains, locate_rows
from operations.history_import.originals import OriginalTable

_LIMIT_ADVICE: Final = "check the order of the rows and the account's limit, or pass --allow-overdrafts"
_OPENING_ADVICE: Final = "that account opens after this row is booked, so correct its opened_at"
_SIDES_ADVICE: Final = "a refund must debit the account that its original credited, and credit the other account"
_CHAIN_REFUND_ADVICE: Final = "which needs a single group: pass --groups 1, or empty `reverses`"
_ADVICE: Final = {
    Outcome.FOLLOWED_MISSING: "`reverses` names no valid earlier transfer, so add that transfer or empty the cell",
    Outcome.FOLLOWED_OF_WRONG_KIND: "`reverses` names a hold or another refund, so correct or empty the cell",
    Outcome.FOLLOWED_DEBIT_ACCOUNT_DIFFERS: _SIDES_ADVICE,
    Outcome.FOLLOWED_CREDIT_ACCOUNT_DIFFERS: _SIDES_ADVICE,
    Outcome.AMOUNT_EXCEEDS_ORIGINAL: "the refunds exceed their original, so put the excess in a row without `reverses`",
    Outcome.INSUFFICIENT_FUNDS: _LIMIT_ADVICE,
    Outcome.CREDIT_LIMIT_EXCEEDED: _LIMIT_ADVICE,
    Outcome.ACCOUNT_NOT_EMPTY: "a closed account must have no balance and no holds, so look for missing transfers",
    Outcome.LIMIT_BELOW_USE: "the account's balance exceeds its new limit, so correct it or pass --allow-overdrafts",
    Outcome.DEBIT_ACCOUNT_UNKNOWN: _OPENING_ADVICE,
    Outcome.CREDIT_ACCOUNT_UNKNOWN: _OPENING_ADVICE,
}


class Rehearsal:
    """A single group that owns all accounts, and in which no reservation expires."""

    def __init__(self, settings: Settings, originals: OriginalTable) -> None:
        self._state, self._originals, self._settings = LedgerState(0), originals, settings
        apply_settings(self._state, msgspec.structs.replace(settings, slots=(SlotRange(0, 0, SLOTS - 1),)), 1)
        self.first_expiry_ns = TIMESTAMP_MAX
        """The earliest deadline of the reservations so far."""

    def apply(self, rows: Words) -> list[tuple[int, int, str]]:
        """Apply complete chains with new ids and booking times, shape (n, 16).

        Return the index, the outcome or 0, and the problem of each bad row.
        """
        requests = rows.copy()
        fields = as_records(requests)
        is_hold = fields["kind"] == Kind.RESERVE
        if len(expiring := fields[is_hold & (fields["timeout_s"] != 0)]):
            deadlines = expiring["timestamp"] + expiring["timeout_s"].astype(np.uint64) * np.uint64(NS_PER_S)
            self.first_expiry_ns = min(self.first_expiry_ns, int(deadlines.min()))
        fields["timestamp"] = fields["timeout_s"][is_hold] = 0
        faults = faults_of(requests)
        problems = [(index, 0, fault_text(faults[index]).message) for index in np.flatnonzero(faults).tolist()]
        valid = np.flatnonzero(faults == 0)
        requests, position = requests[valid], self._state.next_position
        applied = apply_events(self._state, requests, self._originals.preload(requests), 1)
        self._originals.record(applied.rows, position)
        problems += self._check_chains(rows)
        outcomes = applied.results["outcome"]
        for index in np.flatnonzero((outcomes > EFFECTIVE_OUTCOME_MAX) & (outcomes != Outcome.CHAIN_FAILED)).tolist():
            outcome = Outcome(outcomes[index])
            advice = _ADVICE.get(outcome, f"see `posting-engine errors {outcome.name}`")
            problems.append(
                (int(valid[index]), outcome, f"the engine would refuse this row with {outcome.name}: {advice}")
            )
        return sorted(problems)

    def _check_chains(self, rows: Words) -> Iterator[tuple[int, int, str]]:
        """Yield the problems that chains have only in a cluster of several groups."""
        if len({slot_range.group for slot_range in self._settings.slots}) == 1:
            return
        for chain in list_chains(rows):
            if (as_records(rows[chain])["kind"] == Kind.REVERSE).any():
                yield chain.start, 0, f"this chain has a refund, {_CHAIN_REFUND_ADVICE}"
            if len(rows[chain]) * 2 > TRANSACTION_GROUPS_MAX and (
                len(np.unique(locate_rows(rows[chain], self._settings))) > TRANSACTION_GROUPS_MAX
            ):
                yield chain.start, 0, f"this chain spans over {TRANSACTION_GROUPS_MAX} groups: pass fewer --groups"
        for index in self._originals.find_reversed_legs(rows).tolist():
            yield index, 0, f"`reverses` names a leg of a chain, {_CHAIN_REFUND_ADVICE}"

    def read_balance(self, account_id: bytes) -> int:
        """Return the posted credits minus debits of an account that exists."""
        (index,) = self._state.find_accounts(np.frombuffer(bytearray(account_id), np.uint64).reshape(1, 2))
        account = self._state.tables.accounts[index]
        credits, debits = (
            int.from_bytes(account[word : word + 2].tobytes(), "little") for word in (CREDITS_POSTED, DEBITS_POSTED)
        )
        return credits - debits
