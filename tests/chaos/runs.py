"""Sends load that routers post as runs (`engine.core.cross_group.runs`), and counts the runs in a live
cluster's logs.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import grpc

from engine.core.cross_group.states import Step
from engine.core.formats.combined_record import count_local_rows
from engine.core.formats.log_record import RUN_RULES, decode_log_record, read_parts
from engine.service.resharding.peer_clients import READ_JOURNAL
from engine.storage.journal.block import decode_block
from engine.storage.journal.step_rows import decode_block_steps
from postingengine.v1.admin_service_pb2 import ReadJournalRequest, ReadJournalResponse
from postingengine.v1.transfer_pb2 import TRANSFER_FLAG_LINKED, Transfer
from tests.support.processes.backed_up_cluster import back_up
from tests.support.processes.calls import PATIENT_CALL_S
from tests.support.processes.cluster import Cluster
from tests.support.processes.mixed_caller import Ask, MixedCaller
from tests.support.storage.archives import read_blocks

BATCH_TRANSFERS: Final = 24
"""A batch size at which a router always has enough cross-group transfers to send runs or an array of steps."""


class BatchCaller(MixedCaller):
    """A `MixedCaller` with an adjustable share of plain posts that no group refuses."""

    plain_share = 0.0

    def use_routers(self, addresses: Sequence[str]) -> None:
        """Send all later requests through these routers."""
        self._addresses = list(addresses)

    async def post_batches(self, count: int) -> None:
        """Post `count` batches one after the other, and retry each until it is answered."""
        for _ in range(count):
            self.books.unknown += [self._new_ask() for _ in range(BATCH_TRANSFERS)]
            await self.settle()

    def _new_ask(self) -> Ask:
        if self.random.random() >= self.plain_share:
            return super()._new_ask()
        return Ask([self._transfer(*self.random.sample(self.banks, 2), self.random.randint(1, 100))])


class PurchaseCaller(BatchCaller):
    """Sends shared batches of payments with a fee, which routers post as arrays. Wallets soon have theirs refused."""

    shares_batches = True

    def _new_ask(self) -> Ask:
        payers = self.wallets if self.random.random() < 0.1 else self.banks
        payer, amount = self.random.choice(payers), self.random.randint(10, 200)
        shop, collector = self.random.sample([bank for bank in self.banks if bank != payer], 2)
        legs = [self._transfer(payer, shop, amount), self._transfer(shop, collector, amount // 10)]
        legs[0].flags.append(TRANSFER_FLAG_LINKED)
        return Ask(legs)


class ReservationCaller(MixedCaller):
    """Sends batches that routers post as arrays of steps: reservations between two accounts, and then their ends."""

    _batch: Sequence[Transfer] = ()

    def _new_ask(self) -> Ask:
        if not self._batch:
            reservations, self._holds[-BATCH_TRANSFERS:] = self._holds[-BATCH_TRANSFERS:], []
            self._batch = list(map(self._end_of, reservations))
            debit, credit = self.random.sample(self.banks, 2)
            while len(self._batch) < BATCH_TRANSFERS:
                self._batch.append(reservation := self._hold())
                reservation.debit_account, reservation.credit_account = debit, credit
        transfer, *self._batch = self._batch
        return Ask([transfer])


def read_run_records(cluster: Cluster, group: int) -> Iterator[tuple[int, bytes]]:
    """Yield the log index and the bytes of each record of runs in the log of a group's first running replica."""
    replica = next(name for name in cluster.replicas_of(group) if name in cluster.running)
    request = ReadJournalRequest(cluster_id=cluster.config["cluster_id"], group=group, logged=True)
    with grpc.insecure_channel(cluster.address_of(replica), [("grpc.max_receive_message_length", -1)]) as channel:
        read = channel.unary_unary(READ_JOURNAL, ReadJournalRequest.SerializeToString, ReadJournalResponse.FromString)
        while page := read(request, timeout=PATIENT_CALL_S, wait_for_ready=True).records:
            yield from ((entry.log_index, entry.record) for entry in page if read_parts(entry.record)[1] == RUN_RULES)
            request.after_log_index = page[-1].log_index


def count_run_records(cluster: Cluster, group: int) -> int:
    """Return the number of records of runs in a group's log."""
    return sum(1 for _ in read_run_records(cluster, group))


def count_run_transfers(cluster: Cluster, archive: Path) -> Counter[str]:
    """Count the transfers that runs "reserved", "decided", "skipped" and "settled" in all groups of an idle cluster.

    A skipped transfer is in a log record but not in its journal block. The journals are backed up to `archive`.
    "combined" counts the transfers that shared their record with local transfers.
    """
    counts = Counter[str]()
    for group in back_up(cluster, archive).groups:
        records = dict(read_run_records(cluster, group.group))
        for block in (decode_block(data) for _, data in read_blocks(archive, group)):
            if read_parts(block.preamble)[1] != RUN_RULES:
                continue
            steps = decode_block_steps(block)
            stored = Counter([] if steps is None else steps.steps["step"].tolist())
            counts.update(reserved=stored[Step.RESERVE], decided=stored[Step.DECIDE], settled=stored[Step.COMMIT])
            counts["combined"] += stored.total() if read_parts(block.preamble)[0] else 0
            if block.header.log_index in records:  # The log may have been trimmed.
                record = decode_log_record(records[block.header.log_index])
                counts["skipped"] += len(record.rows) - count_local_rows(record)
                counts["skipped"] -= stored[Step.RESERVE] + stored[Step.DECIDE]
    return counts
