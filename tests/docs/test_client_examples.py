"""Tests that the configuration and code examples in the manual work."""

import re
from pathlib import Path
from typing import Final

from engine.config import parse_config
from tests.support.manual.placeholders import fill_in
from tests.support.paths import ROOT

DOCS: Final = ROOT / "docs"


def test_documented_three_machine_config_is_valid() -> None:
    (text,) = re.findall(r"```yaml\n(.+?)```", (DOCS / "operating" / "deploy.md").read_text(), re.DOTALL)
    config = parse_config(fill_in(text).encode(), folder=Path("/base"))
    assert [replica.id for replica in config.groups[0].replicas] == ["a", "b", "c"]
    assert len(config.routers) == 2
