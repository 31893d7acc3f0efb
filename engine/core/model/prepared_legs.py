"""Specifies the requests that wait for an account's prepared legs (`engine.core.cross_group.kernel.prepared_legs`)."""

from typing import Final

from engine.core.accounts.controls import decode_control_changes
from engine.core.accounts.velocity_limits import NO_LIMIT, decode_limits
from engine.core.formats.log_record import ROUTE_RULES
from engine.core.formats.record_objects import Event
from engine.core.formats.records import AccountFlag, Flag, Kind, to_signed
from engine.core.kernel.arrays import LOCK_COLUMNS, SETTLING
from engine.core.model.rules import InDoubt, LedgerRules, Refusal
from engine.core.outcomes import BLOCK_OUTCOMES, Outcome
from engine.core.scheme_options import find_funding_kind

_FROZEN_OUTCOMES: Final = (Outcome.DEBIT_ACCOUNT_FROZEN, Outcome.CREDIT_ACCOUNT_FROZEN)


def defer_stop_refusal(ledger: LedgerRules, event: Event, refusal: Refusal | None) -> Refusal | None:
    """Return a transfer's `refusal`, or a provisional one if a frozen or blocked account has prepared legs."""
    if refusal is None or ledger.rules < ROUTE_RULES or not isinstance(refusal, Outcome):
        return refusal
    if refusal in _FROZEN_OUTCOMES:
        field = _FROZEN_OUTCOMES.index(refusal)
    elif refusal in BLOCK_OUTCOMES:
        field = BLOCK_OUTCOMES.index(refusal) ^ (event.kind == Kind.REVERSE)
    else:
        return refusal
    must_wait = _has_prepared_legs(ledger, (event.debit, event.credit)[field])
    return InDoubt(_FROZEN_OUTCOMES[field]) if must_wait else refusal


def is_control(ledger: LedgerRules, event: Event) -> bool:
    """Return whether a request is an update or a forced transfer to which these rules apply."""
    return ledger.rules >= ROUTE_RULES and (event.kind == Kind.UPDATE_ACCOUNT or bool(event.flags & Flag.FORCE))


def check_waits(ledger: LedgerRules, event: Event, amount: int) -> InDoubt | None:
    """Return a provisional refusal if a valid request, which would move `amount`, must wait for legs or for a lock."""
    wait = _check_control(ledger, event, amount) if is_control(ledger, event) else None
    return wait or ledger.check_locks(event, amount)


def _check_control(ledger: LedgerRules, event: Event, amount: int) -> InDoubt | None:
    """Return a provisional refusal if a valid update, or a valid forced transfer of `amount`, must wait."""
    if event.kind == Kind.UPDATE_ACCOUNT:
        must_wait = _has_prepared_legs(ledger, event.debit) and _must_follow_legs(ledger, event)
        return InDoubt(Outcome.DEBIT_ACCOUNT_FROZEN) if must_wait else None
    if (
        find_funding_kind(event) in (Kind.COMMIT, Kind.RELEASE)
        or not amount
        or (event.kind == Kind.ADJUST and to_signed(amount) < 0)
    ):
        return None
    for field, account_id in enumerate((event.debit, event.credit)):
        side = field ^ (event.kind == Kind.REVERSE)
        if _crosses_limit(ledger, account_id, side, amount) and _has_prepared_legs(ledger, account_id):
            return InDoubt(_FROZEN_OUTCOMES[field])
    return None


def _has_prepared_legs(ledger: LedgerRules, account_id: bytes) -> bool:
    is_locked = any(ledger.locks[account_id, column] for column in range(LOCK_COLUMNS))
    return is_locked or any(ledger.in_doubt.get(account_id, ()))


def _must_follow_legs(ledger: LedgerRules, update: Event) -> bool:
    """Return whether an update sets a limit, or relaxes something while it leaves the account blocked."""
    account, changes = ledger.accounts[update.debit], decode_control_changes(update)
    if any(limit not in (None, NO_LIMIT) for limit in (changes.balance_max, *decode_limits(update))):
        return True
    new_blocks = changes.apply_to(account.controls._replace(blocks=account.blocks)).blocks
    if update.flags & AccountFlag.FROZEN or not new_blocks:
        return False
    return bool(
        account.blocks & ~new_blocks or account.flags & AccountFlag.FROZEN or update.amount != account.overdraft
    )


def _crosses_limit(ledger: LedgerRules, account_id: bytes, side: int, amount: int) -> bool:
    """Return whether forcing an amount on an account side could make a prepared leg invalid."""
    account = ledger.accounts[account_id]
    if account.is_head:
        return False
    if account.limits_side(side):
        room, prepared = ledger.local_available(account, side), ledger.in_doubt.get(account_id, (0, 0))
        if amount > room and (room >= 0 or prepared[1 - side] or ledger.locks[account_id, SETTLING + side]):
            return True
    if (velocity := account.velocity_limits[side]) is None:
        return False
    periods = zip(velocity.limits[1:], (velocity.day, velocity.month), strict=True)
    return any(0 <= limit - usage.spent < amount for limit, usage in periods)
