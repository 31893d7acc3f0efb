"""Encodes balances straight from the account table, because arrays cost a read of one account more than its work."""

from typing import Final, NamedTuple

import numpy as np

from engine.core.accounts import velocity_limits
from engine.core.accounts.controls import CONTROLLED_FLAG
from engine.core.bounds import ID_BYTES
from engine.core.compiler.direct_calls import skip_type_checks
from engine.core.formats.records import FLAGS_WORD, AccountFlag
from engine.core.kernel.arrays import REMOTE_DEADLINE_COUNT
from engine.core.kernel.tables import find_local_accounts
from engine.rpc.wire.accounts import encode_plain_account
from engine.service.reading.accounts import BATCH_IDS_MAX
from engine.service.reading.atomic_reads import find_undecided
from engine.service.replica import Replica
from postingengine.v1.account_pb2 import AccountAnswer

_DETAIL_FLAGS: Final = int(CONTROLLED_FLAG | sum(velocity_limits.VELOCITY_FLAGS)) << 16
"""The bits of `FLAGS_WORD` that mark an account with state in other tables."""
_BUCKET_FLAG: Final = int(AccountFlag.BUCKET) << 16
_find_local_accounts: Final = skip_type_checks(find_local_accounts)


class PlainBalances(NamedTuple):
    """The serialized result for each account, and whether any of them shows only a part of a split account."""

    results: list[bytes]
    has_bucket: bool


class PlainBalanceReader:
    """Reads the accounts whose rows hold their complete balances. Use it only in jobs of the applier."""

    def __init__(self, replica: Replica) -> None:
        self._replica, self._id_bytes = replica, bytearray(BATCH_IDS_MAX * ID_BYTES)
        self._ids, self._rows = (
            np.frombuffer(self._id_bytes, np.uint64).reshape(-1, 2),
            np.empty(BATCH_IDS_MAX, np.int64),
        )
        self._log_index, self._apart_groups, self._read_at = -1, frozenset[int](), b""

    def read(self, ids: list[bytes]) -> PlainBalances | None:
        """Return the results of `encode_accounts` for up to `BATCH_IDS_MAX` valid ids, without texts and not stale.

        Returns None if an account is missing, has controls or velocity limits, or awaits another group's decision.
        """
        replica, count = self._replica, len(ids)
        machine, rows = replica.machine, self._rows[:count]
        state = machine.ledger_state
        self._id_bytes[: count * ID_BYTES] = b"".join(ids)
        _find_local_accounts(state.tables, self._ids[:count], rows)
        may_wait = state.open_transaction_count or state.counter_words[REMOTE_DEADLINE_COUNT]
        if may_wait and len(find_undecided(replica, rows)):
            return None
        if self._log_index != machine.applied_index or self._apart_groups is not replica.clock.apart_groups:
            self._log_index, self._apart_groups = machine.applied_index, replica.clock.apart_groups
            self._read_at = AccountAnswer(read_at=replica.read_point()).SerializeToString()
        results, all_flags = [], 0
        for row in rows.tolist():
            if row < 0 or (words := state.tables.accounts[row].tolist())[FLAGS_WORD] & _DETAIL_FLAGS:
                return None
            results.append(encode_plain_account(words, self._read_at))
            all_flags |= words[FLAGS_WORD]
        return PlainBalances(results, has_bucket=bool(all_flags & _BUCKET_FLAG))
