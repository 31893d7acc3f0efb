"""The search box, which tries every meaning that a typed text can have."""

import asyncio
import re
from collections.abc import Awaitable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from apps.console.forms import parse_pairs, split_pairs, strip_pair
from apps.console.paging import Page
from apps.console.payment_lists import PaymentLister
from apps.console.reading import PageReader
from apps.console.visitors import ReadDenied
from engine.core.accounts.name_pattern import WILDCARD
from engine.core.roles import Role
from engine.exit_codes import ExitCode, require
from operations.common.references import Reference
from operations.common.values import id_of_name, id_text, parse_id
from postingengine.common.ids import NAME_PREFIX
from postingengine.common.spelling import TEXT_PREFIX
from postingengine.common.text_rules import fault_in
from postingengine.common.texts import NAME_BYTES_MAX, REFERENCE_BYTES_MAX
from postingengine.v1.account_pb2 import Account, AccountAnswer
from postingengine.v1.finding_pb2 import ListAccountsRequest, ListTransfersRequest
from postingengine.v1.transfer_pb2 import StoredTransfer

CUSTOMER_NUMBER: Final = re.compile(r"[0-9]{1,20}")


class SearchQuery(NamedTuple):
    """The meanings of a search box's text."""

    ids: Sequence[bytes] = ()
    references: Sequence[Reference] = ()
    names: Sequence[str] = ()
    """Account names, or patterns for them."""
    pairs: Sequence[Mapping[str, str]] = ()
    """The ways to read the text as metadata or annotations."""

    @classmethod
    def parse(cls, typed: str) -> SearchQuery:
        """Return the meanings of a text, with and without spaces and prefixes. Raises ValueError if it has none."""
        text = typed.strip()
        texts = [*dict.fromkeys((text, typed, text.removeprefix(TEXT_PREFIX)))]
        ids, pairs, parts = dict[bytes, None](), list[Mapping[str, str]](), split_pairs(text)
        for parse in (parse_id, id_of_name):
            with suppress(ValueError):
                ids[parse(text)] = None
        for candidate in ([typed], parts, [strip_pair(text)], map(strip_pair, parts)):
            with suppress(ValueError):
                if (parsed := parse_pairs(candidate)) not in pairs:
                    pairs.append(parsed)
        names = _select_valid(dict.fromkeys((*texts, text.removeprefix(NAME_PREFIX))), NAME_BYTES_MAX)
        if not (names or pairs):
            raise ValueError(fault_in(text, "the search text", NAME_BYTES_MAX) or "type something to search for")
        references = [Reference(reference_text=text) for text in _select_valid(texts, REFERENCE_BYTES_MAX)]
        return cls([*ids], [*references, *map(Reference, ids)], names, pairs)


def _select_valid(texts: Iterable[str], bytes_max: int) -> list[str]:
    return [text for text in texts if text and fault_in(text, "text", bytes_max) is None]


class SearchResults(NamedTuple):
    """The lists with matches, each with its title."""

    accounts: list[tuple[str, Page[AccountAnswer]]]
    transfers: list[tuple[str, Page[StoredTransfer]]]
    parties: dict[bytes, Account]
    """The payers and payees of the transfers, by id."""
    single_result_path: str
    """The path of the result's page if an id or a name has the only match, and otherwise ""."""


