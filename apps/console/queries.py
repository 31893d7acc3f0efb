"""What the search, and the pages about one account or transfer, ask of the cluster: all at once.

What a silent group keeps back is named.
"""

import itertools
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final, NamedTuple, TypeVar

from google.protobuf.message import Message

from apps.common.account_names import IDS_PER_CALL_MAX
from apps.common.cluster_reader import ClusterReader
from apps.common.connection import STALE, Server, names_missing_group
from apps.common.reconciliation import PairState, ReusedPair, findings, fitting_cut
from apps.common.references import TEXT_PREFIX, Reference, either_of
from apps.common.transfer_history import Funds, funds_at_refusal
from apps.common.values import NS_PER_S, NS_PER_US, id_text, parse_id
from apps.console.visitors import ANYBODY, Visitor
from engine.core.roles import Role
from engine.exit_codes import EngineStopped, ExitCode
from postingengine.ids import NAME_PREFIX
from postingengine.texts import REFERENCE_BYTES_MAX, fault_in
from postingengine.v1.account_pb2 import Account as AccountMessage
from postingengine.v1.account_pb2 import AccountAnswer
from postingengine.v1.admin_service_pb2 import GroupAudit
from postingengine.v1.finding_pb2 import (
    ListAccountsRequest,
    ListAccountsResponse,
    ListTransfersRequest,
    ListTransfersResponse,
)
from postingengine.v1.history_pb2 import GetTransferHistoryRequest, GetTransferHistoryResponse
from postingengine.v1.posting_service_pb2 import (
    GetAccountsRequest,
    GetAccountsResponse,
    GetTransfersRequest,
    GetTransfersResponse,
    ListEntriesRequest,
    ListEntriesResponse,
)
from postingengine.v1.statement_pb2 import Entry
from postingengine.v1.transfer_pb2 import StoredTransfer
from postingengine.v1.types_pb2 import Consistency

# The end of a statement: servers list entries from the oldest on, so that the time where its last page begins is looked
# for.

LINES_MIN: Final = 50
LINES_MAX: Final = 1000
SPANS_S: Final = (1, 60, 3600, 86_400, 30 * 86_400)
"""How far to look back for lines, until there are enough; then to the beginning."""
MOMENT_NS: Final = 1000 * NS_PER_US
"""What was booked within so long is read whole, however much it is."""


Ask = Callable[[str, ListEntriesRequest, ListEntriesResponse], Callable[[], ListEntriesResponse]]
"""Asks an rpc; what is returned waits for the answer, which is the third argument where a group keeps it back."""


class _KeptBack(Exception):
    """The account's group does not answer."""


def last_lines(ask: Ask, account: bytes, until_ns: int, consistency: Consistency | None) -> tuple[list[Entry], bool]:
    """Return a statement's last lines before a time (0: now), oldest first, and whether they are all; none where the
    account's group does not answer."""
    end_ns = until_ns or time.time_ns() + NS_PER_S  # the engine's clock may be ahead
    nothing = ListEntriesResponse()

    def read(span_ns: int, token: str = "") -> ListEntriesResponse:
        request = ListEntriesRequest(
            account=account,
            from_time=end_ns - span_ns,
            to_time=until_ns,
            page_size=LINES_MAX,
            page_token=token,
            consistency=consistency,
        )
        found = ask("ListEntries", request, nothing)()
        if found is nothing:
            raise _KeptBack
        return found

    try:
        return _last_lines(read, end_ns)
    except _KeptBack:
        return [], False


def _last_lines(read: Callable[..., ListEntriesResponse], end_ns: int) -> tuple[list[Entry], bool]:
    few_ns = 0
    for span_ns in (*(one * NS_PER_S for one in SPANS_S if one * NS_PER_S < end_ns), end_ns):
        found = read(span_ns)
        if _are_enough(found):
            break
        few_ns = span_ns
    while found.next_page_token and span_ns - few_ns > MOMENT_NS:  # the newest are on a later page: look less far back
        middle_ns = (few_ns + span_ns) // 2
        nearer = read(middle_ns)
        if _are_enough(nearer):
            found, span_ns = nearer, middle_ns
        else:
            few_ns = middle_ns
    lines = list(found.entries)
    while found.next_page_token:
        found = read(span_ns, found.next_page_token)
        lines += found.entries
    return lines, span_ns == end_ns


def _are_enough(found: ListEntriesResponse) -> bool:
    return bool(found.next_page_token) or len(found.entries) >= LINES_MIN


