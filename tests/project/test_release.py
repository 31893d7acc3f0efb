"""Tests the parts of `make release` that need no compiler. `tests/install` installs the release's wheel."""

import hashlib
import json
import re
import shutil
import tomllib
from pathlib import Path
from zipfile import ZipFile

import click
import pytest
from click.testing import CliRunner

from deploy import release
from deploy.release import VERSION
from tests.support.paths import ROOT

GO_MODULE = "git.example/payments/ledger"


def test_every_package_and_manifest_has_the_version_of_the_server() -> None:
    versions = {
        tomllib.loads((ROOT / "client/pyproject.toml").read_text())["project"]["version"],
        json.loads((ROOT / "client/typescript/package.json").read_text())["version"],
        json.loads((ROOT / "client/typescript/package-lock.json").read_text())["version"],
        re.findall(r"<version>(.+)</version>", (ROOT / "client/java/pom.xml").read_text())[0],
    }
    for page, pattern in (("README.md", r"This is version (\S+)\."), ("client/java/README.md", r"<version>(.+)</")):
        versions.add(re.findall(pattern, (ROOT / page).read_text())[0])
    for manifest in (ROOT / "deploy/kubernetes").rglob("*.yaml"):
        versions.update(re.findall(r"image: posting-engine:(\S+)", manifest.read_text()))
    assert versions == {VERSION}
    assert f"| {VERSION} |" in (ROOT / "UPGRADING.md").read_text()


def test_only_the_table_of_releases_names_commits() -> None:
    # A commit is a word of hexadecimal digits and letters, unless the word is part of a UUID, a version, a path or
    # an event id.
    commit = re.compile(r"(?<![\w+/.@-])(?=\d*[a-f])(?=[a-f]*\d)(?:[0-9a-f]{7,12}|[0-9a-f]{40})(?![\w-])")
    table_row = re.compile(r"^\| \d+\.\d+\.\d+ \|.*", re.MULTILINE)
    upgrading = ROOT / "UPGRADING.md"
    assert "f18ea56e" in commit.findall("".join(table_row.findall(upgrading.read_text())))
    patterns = ("*.md", "docs/**/*.md", "client/*.md", "client/*/*.md", "deploy/**/*.md", "monitoring/*.md")
    pages = {page: page.read_text() for pattern in patterns for page in ROOT.glob(pattern)}
    pages[upgrading] = table_row.sub("", pages[upgrading])
    named = {str(page.relative_to(ROOT)): commits for page, text in pages.items() if (commits := commit.findall(text))}
    assert not named, "name each release by its number in the table of UPGRADING.md"


def test_go_module_imports_itself_by_the_chosen_path_and_has_a_checksum(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def copy_go_client(folder: Path) -> Path:
        shutil.copytree(ROOT / "client/go", folder / "client/go")
        return folder

    monkeypatch.setattr(release, "copy_source", copy_go_client)
    result = CliRunner().invoke(release.main, ["go", "--offline", "--go-module", GO_MODULE, "--output", str(tmp_path)])
    assert result.exit_code == 0, result.output
    (package,) = tmp_path.glob("*.zip")
    checksum = hashlib.sha256(package.read_bytes()).hexdigest()
    assert (tmp_path / "SHA256SUMS").read_text() == f"{checksum}  {package.name}\n"
    with ZipFile(package) as archive:
        assert archive.read(f"{GO_MODULE}@v{VERSION}/go.mod").startswith(f"module {GO_MODULE}\n".encode())
        assert archive.read(f"{GO_MODULE}@v{VERSION}/go.sum") == (ROOT / "client/go/go.sum").read_bytes()
        sources = "".join(archive.read(name).decode() for name in archive.namelist() if name.endswith(".go"))
    imports = set(re.findall(r'^(?:\t|import )(?:\w+ )?"(\S+)"$', sources, re.MULTILINE))
    assert {GO_MODULE, f"{GO_MODULE}/v1", f"{GO_MODULE}/internal/blake2b"} <= imports
    assert not [path for path in imports if path.startswith("postingengine")]
    assert 'Domain == "postingengine"' in sources


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        (["--go-module", "ledger/client"], "host name with a dot"),
        (["--maven-group", "a</groupId>"], "separated by dots"),
        ([], "is not empty"),
    ],
)
def test_bad_options_are_rejected_before_anything_is_built(options: list[str], problem: str, tmp_path: Path) -> None:
    (tmp_path / "old.whl").touch()
    result = CliRunner().invoke(release.main, ["--output", str(tmp_path), *options])
    assert result.exit_code == 2
    assert problem in result.output


def test_a_failed_package_leaves_no_file_and_does_not_discard_the_others(tmp_path, monkeypatch):
    def build(inputs):
        (inputs.output / f"{inputs.output.name}.zip").touch()
        if inputs.output.name == "npm":
            raise click.ClickException("npm is not installed")

    monkeypatch.setattr(release, "copy_source", lambda folder: folder)
    monkeypatch.setattr(release, "BUILDERS", dict.fromkeys(("python", "npm", "go"), build))
    result = CliRunner().invoke(release.main, ["--output", str(tmp_path)])
    assert result.exit_code == 1
    assert "npm is not installed" in result.output and "ONLY='npm'" in result.output
    assert sorted(path.name for path in tmp_path.iterdir()) == ["SHA256SUMS", "go.zip", "python.zip"]


def test_the_manifest_is_the_first_entry_of_a_jar(tmp_path):
    (folder := tmp_path / "classes/META-INF").mkdir(parents=True)
    for name in ("LICENSE", "MANIFEST.MF"):
        (folder / name).touch()
    release._write_zip(tmp_path / "client.jar", folder.parent)
    with ZipFile(tmp_path / "client.jar") as jar:
        assert jar.namelist() == ["META-INF/MANIFEST.MF", "META-INF/LICENSE"]
