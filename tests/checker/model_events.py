"""Converts generated operations to the events of the reference model."""

import hashlib
from collections.abc import Iterator

from chaos.generator.operations import Leg
from engine.core.accounts.controls import ControlChanges, with_controls
from engine.core.accounts.velocity_limits import NO_LIMIT, with_limits
from engine.core.formats.record_objects import Event
from engine.core.formats.records import AccountFlag, Flag, Kind
from engine.core.scheme_options import NAMED_FLAG_BITS, NamedFlag, encode_reversed_total
from tests.equality.acts import LIMITS, Chain, Opening, Update
from tests.equality.play import day_ns, id_of, parse_balance_max


def build_command(act: Opening | Update) -> Event:
    """Convert an opening or update to a model event."""
    if isinstance(act, Opening):
        flags = LIMITS[act.limit or "debits" * bool(act.overdraft)] | AccountFlag.FROZEN * act.frozen
        event = Event(id_of(act.name), Kind.CREATE_ACCOUNT, amount=act.overdraft, ledger=act.ledger, flags=flags)
    else:
        flags = AccountFlag.FROZEN * act.frozen | AccountFlag.CLOSED * act.closed
        event = Event(id_of(act.id), Kind.UPDATE_ACCOUNT, id_of(act.name), amount=act.overdraft, ledger=act.ledger)
        event = event._replace(timeout_or_version=act.version, flags=flags)
    event = with_controls(event, build_controls(act))
    words = [word for side in (act.most, act.most_in) for word in (side or "-/-/-").split("/")]
    return with_limits(event, [None if word == "-" else NO_LIMIT if word == "none" else int(word) for word in words])


def build_controls(act: Opening | Update) -> ControlChanges:
    """Return the controls that an opening or update sets."""
    if isinstance(act, Update) and act.redact:
        return ControlChanges((False, False), redacts=True)
    debits, credits_ = (reason != "none" if reason else None for reason in (act.debit_block, act.credit_block))
    added_limit = int(LIMITS[act.limit]) if isinstance(act, Update) else 0
    return ControlChanges((debits, credits_), parse_balance_max(act), added_limit)


def _digest_texts(leg: Leg) -> bytes:
    """Return a reference that differs if any text differs, because a retry must repeat the texts."""
    texts = leg.ref_text, leg.description, leg.meta
    return hashlib.blake2b(repr((leg.ref, texts)).encode(), digest_size=16).digest() if any(texts) else id_of(leg.ref)


def events_of(chain: Chain) -> Iterator[Event]:
    """Convert a chain's legs to model events."""
    for at, leg in enumerate(chain, 1):
        event = Event(
            id=id_of(leg.id),
            kind=Kind(leg.kind),
            debit=id_of(leg.debit),
            credit=id_of(leg.credit),
            amount=leg.amount,
            followed=id_of(leg.of),
            reference=_digest_texts(leg),
            effective_at=day_ns(leg.day) if leg.day else 0,
            ledger=leg.ledger,
            timeout_or_version=leg.timeout,
            code=leg.code,
            flags=Flag(leg.flags & 0xFF) | (Flag.LINKED if at < len(chain) else Flag.NONE),
        )
        yield _add_scheme_options(event, leg)


def _add_scheme_options(event: Event, leg: Leg) -> Event:
    """Encode the options of `engine.core.scheme_options`. A request that servers reject gets an invalid kind."""
    is_valid, flags = not (leg.kind == Kind.REVERSE and leg.timeout), event.flags
    for named_flag in NamedFlag:
        bit = NAMED_FLAG_BITS.get((leg.kind, named_flag))
        is_valid &= not leg.flags & (named_flag if bit is None else bit)
        flags |= bit if bit and leg.flags & named_flag else 0
    if leg.flags & NamedFlag.EXPECTS_TOTAL and leg.kind == Kind.REVERSE:
        event = event._replace(timeout_or_version=encode_reversed_total(leg.expects))
    elif leg.flags & NamedFlag.EXPECTS_TOTAL:
        is_valid &= max(leg.amount, leg.expects) < 1 << 64
        event = event._replace(amount=(leg.amount | leg.expects << 64) * is_valid)
    return event._replace(flags=flags) if is_valid else event._replace(kind=0)
