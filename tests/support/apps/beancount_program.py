"""Skips the tests that run Beancount if it is missing, because it has no wheel for every supported Python."""

from importlib.util import find_spec
from typing import Final

import pytest

needs_beancount: Final = pytest.mark.skipif(
    find_spec("beancount") is None, reason="Beancount is not installed: `make beancount` installs it"
)
