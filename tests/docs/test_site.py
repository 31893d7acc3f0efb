"""The manual builds as a site, and a broken link fails the build."""

import shutil
import subprocess
import sys

import pytest

from tests.support.paths import ROOT

pytestmark = pytest.mark.long


def build(folder):
    command = [sys.executable, "-m", "mkdocs", "build"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=600, check=False)


@pytest.fixture
def manual(tmp_path):
    shutil.copytree(ROOT / "docs", tmp_path / "docs")
    shutil.copy(ROOT / "mkdocs.yml", tmp_path)
    return tmp_path


def test_docs_site_builds_with_a_search_index(manual):
    result = build(manual)
    assert result.returncode == 0, result.stderr
    assert "chargeback" in (manual / ".build/site/search/search_index.json").read_text()


def test_a_link_to_a_missing_heading_fails_the_build(manual):
    with (manual / "docs/index.md").open("a") as page:
        page.write("\n[broken]" + "(tutorial.md#no-such-heading)\n")
    result = build(manual)
    assert result.returncode != 0
    assert "no-such-heading" in result.stderr
