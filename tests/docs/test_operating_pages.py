"""The operating pages agree with the command line and the configuration that they describe."""

import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import click
import pytest

from cli.main import posting_engine
from engine.config import parse_config
from tests.support.manual.placeholders import fill_in
from tests.support.paths import ROOT

OPERATING: Final = ROOT / "docs" / "operating"
REFERENCE: Final = ROOT / "docs" / "reference"
PAGES: Final = [
    *sorted(OPERATING.glob("*.md")),
    ROOT / "docs" / "security.md",
    ROOT / "docs" / "performance.md",
    *(
        REFERENCE / f"{name}.md"
        for name in ("benchmarks", "chaos", "measurements", "operations", "overrides", "runbook")
    ),
    REFERENCE / "older-data.md",
    ROOT / "UPGRADING.md",
    ROOT / "CHANGELOG.md",
]
COMMAND: Final = re.compile(r"`posting-engine ([^`]+)`|^ *posting-engine (.+)$", re.MULTILINE)
OVERRIDE_FLAGS: Final = {
    "--anyway",
    "--change",
    "--checked",
    "--corrected",
    "--dated",
    "--force",
    "--gone",
    "--late",
    "--limit-exempt",
    "--no-outcomes",
    "--plain",
    "--repeated",
    "--tolerance",
    "--without-archive",
    "--yes",
}


def all_commands(command: click.Command = posting_engine, path: str = "") -> Iterator[tuple[str, set[str]]]:
    """Yield the name of each command, such as "match repair", with its flags."""
    yield path, {"--help", *(flag for param in command.params for flag in (*param.opts, *param.secondary_opts))}
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            subcommand = command.get_command(context, name)
            assert subcommand is not None
            yield from all_commands(subcommand, f"{path} {name}".strip())


@pytest.fixture(scope="module")
def flags_by_command() -> dict[str, set[str]]:
    found = dict(all_commands())
    found["match"] |= found["match files"]  # `files` is the default subcommand.
    return found


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_command_and_flag_in_the_operations_docs_exists_in_the_cli(
    page: Path, flags_by_command: dict[str, set[str]]
) -> None:
    for inline, in_block in COMMAND.findall(page.read_text().replace("\\\n", " ")):
        words = shlex.split(inline or in_block, comments=True)
        prefixes = (" ".join(words[:count]) for count in range(len(words), 0, -1))
        name = next((prefix for prefix in prefixes if prefix in flags_by_command), None)
        assert name is not None, words
        assert {word for word in words if word.startswith("--")} <= flags_by_command[name], words


def test_the_overrides_page_has_a_row_for_every_override_flag(flags_by_command: dict[str, set[str]]) -> None:
    first_cells = re.findall(r"^\| (`.+?`) \|", (REFERENCE / "overrides.md").read_text(), re.MULTILINE)
    documented = set(re.findall(r"`([a-z -]+?) (--[a-z-]+)`", " ".join(first_cells)))
    existing = {(name, flag) for name, flags in flags_by_command.items() if name != "match" for flag in flags}
    assert documented <= existing
    assert {(name, flag) for name, flag in existing if flag in OVERRIDE_FLAGS} <= documented


def test_the_store_limit_of_the_sizing_example_is_valid_and_large_enough() -> None:
    cluster, limits = (
        re.findall(r"```yaml\n(.+?)```", (OPERATING / name).read_text(), re.DOTALL)[0]
        for name in ("deploy.md", "sizing.md")
    )
    example = (ROOT / "docs/reference/measurements.md").read_text()
    (needed_gb,) = re.findall(r"\| Store limit, if you set one \|.+\| (\d+) GB \|", example)
    config = parse_config(fill_in(cluster + limits).encode(), folder=Path("/base"))
    assert config.limits.store_map_bytes_max >= int(needed_gb) * 10**9
