"""The requests that a cluster of release 0.3.0 received, with their original ids, so that a test can retry them.

The cluster had two groups and `unique_ids`. It received `create_shared_accounts`, split `FEES` and `SHOP`, and then
all `MERCHANTS` at once, so that their buckets needed ranks. After `send_round` for round 0, it added a third group,
which pinned two split accounts, and received round 1. Tests of upgrades send further rounds, in order, to either
release. The logs of the first two groups are complete, so they can be replayed from their start.
"""

from collections.abc import Iterator

from postingengine import Account, AccountUpdate, Client, Result, Transfer
from postingengine.annotations import AnnotationResult
from tests.release import sixth
from tests.release.requests import named
from tests.release.sixth import BANK, FEES, LEDGER, LIMITED, SHOP

STORED_ROUNDS = 2
MERCHANTS = [named("7/merchant", number) for number in range(6)]
SPLIT_ACCOUNTS = [FEES, SHOP, *MERCHANTS]
REDACTED_TEXT = "Dana Roe"


def list_tenants(round_number: int) -> list[bytes]:
    """Return the accounts of a round that have owners, one for each merchant."""
    return [named(f"7/{round_number}/tenant", number) for number in range(len(MERCHANTS))]


def list_sales(round_number: int) -> list[bytes]:
    """Return the ids of the tenants' payments. Those with an even index are annotated, and the others redacted."""
    return [named(f"7/{round_number}/sale", number) for number in range(len(MERCHANTS))]


def create_shared_accounts(client: Client) -> Iterator[Result]:
    yield from sixth.create_shared_accounts(client)
    for number, merchant in enumerate(MERCHANTS):
        yield client.create_account(Account(merchant, LEDGER, flags=LIMITED, name=f"Merchant {number}", owner="market"))


def send_round(client: Client, round_number: int) -> Iterator[Result | AnnotationResult]:
    """Send a round of release 0.2.2, and then owners, annotations, redactions and payments between split accounts."""
    yield from sixth.send_round(client, round_number)
    for number in range(len(MERCHANTS)):
        yield from _serve_tenant(client, round_number, number)


def _serve_tenant(client: Client, round_number: int, number: int) -> Iterator[Result | AnnotationResult]:
    def build_id(purpose: str) -> bytes:
        return named(f"7/{round_number}/{purpose}", number)

    tenant, sale, merchant, owner = build_id("tenant"), build_id("sale"), MERCHANTS[number], f"tenant:{number}"
    is_redacted = number % 2 == 1
    text = REDACTED_TEXT if is_redacted else "Books"
    yield client.create_account(Account(tenant, LEDGER, description=text, owner="" if is_redacted else owner))
    yield client.post_transfer(
        Transfer(tenant, merchant, 40, LEDGER, id=sale, description=text, metadata={"for": text})
    )
    yield client.post_transfer(Transfer(merchant, MERCHANTS[number - 1], 5, LEDGER, id=build_id("share")))
    yield client.annotate(sale, {"review": "pending", "note": text}, id=build_id("open"))
    yield client.annotate(sale, {"review": "skipped"}, id=build_id("stale"), expected_version=0)
    if is_redacted:
        yield client.redact_transfer(sale, id=build_id("redact sale"))
        yield client.update_account(AccountUpdate(tenant, LEDGER, 1, id=build_id("adopt"), owner=owner, **sixth.STATED))
        yield client.post_transfer(Transfer(BANK, tenant, 40, LEDGER, id=build_id("settle")))
        yield client.update_account(
            AccountUpdate(tenant, LEDGER, 2, id=build_id("close"), closed=True, redact=True, **sixth.STATED)
        )
    else:
        yield client.annotate(sale, {"review": "done"}, remove=["note"], id=build_id("done"), expected_version=1)


def read_all(client: Client, rounds: int = STORED_ROUNDS) -> dict[str, object]:
    """Return the accounts, the annotated transfers and the results of searches, in the form of `seventh.json`."""
    reads = sixth.read_all(client, rounds)
    for review in ("done", "pending"):
        reads[review] = sorted(
            stored.transfer.id.hex() for stored in client.find_transfers(annotations={"review": review})
        )
    for state in client.accounts(
        [*MERCHANTS, *(tenant for number in range(rounds) for tenant in list_tenants(number))]
    ):
        assert state is not None
        reads[state.id.hex()] = {
            "account": [state.name, state.description, state.owner, state.version, state.balance.posted],
            "entries": sorted(
                [entry.timestamp, int(entry.amount), entry.description] for entry in client.statement(state.id)
            ),
        }
    for stored in client.transfers([sale for number in range(rounds) for sale in list_sales(number)]):
        assert stored is not None
        reads[stored.transfer.id.hex()] = {
            "transfer": [stored.timestamp, stored.moved, stored.transfer.description, dict(stored.transfer.metadata)],
            "annotations": [dict(stored.annotations), stored.annotations_version, stored.redacted],
        }
    return reads
