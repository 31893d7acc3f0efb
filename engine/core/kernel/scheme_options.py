"""The compiled tests for the options of `engine.core.scheme_options`. Most take the last word of a row."""

from typing import Final

import numpy as np

from engine.core import scheme_options
from engine.core.compiler.jit import helper
from engine.core.formats.records import FLAGS_SHIFT, KIND_SHIFT, OUTCOME_SHIFT, Flag
from engine.core.formats.words import BYTE_MASK, LOW_16_MASK
from engine.core.kernel.constants import (
    KIND_ADJUST,
    KIND_COMMIT,
    KIND_POST,
    KIND_RELEASE,
    KIND_REVERSE,
    OUTCOME_FOLLOWED_MISSING,
    OUTCOME_RESERVATION_PREVENTED,
)
from engine.core.kernel.u128 import ONE, U64, ZERO

EXPECTS_TOTAL: Final = np.uint64(scheme_options.EXPECTS_TOTAL)
OR_PREVENT: Final = np.uint64(scheme_options.OR_PREVENT)
UP_TO_AVAILABLE: Final = np.uint64(scheme_options.UP_TO_AVAILABLE)
_NAMED_RECALL, _NAMED_PREVENTION, NAMED_EXPECTATION = map(np.uint64, scheme_options.NamedFlag)
_FORCE: Final = np.uint64(Flag.FORCE)
_KEEP_REST: Final = np.uint64(Flag.KEEP_REST)
_MODULUS: Final = np.uint64(scheme_options.REVERSED_TOTAL_MODULUS)


@helper
def _has_option(last_word: U64, kind: U64, flag: U64) -> bool:
    flag_bit = flag << FLAGS_SHIFT
    return bool(last_word & (BYTE_MASK << KIND_SHIFT | flag_bit) == kind << KIND_SHIFT | flag_bit)


@helper
def keeps_rest(last_word: U64) -> bool:
    """Return whether a transfer is a COMMIT that leaves the remainder of its reservation reserved."""
    return _has_option(last_word, KIND_COMMIT, _KEEP_REST)


@helper
def is_forced_commit(last_word: U64) -> bool:
    """Return whether a transfer is a COMMIT that its reservation need not cover."""
    return _has_option(last_word, KIND_COMMIT, _FORCE)


@helper
def is_recall(last_word: U64) -> bool:
    """Return whether a transfer is a REVERSE of as much as its accounts allow."""
    return _has_option(last_word, KIND_REVERSE, UP_TO_AVAILABLE)


@helper
def has_two_totals(last_word: U64) -> bool:
    """Return whether a transfer is an ADJUST whose amount holds the new total and the expected total."""
    return _has_option(last_word, KIND_ADJUST, EXPECTS_TOTAL)


@helper
def may_prevent(last_word: U64) -> bool:
    """Return whether a transfer is a RELEASE that prevents its reservation if that is missing."""
    return _has_option(last_word, KIND_RELEASE, OR_PREVENT)


@helper
def is_prevention(last_word: U64) -> bool:
    """Return whether a journal row prevents a reservation."""
    outcome = (last_word >> OUTCOME_SHIFT) & LOW_16_MASK
    return may_prevent(last_word) and (outcome == OUTCOME_FOLLOWED_MISSING or outcome == OUTCOME_RESERVATION_PREVENTED)


@helper
def extract_funding_kind(last_word: U64) -> U64:
    """Return the kind whose funds a participant prepares for a transfer."""
    return KIND_POST if is_forced_commit(last_word) else (last_word >> KIND_SHIFT) & BYTE_MASK


@helper
def extract_named_flags(last_word: U64, timeout_s: U64) -> U64:
    """Return a transfer's flags as callers read them."""
    flags = (last_word >> FLAGS_SHIFT) & BYTE_MASK
    if is_recall(last_word):
        flags ^= UP_TO_AVAILABLE | _NAMED_RECALL
    elif may_prevent(last_word):
        flags ^= OR_PREVENT | _NAMED_PREVENTION
    elif has_two_totals(last_word):
        flags ^= EXPECTS_TOTAL | NAMED_EXPECTATION
    is_reversal = (last_word >> KIND_SHIFT) & BYTE_MASK == KIND_REVERSE
    return flags | NAMED_EXPECTATION if is_reversal and timeout_s != ZERO else flags


@helper
def encode_reversed_total(low: U64, high: U64) -> U64:
    """Return the timeout field of a REVERSE that expects this total to be reversed. 2^64 is 1 modulo the modulus."""
    return (low % _MODULUS + high % _MODULUS) % _MODULUS + ONE
