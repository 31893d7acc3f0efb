"""Tests that `help` lists every filter of the client methods that take filters as keyword arguments."""

from collections.abc import Callable
from typing import Any

import pytest

from postingengine import AsyncClient, Client
from postingengine.finding import AccountSearch, Search
from postingengine.following import Wanted


@pytest.mark.parametrize(
    ("method", "filters"),
    [
        (method, filters)
        for client in (AsyncClient, Client)
        for method, filters in (
            (client.find_transfers, Search),
            (client.find_accounts, AccountSearch),
            (client.events, Wanted),
        )
    ],
)
def test_client_method_docstrings_list_every_filter_argument(method: Callable[..., Any], filters: Any) -> None:
    unnamed = [name for name in filters.__annotations__ if f"`{name}`" not in (method.__doc__ or "")]
    assert unnamed == []
