"""Reads one page of a list. The gateway keeps no iterator, so that any gateway can serve the next page."""

from collections.abc import AsyncGenerator
from contextlib import aclosing

from postingengine import Page


async def read_first_page[Item](pages: AsyncGenerator[Page[Item]]) -> Page[Item]:
    """Return the first page of one of the client's iterators, or an empty last page if there is none."""
    async with aclosing(pages):
        return await anext(pages, Page[Item]())
