"""Lists transfers together with their payments, so that a refused payment has one row, with its amount and reason."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from apps.console.paging import Page
from apps.console.payment_reading import PaymentReader, WholePayment, is_linked
from apps.console.reading import PageReader, list_parties
from postingengine.v1.finding_pb2 import ListTransfersRequest
from postingengine.v1.payment_pb2 import PaymentStatus
from postingengine.v1.transfer_pb2 import StoredTransfer
from postingengine.v1.types_pb2 import Ledger

SIDE_ACCOUNTS_MAX: Final = 3
"""The most payers, and the most payees, that the row of a payment names."""


class PaymentLister:
    """Reads the lists of transfers of one page. Use it only on the event loop."""

    def __init__(self, reader: PageReader, ledgers: Mapping[int, Ledger]) -> None:
        self._reader, self.payments = reader, PaymentReader(reader, ledgers)

    def get_payment(self, record: StoredTransfer) -> WholePayment | None:
        """Return the payment of a listed transfer, or None if the transfer is alone or the payment is unreadable."""
        payment = self.payments.by_leg.get(record.transfer.id) if is_linked(record) else None
        return payment if payment and len(payment.chain) > 1 else None

    async def list_transfers(self, name: str, subject: str, request: ListTransfersRequest) -> Page[StoredTransfer]:
        """Return a page of a search, with only one leg of each refused payment."""
        listed_ids = set[str]()

        def is_listed(record: StoredTransfer) -> bool:
            payment = self.get_payment(record)
            if payment is None or payment.state.status != PaymentStatus.PAYMENT_STATUS_REFUSED:
                return True
            if request.only_refusals and not self._reader.pager.is_first(name):
                # The previous page may have ended between two legs of this payment.
                own_ids = [leg.transfer.id for leg in payment.legs if request.account in list_parties([leg])]
                if record.transfer.id in own_ids[1:]:
                    return False
            is_new = payment.state.id not in listed_ids
            listed_ids.add(payment.state.id)
            return is_new

        async def fetch(token: str, size: int) -> tuple[Sequence[StoredTransfer], str] | None:
            request.page_token, request.page_size = token, size
            if (response := await self._reader.call(subject, request)) is None:
                return None
            await self.payments.read_listed(response.transfers)
            return list(filter(is_listed, response.transfers)), response.next_page_token

        return await self._reader.pager.read(name, fetch, is_complete=not self._reader.outage)

    def list_accounts(self, records: Iterable[StoredTransfer]) -> set[bytes]:
        """Return the accounts that the rows of some listed transfers can name."""
        ids = set[bytes]()
        for record in records:
            ids |= list_parties([record])
            if payment := self.get_payment(record):
                ids.update(*(side[:SIDE_ACCOUNTS_MAX] for side in payment.sides))
                if payment.state.HasField("failed_condition"):
                    ids.add(payment.chain[payment.state.failed_condition].transfer.debit_account)
        return ids