FOUND_MAX: Final = 100
SHOWN_LINES: Final = 50
HOLDS_MAX: Final = 100
NAMES_S: Final = 0.4
"""While a group is away, the descriptions of accounts are waited for so long."""
QUESTIONS: Final = 32
"""At a time, by all who have a page open."""

Answer = TypeVar("Answer", bound=Message)


class Wanted(NamedTuple):
    """What somebody typed into the search box."""

    id: bytes
    """Empty if it can be none."""
    references: tuple[Reference, ...]
    name: str = ""
    """That an account may have."""

    @classmethod
    def read(cls, query: str) -> "Wanted":
        """Take it for all that it may be; raises ValueError if that is nothing."""
        text = query.removeprefix(TEXT_PREFIX)
        fault = fault_in(text, "what you look for", REFERENCE_BYTES_MAX)
        try:
            id = parse_id(query)
        except ValueError:
            if fault is not None or not text:
                raise
            return cls(b"", (Reference(reference_text=text),), text)
        return cls(id, either_of(Reference(id), query), query.removeprefix(NAME_PREFIX))


class NothingFound(Exception):
    """Nobody knows such an id; one sentence."""


class Found(NamedTuple):
    """What an id stands for."""

    transfers: list[StoredTransfer]
    """With this id: more than one if two groups posted under it."""
    accounts: list[AccountAnswer]
    with_reference: list[StoredTransfer]
    accounts_with_reference: list[AccountAnswer]
    parties: dict[bytes, AccountMessage]
    """The payers and payees of the transfers, by id."""
    is_partial: bool
    """Whether some of it may lack, as a group did not answer."""

    @property
    def is_empty(self) -> bool:
        """Whether nobody told anything."""
        return not any(self[:4])

    @property
    def only(self) -> str:
        """Return the path of the page of what was found, if it is one thing."""
        if self.is_partial or self.with_reference or self.accounts_with_reference:
            return ""
        pages = [f"/transfer/{id_text(one.transfer.id)}" for one in self.transfers[:1]]
        pages += [f"/account/{id_text(one.state.account.id)}" for one in self.accounts]
        return pages[0] if len(pages) == 1 else ""


class Account(NamedTuple):
    """An account with the end of its statement."""

    answer: AccountAnswer | None
    lines: list[Entry]
    """Oldest first."""
    are_lines_told: bool
    """Else there may be others, and none is known."""
    shown: list[Entry]
    """The last of them."""
    earlier_ns: int
    """Where the page before ends; 0: nothing is earlier."""
    holds: list[StoredTransfer]
    more_holds: bool
    """Whether there are more than these, the oldest."""
    others: dict[bytes, AccountMessage]
    """The accounts on the other side of what is shown, by id, as far as anybody told."""
    is_partial: bool


class Transfer(NamedTuple):
    """A transfer with its life."""

    stored: list[StoredTransfer]
    life: GetTransferHistoryResponse
    funds: list[Funds | None]
    """What the payer of each had, where that explains a refusal."""
    accounts: dict[bytes, AccountMessage]
    """Payer and payee by id, as far as anybody told."""
    is_partial: bool


