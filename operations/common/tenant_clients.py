"""Clients for commands that keep their state under derived ids, and that a tenant may run.

Such a command looks up ids that are not in use yet, which a tenant is normally denied. These clients return None for
every account and transfer that the tenant may not read.
"""

from functools import partialmethod
from typing import Any

from postingengine import AsyncClient, Client


class TenantClient(Client):
    """A blocking client of a caller with roles for owners."""

    accounts: Any = partialmethod(Client.accounts, hidden_as_missing=True)
    balances: Any = partialmethod(Client.balances, hidden_as_missing=True)
    transfers: Any = partialmethod(Client.transfers, hidden_as_missing=True)


class AsyncTenantClient(AsyncClient):
    """An asyncio client of a caller with roles for owners."""

    accounts: Any = partialmethod(AsyncClient.accounts, hidden_as_missing=True)
    balances: Any = partialmethod(AsyncClient.balances, hidden_as_missing=True)
    transfers: Any = partialmethod(AsyncClient.transfers, hidden_as_missing=True)
