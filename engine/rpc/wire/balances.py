"""Encodes the responses of GetBalanceAt and GetTransferBalances."""

import struct
from collections.abc import Sequence
from typing import Final

import numpy as np

from engine.core.formats.amount_arrays import subtract_amounts
from engine.core.formats.records import Words
from engine.rpc.wire.fields import encode_field_header

_BALANCE: Final = struct.Struct("<5sQcQ 3sQcQ 3sQcQ")
"""GetBalanceAtResponse.balance with its first three amounts, each as tags and two words."""
_pack_balances: Final = struct.Struct("<5sQcQ3sQcQ").pack
_DEBIT_START, _CREDIT_START, _HIGH_TAG = b"\x0a\x28\x0a\x12\x09", b"\x12\x12\x09", b"\x11"
"""The protobuf tags and sizes that precede the words of one entry of `GetTransferBalancesResponse.balances`."""
NO_BALANCES: Final = encode_field_header(1, 0)
"""An entry of `GetTransferBalancesResponse.balances` for a transfer that has none."""


def encode_past_balances(totals: Words) -> list[bytes]:
    """Return a serialized GetBalanceAtResponse with only a balance for each row of `totals`, shape (n, 4)."""
    return [
        _BALANCE.pack(
            b"\x0a\x3c\x0a\x12\x09", words[0], b"\x11", words[1],
            b"\x12\x12\x09", words[2], b"\x11", words[3],
            b"\x1a\x12\x09", words[4], b"\x11", words[5],
        )
        for words in np.hstack((totals, subtract_amounts(totals[:, 2:], totals[:, :2]))).tolist()
    ]  # fmt: skip


def encode_transfer_balances(debit: Sequence[int], credit: Sequence[int]) -> bytes:
    """Serialize one entry of `GetTransferBalancesResponse.balances`. Each balance is a low and a high word."""
    return _pack_balances(_DEBIT_START, debit[0], _HIGH_TAG, debit[1], _CREDIT_START, credit[0], _HIGH_TAG, credit[1])
