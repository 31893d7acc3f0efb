"""Tests the headroom that is computed for many accounts at once."""

import math

import numpy as np

from engine.core.accounts.velocity_limits import VELOCITY_FLAGS
from engine.core.formats.records import AMOUNT_ALL, AccountFlag
from engine.core.split.buckets import BUCKET_STATE, parse_bucket_report
from engine.core.split.headroom import compute_headroom, compute_local_headroom

DEBITS_LIMITED = int(AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
CREDITS_LIMITED = int(AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS)
FLAGS = [0, DEBITS_LIMITED, CREDITS_LIMITED, VELOCITY_FLAGS[0], DEBITS_LIMITED | VELOCITY_FLAGS[1]]


def test_spendable_debit_and_credit_amounts_follow_the_accounts_limit_flags_and_overdraft():
    states, overdraft = np.zeros(len(FLAGS), BUCKET_STATE), 2**64 + 1
    states["flags"], states["overdraft_low"], states["overdraft_high"] = FLAGS, 1, 1

    assert compute_local_headroom(states) == [
        (math.inf, math.inf),
        (overdraft, math.inf),
        (math.inf, overdraft),
        (AMOUNT_ALL, math.inf),
        (overdraft, AMOUNT_ALL),
    ]
    assert compute_local_headroom(states[:0]) == []


def test_vectorized_spendable_amounts_equal_those_computed_per_account():
    rng = np.random.default_rng(1)
    states = np.frombuffer(bytearray(rng.bytes(200 * BUCKET_STATE.itemsize)), BUCKET_STATE)
    states["flags"], states["presence"] = rng.choice(FLAGS, len(states)), 1
    buckets = [parse_bucket_report(state).bucket for state in states]

    assert compute_local_headroom(states) == [compute_headroom(bucket.flags, [bucket]) for bucket in buckets]
