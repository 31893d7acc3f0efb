"""A paged read returns each row that matches throughout exactly once, whatever changes between its pages."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from postingengine.v1.account_pb2 import Account, AccountUpdate
from postingengine.v1.admin_service_pb2 import ListOpenRequest, ListOpenResponse
from postingengine.v1.finding_pb2 import (
    ListAccountsRequest,
    ListAccountsResponse,
    ListTransfersRequest,
    ListTransfersResponse,
)
from postingengine.v1.posting_service_pb2 import (
    CreateAccountsRequest,
    CreateAccountsResponse,
    UpdateAccountsRequest,
    UpdateAccountsResponse,
)
from tests.equality.cluster import ROUTER, Layout, cluster
from tests.equality.play import id_of, name_of, outcome_of
from tests.support.router.paging import TWO, Caller, lived

PAGES_MAX = 40
CUSTOMERS = ("a", "h", "stays", "b")
"""In the order of a search: three accounts of group 0 by name, then one of group 1. Resharding moves "a" and "h"."""
FOUR_GROUPS = Layout(4, (("a", 0), ("b", 1), ("h", 2), ("c", 3)))
PAYEES = "bbbbbhhc"
HOLDS = [f"t{number}" for number in range(len(PAYEES))]


class Clerk(Caller):
    """Creates, renames and searches named accounts."""

    async def create_customers(self) -> None:
        await self.play([])
        self.versions = dict.fromkeys(CUSTOMERS, 1)
        accounts = [Account(id=id_of(account), ledger=1, name=f"customer {account}") for account in CUSTOMERS]
        await self.ask(CreateAccountsRequest(accounts=accounts), CreateAccountsResponse, ROUTER)

    async def rename(self, account: str, name: str) -> None:
        version = self.versions[account]
        update = AccountUpdate(
            id=id_of(f"u{account}{version}"), account=id_of(account), ledger=1, expected_version=version, name=name
        )
        response = await self.ask(UpdateAccountsRequest(updates=[update]), UpdateAccountsResponse, ROUTER)
        assert outcome_of(response.results[0]) == "ACCOUNT_UPDATED"
        self.versions[account] += 1

    async def search(self, page_token: str = "", pages: int = PAGES_MAX) -> tuple[list[str], str]:
        """Read pages of one account each; return the accounts and the next page token."""
        accounts = list[str]()
        for _ in range(pages):
            request = ListAccountsRequest(name="customer *", page_size=1, page_token=page_token)
            page = await self.ask(request, ListAccountsResponse, ROUTER)
            accounts += [name_of(account.state.account.id) for account in page.accounts]
            if not (page_token := page.next_page_token):
                break
        return accounts, page_token


def run_with_customers(scenario: Callable[[Clerk], Awaitable[None]]) -> None:
    with cluster(1, TWO) as simulated:
        clerk = Clerk(simulated)
        simulated.loop.run_until_complete(clerk.create_customers())
        simulated.loop.run_until_complete(scenario(clerk))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("reshards", [False, True])
def test_a_search_by_name_neither_repeats_nor_skips_renamed_accounts(reshards: bool) -> None:
    async def scenario(clerk: Clerk) -> None:
        first, token = await clerk.search(pages=1)
        await clerk.rename("a", "customer z")
        await clerk.rename("h", "customer 1")
        if reshards:
            await clerk.say("grow 0")
        await clerk.rename("h", "customer 2")
        await clerk.rename("stays", "customer 0")
        rest, _ = await clerk.search(token)
        assert sorted(first + rest) == sorted(CUSTOMERS)
        by_new_names = ["stays", "b", "h", "a"] if reshards else ["stays", "h", "a", "b"]
        assert await clerk.search() == (by_new_names, "")

    run_with_customers(scenario)


def test_a_search_by_name_omits_an_account_that_no_longer_matches() -> None:
    async def scenario(clerk: Clerk) -> None:
        _, token = await clerk.search(pages=1)
        await clerk.rename("h", "supplier h")
        assert await clerk.search(token) == (["stays", "b"], "")

    run_with_customers(scenario)


async def release_while_paging(caller: Caller, request: Any, response_type: Any, field: str) -> list[str]:
    """Reserve for payees in several groups, then list the holds and release the last hold of each page."""
    await caller.say(" ; ".join(f"reserve a {payee} 1 id={hold}" for hold, payee in zip(HOLDS, PAYEES, strict=True)))
    await caller.say("wait 1")
    listed = list[str]()
    for _ in range(PAGES_MAX):
        page = await caller.ask(request, response_type, ROUTER)
        holds = [name_of(getattr(hold, "transfer", hold).id) for hold in getattr(page, field)]
        listed += holds
        if not page.next_page_token:
            return listed
        for hold in holds[-1:]:
            await caller.say(f"release a {PAYEES[HOLDS.index(hold)]} id=end{hold} of={hold}")
        request.page_token = page.next_page_token
    raise AssertionError(f"the list did not end: {listed}")


@pytest.mark.long
@pytest.mark.parametrize("page_size", [1, 3])
@pytest.mark.parametrize("newest_first", [False, True])
def test_transfer_search_for_open_reservations_keeps_paging_after_a_listed_one_is_released(
    page_size: int, newest_first: bool
) -> None:
    request = ListTransfersRequest(account=id_of("a"), open_holds=True, page_size=page_size, newest_first=newest_first)
    listed = lived(
        FOUR_GROUPS,
        "account c",
        lambda caller: release_while_paging(caller, request, ListTransfersResponse, "transfers"),
    )
    assert sorted(listed) == HOLDS


@pytest.mark.long
def test_open_reservation_pagination_continues_after_a_listed_reservation_is_released() -> None:
    request = ListOpenRequest(groups=[0], page_size=2)
    listed = lived(
        FOUR_GROUPS, "account c", lambda caller: release_while_paging(caller, request, ListOpenResponse, "reservations")
    )
    assert sorted(listed) == HOLDS