class Reading:
    """Reads by a server that is given with each question."""

    def __init__(self) -> None:
        self._pool = ThreadPoolExecutor(QUESTIONS, "reading")

    def close(self) -> None:
        """End its threads."""
        self._pool.shutdown(wait=False, cancel_futures=True)

    def found(
        self,
        visitor: Visitor,
        server: Server,
        leaders: Sequence[Server],
        wanted: Wanted,
        consistency: Consistency | None,
    ) -> Found:
        """Look for whatever has an id or a reference.

        leaders: the replicas that lead, for when a group has none: by reference a router finds all, or nothing.
        """
        ask, ids = (
            _Questions(self._pool, server, visitor, is_partial=consistency is not None),
            [wanted.id] if wanted.id else [],
        )
        one_transfer = GetTransfersRequest(ids=ids, consistency=consistency)
        one_account = GetAccountsRequest(ids=ids, consistency=consistency)
        transfers = [ask("GetTransfers", one_transfer, GetTransfersResponse()) for _ in ids]
        accounts = [ask("GetAccounts", one_account, GetAccountsResponse()) for _ in ids]
        so_called = ListAccountsRequest(name=wanted.name, page_size=FOUND_MAX, consistency=consistency)
        so_called.return_partial_success = ask.is_partial
        named = ask("ListAccounts", so_called, ListAccountsResponse())
        referring = _referring([ask], wanted.references, None)
        if ask.is_partial:
            each = [_Questions(self._pool, one, visitor) for one in leaders]
            referring = _referring(each, wanted.references, STALE)
        stored = [one for answer in transfers for one in ask.stored(answer())]
        told = [one for answer in accounts for one in ask.known(answer())]
        # A group of a version without names passes over the one that is sought.
        told += [one for one in ask.known(named()) if one.state.account.name]
        known = {one.state.account.id: one for one in told}
        transfers_shown = [one.transfer for one in (*stored, *referring[0])]
        sides = {side for one in transfers_shown for side in (one.debit_account, one.credit_account)}
        parties = readable_by(visitor, self.accounts(server, sides, is_partial=ask.is_partial))
        return Found(stored, list(known.values()), *referring, parties, ask.is_partial)

    def accounts(self, server: Server, ids: Iterable[bytes], *, is_partial: bool) -> dict[bytes, AccountMessage]:
        """Return accounts by id, for their names. Pass the result through `readable_by` before showing it.

        Accounts that cannot be read are left out, because a page is still useful with ids in place of names.
        `is_partial` says that a group is unavailable, which shortens the wait.
        """
        wanted = sorted(set(filter(any, ids)))
        batches = (wanted[start : start + IDS_PER_CALL_MAX] for start in range(0, len(wanted), IDS_PER_CALL_MAX))
        try:
            return _Questions(self._pool, server, ANYBODY, is_partial=is_partial).named(batches)
        except EngineStopped:
            return {}

    def transfer(self, visitor: Visitor, server: Server, wanted: bytes, consistency: Consistency | None) -> Transfer:
        """Read a transfer, and what became of it in each group."""
        ask = _Questions(self._pool, server, visitor, is_partial=consistency is not None)
        request = GetTransferHistoryRequest(id=wanted, consistency=consistency)
        life = ask("GetTransferHistory", request, GetTransferHistoryResponse())
        asked = GetTransfersRequest(ids=[wanted], consistency=consistency)
        stored = ask.stored(ask("GetTransfers", asked, GetTransfersResponse())())
        if not stored and not ask.is_partial:
            raise NothingFound("nothing is stored under this id: the transfer never arrived")
        sides = {side for one in stored for side in (one.transfer.debit_account, one.transfer.credit_account)}
        told = life()
        ask.is_partial |= bool(told.missing)
        funds = [funds_at_refusal(server, one, told, consistency) for one in stored]
        return Transfer(stored, told, funds, ask.named([side] for side in sides), ask.is_partial)

    def account(
        self, visitor: Visitor, server: Server, wanted: bytes, until_ns: int, consistency: Consistency | None
    ) -> Account:
        """Read an account, and its statement back from a time (0: now), as far as a page shows it."""
        ask = _Questions(self._pool, server, visitor, is_partial=consistency is not None)
        asked = GetAccountsRequest(ids=[wanted], consistency=consistency, with_buckets=True)
        holding = ListTransfersRequest(account=wanted, open_holds=True, page_size=HOLDS_MAX, consistency=consistency)
        answer = ask("GetAccounts", asked, GetAccountsResponse())
        holds = ask("ListTransfers", holding, ListTransfersResponse())
        known = ask.known(answer())
        if not known and not ask.is_partial:
            raise NothingFound("there is no account of this id")
        lines, is_whole = last_lines(ask, wanted, until_ns, consistency) if known else ([], False)
        # A page ends between two moments, never between two lines of one: the next would begin behind both.
        first_ns = lines[-SHOWN_LINES].timestamp if len(lines) > SHOWN_LINES else 0
        shown = [one for one in lines if one.timestamp >= first_ns]
        earlier_ns = 0 if not shown or (is_whole and len(shown) == len(lines)) else shown[0].timestamp
        answered, others = known[0] if known else None, sorted({one.counter_account for one in shown})
        named = ask.named([others] if others else [])
        held = holds()
        held_now, more_holds = list(held.transfers), bool(held.next_page_token)
        told = bool(lines) or is_whole
        return Account(answered, lines, told, shown, earlier_ns, held_now, more_holds, named, ask.is_partial)


def readable_by(visitor: Visitor, accounts: Mapping[bytes, AccountMessage]) -> dict[bytes, AccountMessage]:
    """Return the accounts that a visitor may read. An auditor without the read role sees ids, but no names."""
    ledgers = visitor.ledgers(Role.READ)
    return {id: account for id, account in accounts.items() if ledgers is None or account.ledger in ledgers}


