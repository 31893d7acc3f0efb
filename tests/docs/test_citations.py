"""Tests that every page, heading and numbered flaw that a project file cites exists in the project."""

import re
import subprocess
from functools import cache
from pathlib import Path
from typing import Final

import pytest

from tests.support.paths import ROOT

SUFFIXES: Final = {".py", ".md", ".toml", ".yml", ".txt", ".in", ".proto", ".c", ""}
GENERATED: Final = ("client/postingengine/v1/", "engine/peer/v1/")
PAGE: Final = re.compile(r"\b((?:docs/[\w/-]+|README|ARCHITECTURE|UPGRADING|CONTRIBUTING)\.md)(?:#([\w-]+))?")
LINK: Final = re.compile(r"\]\(([^)#\s]*)(?:#([\w-]+))?\)")
ELSEWHERE: Final = re.compile(
    r"\bDESIGN\b|\bSTYLE \d|\bPYSYNCOBJ\b|docs/decisions|\b[Dd]ecisions?\s+(?:(?:#|//)\s*)?\d+|\b[Ii]ssue #?\d+"
    r"|(?<!Raft )(?<!thesis )(?<!thesis\n)§"
)
"""Documents that are not in the project. Sections are those of the Raft paper and of its author's thesis."""
SOURCE_PATH: Final = re.compile(r"`((?:apps|bench|chaos|cli|engine|proto|router|tests)/[\w/]+(?:\.py|\.proto|/))[`:]")
FLAWS: Final = re.compile(r"\b[Ff]laws? (\d+(?:(?:, | and | to )\d+)*)")
FLAW_ROW: Final = re.compile(r"^(\d+)\. ", re.MULTILINE)


@cache
def texts() -> list[tuple[str, str]]:
    listed = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, check=False)
    if listed.returncode:
        pytest.skip("not a git work tree")
    found = []
    for name in listed.stdout.decode().split("\0"):
        path = ROOT / name
        is_ours = path != Path(__file__) and path.name != "LICENSE" and not name.startswith(GENERATED)
        if name and is_ours and path.is_file() and path.suffix in SUFFIXES:
            found.append((name, path.read_text()))
    return found


def headings(page: Path) -> set[str]:
    """Return the anchors of a page's headings."""
    lines = re.findall(r"^#+ (.+)$", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", line.lower()).replace(" ", "-") for line in lines}


def is_there(page: Path, heading: str) -> bool:
    return page.exists() and (not heading or heading in headings(page))


@pytest.mark.long
def test_no_file_cites_a_document_that_is_not_in_the_project() -> None:
    found = [f"{name}: {cited[0]}" for name, text in texts() for cited in ELSEWHERE.finditer(text)]
    assert not found, "\n".join(found)


def test_pages_and_headings_cited_in_source_files_exist() -> None:
    found = [
        f"{name}: {cited[0]}"
        for name, text in texts()
        for cited in PAGE.finditer(text)
        if not name.endswith(".md") and not is_there(ROOT / cited[1], cited[2] or "")
    ]
    assert not found, "\n".join(found)


def test_markdown_links_point_to_existing_pages_and_headings() -> None:
    found = [
        f"{name}: {cited[0]}"
        for name, text in texts()
        for cited in LINK.finditer(text)
        if name.endswith(".md") and not is_there((ROOT / name).parent / cited[1] if cited[1] else ROOT / name, cited[2])
    ]
    assert not found, "\n".join(found)


def test_raft_design_flaw_numbers_cited_in_source_are_listed_in_the_raft_package() -> None:
    known = set(FLAW_ROW.findall((ROOT / "engine/replication/raft/__init__.py").read_text()))
    cited = {
        (name, number)
        for name, text in texts()
        for flaws in FLAWS.finditer(text)
        for number in re.findall(r"\d+", flaws[1])
    }
    assert known
    assert not {(name, number) for name, number in cited if number not in known}


def test_cited_source_paths_exist() -> None:
    missing = [
        f"{name}: {citation[1]}"
        for name, text in texts()
        if not name.startswith(("tests/release/", "tests/golden/"))
        for citation in SOURCE_PATH.finditer(text)
        if not (ROOT / citation[1]).exists()
    ]
    assert not missing, "\n".join(missing)
