"""Rejects a new account whose 16 bytes spell a name, such as "name:wallet-0001", instead of being that name's id.

No request by that name would find the account. A retry of such an account's stored creation still passes.
"""

from collections.abc import Sequence
from typing import Final

from engine.core.bounds import ID_BYTES
from engine.messages.message_codec import ids_to_words
from engine.rpc.faults import Fault, Reason, invalid
from engine.service.replica import Replica
from postingengine.common.ids import NAMED_PREFIXES
from postingengine.v1.account_pb2 import Account
from postingengine.v1.types_pb2 import Consistency

_PREFIXES: Final = tuple(prefix.encode() for prefix in NAMED_PREFIXES)
_ADVICE: Final = "convert it with MakeIds, or create the account with PaymentService.CreateAccount"


async def find_text_id_faults(replica: Replica, accounts: Sequence[Account], deadline_s: float) -> list[Fault]:
    """Return a fault for each account that does not exist, and whose id is such a text. Raises `CallFailed`."""
    ids = {item: id for item, account in enumerate(accounts) if (id := account.id).startswith(_PREFIXES)}
    ids = {item: id for item, id in ids.items() if len(id) == ID_BYTES and _is_text(id)}
    if not ids:
        return []
    words = ids_to_words([*ids.values()])
    rows = await replica.read(Consistency(), deadline_s, lambda: replica.machine.ledger_state.locate_accounts(words))
    return [
        invalid(Reason.REQUEST_INVALID, f"id is the text {id.decode()!r}, not its id: {_ADVICE}", field="id", item=item)
        for (item, id), row in zip(ids.items(), rows.tolist(), strict=True)
        if row == -1
    ]


def _is_text(id: bytes) -> bool:
    return id.decode(errors="surrogateescape").isprintable()