class _Questions:
    """To one server, side by side. Who is denied an answer is told so; that a part is away is noted."""

    def __init__(self, pool: ThreadPoolExecutor, server: Server, visitor: Visitor, *, is_partial: bool = False) -> None:
        self._pool, self._server, self._visitor = pool, server, visitor
        self.is_partial = is_partial
        """Whether a group kept something back, or may know less than was answered."""

    def __call__(self, rpc: str, request: Message, nothing: Answer) -> Callable[..., Answer]:
        """Ask; what is returned waits for the answer, at most so many seconds as it is given, if any. That is `nothing`
        where a group keeps it back."""
        asked: Future[Answer] = self._pool.submit(self._server.ask, getattr(self._server.posting, rpc), request)

        def answer(within_s: float | None = None) -> Answer:
            try:
                found = asked.result(within_s)
            except TimeoutError:
                self.is_partial = True
                return nothing
            except EngineStopped as stopped:
                if stopped.code not in (ExitCode.INCOMPLETE, ExitCode.UNREACHABLE):
                    raise
                self.is_partial = True
                return nothing
            self._visitor.require(rpc, found)
            return found

        return answer

    def stored(self, answer: GetTransfersResponse) -> list[StoredTransfer]:
        """Return the transfers that were found."""
        self.is_partial |= any(names_missing_group(one.fault) for one in answer.transfers)
        found = (one for one in answer.transfers if one.HasField("stored"))
        return [stored for one in found for stored in (one.stored, *one.duplicates)]

    def named(self, asked: Iterable[Sequence[bytes]]) -> dict[bytes, AccountMessage]:
        """Return accounts by id, for their descriptions; each question is answered, or not, by itself."""
        within_s = NAMES_S if self.is_partial else None
        requests = [GetAccountsRequest(ids=ids, consistency=STALE) for ids in asked]
        answers = [self("GetAccounts", one, GetAccountsResponse()) for one in requests]
        return {one.state.account.id: one.state.account for answer in answers for one in self.known(answer(within_s))}

    def known(self, answer: GetAccountsResponse | ListAccountsResponse) -> list[AccountAnswer]:
        """Return the accounts that were found."""
        self.is_partial |= any(names_missing_group(one.fault) for one in answer.accounts)
        return [one for one in answer.accounts if one.HasField("state")]


def _referring(
    questions: Iterable[_Questions], references: Sequence[Reference], consistency: Consistency | None
) -> tuple[list[StoredTransfer], list[AccountAnswer]]:
    """Return the transfers, newest first, and the accounts with one of these references; each once, though several
    servers may tell of it."""
    asked = []
    for ask, reference in itertools.product(questions, references):
        transfers = ListTransfersRequest(
            **reference._asdict(), with_refusals=True, newest_first=True, page_size=FOUND_MAX, consistency=consistency
        )
        accounts = ListAccountsRequest(**reference._asdict(), page_size=FOUND_MAX, consistency=consistency)
        listing = ask("ListTransfers", transfers, ListTransfersResponse())
        asked.append((listing, ask("ListAccounts", accounts, ListAccountsResponse())))
    found = [one for listed, _ in asked for one in listed().transfers]
    found.sort(key=lambda one: (one.outcome != 0, one.timestamp))  # who decided it knows how it ended
    each = sorted({one.transfer.id: one for one in found}.values(), key=lambda one: -one.timestamp)
    return each[:FOUND_MAX], [one for _, listed in asked for one in listed().accounts if one.HasField("state")]


# Whether the books are right: what `audit` and `reconcile` find, for a page.


class Books(NamedTuple):
    """The books of the groups that answered."""

    at_ns: int
    """When they were read."""
    findings: list[str]
    """What is wrong: a sentence each."""
    missing: list[str]
    """Why a group's books are not among them: likewise."""
    audits: list[GroupAudit]
    pairs: list[PairState]
    reused: list[ReusedPair]

    def of(self, ledgers: Collection[int]) -> "Books":
        """Return what is about some ledgers."""
        audits = []
        for one in self.audits:
            part = GroupAudit(read_at=one.read_at)
            part.trial_balances.extend(balance for balance in one.trial_balances if balance.ledger in ledgers)
            audits.append(part)
        return self._replace(
            findings=["Something is wrong: ask somebody who may audit all ledgers"] if self.findings else [],
            audits=audits,
            pairs=[one for one in self.pairs if one.ledger in ledgers],
            reused=[pair for pair in self.reused if pair[0].transfer.ledger in ledgers],
        )


def books_of(cluster: ClusterReader) -> Books:
    """Read them; raises `EngineStopped` if nobody answers."""
    cut = fitting_cut(cluster)
    pairs = cut.pairs
    return Books(
        time.time_ns(),
        [str(one) for one in findings(cluster, cut, pairs)],
        [f"Group {one.group} does not answer: its books are not among these" for one in cut.missing.values()],
        cut.audits,
        pairs,
        cut.reused,
    )
