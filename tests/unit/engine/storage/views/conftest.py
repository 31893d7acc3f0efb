"""Fixtures for the tests of the read models."""

from collections.abc import Iterator

import pytest

from tests.support.storage.views import use_tiny_pages


@pytest.fixture(scope="module", params=[False, True], ids=["unpaged", "tiny pages"])
def paging(request: pytest.FixtureRequest) -> Iterator[None]:
    """Run a module's tests twice: with all runs in the manifest, and with nearly all runs in pages."""
    with pytest.MonkeyPatch.context() as monkeypatch:
        if request.param:
            use_tiny_pages(monkeypatch)
        yield