async def search(reader: PageReader, lister: PaymentLister, query: SearchQuery) -> SearchResults:
    """Find the transfers and accounts that match. A match that the visitor may not read counts as none."""
    may_read = reader.visitor.owner_rights is not None or reader.visitor.ledgers(Role.READ) != frozenset()
    require(may_read, ExitCode.REFUSED, "a search needs the read role: ask an administrator to grant it")
    filters: list[tuple[str, dict[str, Any]]] = [("reference", reference._asdict()) for reference in query.references]
    filters += [("metadata", {"metadata": pairs}) for pairs in query.pairs]
    account_filters = [*(("name", {"name": name}) for name in query.names), *filters]
    transfer_filters = [*(("annotation", {"annotations": pairs}) for pairs in query.pairs), *filters]
    account_lists, transfer_lists, id_accounts, id_transfers = await asyncio.gather(
        asyncio.gather(*(_find_accounts(reader, f"accounts{n}", *entry) for n, entry in enumerate(account_filters))),
        asyncio.gather(*(_find_transfers(lister, f"transfers{n}", *entry) for n, entry in enumerate(transfer_filters))),
        asyncio.gather(*(_unless_denied(reader.get_account(id)) for id in query.ids)),
        asyncio.gather(*(_unless_denied(reader.get_transfers("the transfer", [id])) for id in query.ids)),
    )
    accounts = [entry for found in account_lists for entry in found]
    transfers = [entry for found in transfer_lists for entry in found]
    listed_ids = {answer.state.account.id for _, page in accounts for answer in page.items}
    if with_id := [answer for answer in id_accounts if answer and answer.state.account.id not in listed_ids]:
        accounts.insert(0, ("Account with this id", reader.pager.slice("account", with_id)))
    if records := [record for found in id_transfers for record in found or ()]:
        await lister.payments.read_listed(records)
        transfers.insert(0, ("Transfer with this id", reader.pager.slice("transfer", records)))
    accounts += await _find_words(reader, query, is_last_resort=not (accounts or transfers))
    paths = {f"/account/{id_text(answer.state.account.id)}" for _, page in accounts for answer in page.items}
    paths |= {f"/transfer/{id_text(record.transfer.id)}" for _, page in transfers for record in page.items}
    lists: list[tuple[str, Page[Any]]] = [*accounts, *transfers]
    is_direct = not reader.gaps and all(
        title.endswith(("this id", "this name")) and not (page.first_link or page.next_link) for title, page in lists
    )
    parties = await reader.read_names(lister.list_accounts(record for _, page in transfers for record in page.items))
    return SearchResults(accounts, transfers, parties, paths.pop() if is_direct and len(paths) == 1 else "")


async def _find_words(
    reader: PageReader, query: SearchQuery, *, is_last_resort: bool
) -> list[tuple[str, Page[AccountAnswer]]]:
    """Search for a word in the names of accounts.

    This examines every name, so it runs only as a last resort. A number is the exception, because a customer's number
    can also be the id or the reference of something unrelated.
    """
    if not query.names or WILDCARD in (word := query.names[0]) or len(word.encode()) + 2 > NAME_BYTES_MAX:
        return []
    found, noun = [], "text in their name"
    if CUSTOMER_NUMBER.fullmatch(word):
        found = await _find_accounts(reader, "numbers", noun, {"name": WILDCARD + word})
    if is_last_resort and not found:
        found = await _find_accounts(reader, "words", noun, {"name": WILDCARD + word + WILDCARD})
    return found


async def _find_accounts(
    reader: PageReader, name: str, noun: str, fields: Mapping[str, Any]
) -> list[tuple[str, Page[AccountAnswer]]]:
    page = await _unless_denied(reader.list_accounts(name, f"accounts by {noun}", ListAccountsRequest(**fields)))
    return [] if page is None or page.is_empty else [(f"Accounts with this {noun}", page)]


async def _find_transfers(
    lister: PaymentLister, name: str, noun: str, fields: Mapping[str, Any]
) -> list[tuple[str, Page[StoredTransfer]]]:
    request = ListTransfersRequest(**fields, with_refusals=True, newest_first=True)
    page = await _unless_denied(lister.list_transfers(name, f"transfers by {noun}", request))
    return [] if page is None or page.is_empty else [(f"Transfers with this {noun}", page)]


async def _unless_denied[Result](read: Awaitable[Result]) -> Result | None:
    with suppress(ReadDenied):
        return await read
    return None
