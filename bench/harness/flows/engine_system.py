"""Preloads the wallet into a cluster, and reads its balances."""

from itertools import batched
from typing import Final, NamedTuple
from uuid import UUID

import numpy as np

from bench.harness.accounts import OWNER
from bench.harness.balances import ACCOUNTS_PER_CALL, Ids, IntArray, read_balances
from bench.harness.flows.client_ledger import ClientConnector
from bench.harness.flows.wallet import PreloadBatch, Wallet
from engine.core.formats.records import RECORD_DTYPE, Kind
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.output import report_progress
from postingengine import Account, AccountFlag
from postingengine.results import PACKED_RESULT, TOOK_EFFECT_MAX, BatchResults

PRELOAD_TIMEOUT_S: Final = 120.0
"""Timeout of one preloaded batch, which can wait for the background work of the earlier batches."""


class EngineSystem(NamedTuple):
    """A running cluster as a `FlowSystem`."""

    connector: ClientConnector
    ledger: int

    def preload(self, wallet: Wallet) -> int:
        """Create the accounts and the preloaded transfers, and return the last booking time in nanoseconds."""
        booked_at_ns, wallet.homes = 0, []
        with self.connector.create_blocking_client() as client:
            if client.accounts([wallet.cash[0]]) != [None]:
                message = f"the run {wallet.run} already has accounts in this cluster: use a new --run"
                raise EngineStopped(ExitCode.USAGE, message)
            with report_progress("creating", len(wallet.accounts), "accounts") as advance:
                for ids in batched(wallet.accounts, ACCOUNTS_PER_CALL, strict=False):
                    accounts = [self._build_account(wallet, account_id) for account_id in ids]
                    require_accepted(created := client.create_accounts(accounts, timeout_s=PRELOAD_TIMEOUT_S))
                    wallet.homes += (result.group for result in created.results())
                    advance(len(ids))
            with report_progress("preloading", wallet.deposit_count + wallet.history) as advance:
                for batch in wallet.generate_preload():
                    results = client.post_batch(self._pack(batch), timeout_s=PRELOAD_TIMEOUT_S)
                    booked_at_ns = max(booked_at_ns, require_accepted(results))
                    advance(len(results))
        return booked_at_ns

    def read_balances(self, ids: Ids) -> IntArray:
        """Return the posted balance and the reserved debits of each account, or `MISSING`. Shape (n, 2)."""
        with self.connector.create_blocking_client() as client:
            return read_balances(client, ids)[:, :2]

    def _build_account(self, wallet: Wallet, account_id: UUID) -> Account:
        is_limited = account_id not in wallet.unlimited_accounts
        flags = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS if is_limited else AccountFlag.NONE
        return Account(account_id, self.ledger, flags=flags, kept_by=OWNER)

    def _pack(self, batch: PreloadBatch) -> bytes:
        records = np.zeros(len(batch.ids), RECORD_DTYPE)
        records["id"], records["debit"], records["credit"], records["amount_low"] = batch
        records["ledger"], records["kind"] = self.ledger, Kind.POST
        return records.tobytes()


def require_accepted(batch: BatchResults) -> int:
    """Return the last booking time. Raises `Fault` or `EngineStopped` unless every item took effect."""
    _, timestamps, outcomes, _, _ = zip(*PACKED_RESULT.iter_unpack(batch.packed), strict=True)
    if batch.faults or max(outcomes) > TOOK_EFFECT_MAX:
        refusal = next(result for result in batch.results() if result.refused)
        raise EngineStopped(
            ExitCode.REFUSED,
            f"the cluster refused to create the benchmark's accounts and history: {refusal.outcome.name}; "
            "`posting-engine errors` explains that outcome",
        )
    return int(max(timestamps))
