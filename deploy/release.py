"""Builds the packages of a release and their checksums into one folder. `make release` runs it. It publishes nothing.

The packages are built from a copy of the files that Git tracks, so that no stray file of a checkout is shipped.
"""

import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Final, NamedTuple
from zipfile import ZIP_DEFLATED, ZipFile, ZipInfo

import click

from engine.core.compiler.machine_code import find_cache_root

ROOT: Final = Path(__file__).resolve().parents[1]
VERSION: Final[str] = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
CLIENT: Final = "posting-engine-client"
CHECKOUT_NAME: Final = "postingengine"
"""The Go module path and the Maven group in a checkout."""
CHECKSUMS_FILE: Final = "SHA256SUMS"
COMMAND_S_MAX: Final = 3600
_GO_MODULE_PATTERN: Final = re.compile(rf"{CHECKOUT_NAME}|[a-z0-9-]+(\.[a-z0-9-]+)+(/[\w~-]+(\.[\w~-]+)*)*", re.ASCII)
_MAVEN_GROUP_PATTERN: Final = re.compile(r"[\w-]+(\.[\w-]+)*", re.ASCII)
_GO_IMPORT_PATTERN: Final = re.compile(rf'^(\t(?:\w+ )?"){CHECKOUT_NAME}((?:/[\w/]+)?")$', re.MULTILINE)


class Release(NamedTuple):
    """The inputs of one release build."""

    source: Path
    """A copy of the source, which the build may change."""
    output: Path
    go_module: str = CHECKOUT_NAME
    maven_group: str = CHECKOUT_NAME
    is_offline: bool = False
    """Whether Go's module proxy and Maven's repositories are out of reach."""


def copy_source(folder: Path) -> Path:
    """Copy the files that Git tracks into a folder, including their uncommitted changes, and return that folder."""
    for name in filter(None, _run(["git", "ls-files", "-z"], ROOT).split("\0")):
        if (ROOT / name).exists():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, folder / name)
    return folder


def build_server(release: Release) -> None:
    """Build the source archive, a wheel without kernels for any platform, and a wheel with this platform's kernels.

    The kernels come from the cache, which is safe because its keys cover the sources, the compiler and the processor.
    """
    _build_with_hatch(release.source, release.output, ("sdist", "wheel"), {"POSTING_ENGINE_NOT_COMPILED": "1"})
    environment = {
        "POSTING_ENGINE_NOT_COMPILED": "",
        "POSTING_ENGINE_PLATFORM_WHEEL": "1",
        "NUMBA_CACHE_DIR": str(find_cache_root()),
    }
    _build_with_hatch(release.source, release.output, ("wheel",), environment)


def build_python_client(release: Release) -> None:
    """Build the Python client's source archive and wheel."""
    _build_with_hatch(release.source / "client", release.output, ("sdist", "wheel"), {})


def build_npm_client(release: Release) -> None:
    """Build the TypeScript client's npm package."""
    folder = release.source / "client/typescript"
    shutil.copy(release.source / "LICENSE", folder)
    _run(["npm", "ci", "--no-audit", "--no-fund"], folder)
    _run(["npm", "run", "build"], folder)
    _run(["npm", "pkg", "delete", "private"], folder)  # That key only keeps a checkout from being published.
    _run(["npm", "pack", "--pack-destination", str(release.output)], folder)


def build_go_client(release: Release) -> None:
    """Build the Go client as a module zip, whose sources import each other by the release's module path."""
    folder = release.source / "client/go"
    _replace(folder / "go.mod", f"module {CHECKOUT_NAME}\n", f"module {release.go_module}\n")
    for path in (*folder.rglob("*.go"), folder / "README.md"):
        path.write_text(_GO_IMPORT_PATTERN.sub(rf"\g<1>{release.go_module}\g<2>", path.read_text()))
    if not release.is_offline:  # Fails if a downloaded dependency does not match go.sum.
        _run(["go", "mod", "tidy"], folder)
    _write_zip(release.output / f"{CLIENT}-go-{VERSION}.zip", folder, f"{release.go_module}@v{VERSION}/")


def build_java_client(release: Release) -> None:
    """Build the Java client's jar, its sources and its POM, under the release's Maven group."""
    folder = release.source / "client/java"
    _replace(folder / "pom.xml", f"<groupId>{CHECKOUT_NAME}</groupId>", f"<groupId>{release.maven_group}</groupId>")
    options = ["--offline", "-Ddebian", "-Dmaven.repo.local=/usr/share/maven-repo"] if release.is_offline else []
    _run(["mvn", "--batch-mode", *options, "compile"], folder)
    classes, name = folder / "target/classes", f"{CLIENT}-{VERSION}"
    (classes / "META-INF").mkdir(exist_ok=True)
    (classes / "META-INF/MANIFEST.MF").write_text(f"Manifest-Version: 1.0\nAutomatic-Module-Name: {CHECKOUT_NAME}\n")
    shutil.copy(folder / "LICENSE", classes / "META-INF")
    _write_zip(release.output / f"{name}.jar", classes)
    _write_zip(release.output / f"{name}-sources.jar", folder / "src/main/java")
    shutil.copy(folder / "pom.xml", release.output / f"{name}.pom")


def write_checksums(folder: Path) -> None:
    """Write the SHA-256 checksum of every package in a folder, in the format of `sha256sum --check`."""
    packages = sorted(path for path in folder.iterdir() if path.name != CHECKSUMS_FILE)
    lines = [f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.name}\n" for path in packages]
    (folder / CHECKSUMS_FILE).write_text("".join(lines))


def _build_with_hatch(project: Path, output: Path, targets: Iterable[str], environment: Mapping[str, str]) -> None:
    """Build in this environment, because an isolated build would compile the kernels with an unpinned Numba."""
    options = [f"--target={target}" for target in targets]
    _run([sys.executable, "-m", "hatchling", "build", f"--directory={output}", *options], project, environment)


def _replace(path: Path, old_text: str, new_text: str) -> None:
    content = path.read_text()
    if content.count(old_text) != 1:
        raise click.ClickException(f"{path.name} must contain {old_text!r} exactly once: update deploy/release.py")
    path.write_text(content.replace(old_text, new_text))


def _write_zip(path: Path, folder: Path, prefix: str = "") -> None:
    """Pack the files of a folder without their times, so that the same files always give the same checksum."""
    with ZipFile(path, "w") as archive:
        files = sorted(filter(Path.is_file, folder.rglob("*")))
        # Java's `JarInputStream` finds a manifest only in the first entry.
        for file in sorted(files, key=lambda file: file != folder / "META-INF/MANIFEST.MF"):
            entry = ZipInfo(prefix + file.relative_to(folder).as_posix())
            entry.external_attr = 0o100644 << 16
            archive.writestr(entry, file.read_bytes(), ZIP_DEFLATED)


def _run(command: list[str], folder: Path, environment: Mapping[str, str] | None = None) -> str:
    """Run a build tool and return its output. Raises `ClickException` with that output if the tool fails."""
    if shutil.which(command[0]) is None:
        raise click.ClickException(f"{command[0]} is not installed: install it, or omit its package with ONLY=")
    process = subprocess.run(
        command,
        cwd=folder,
        env={**os.environ, **(environment or {})},
        capture_output=True,
        text=True,
        timeout=COMMAND_S_MAX,
        check=False,
    )
    if process.returncode:
        raise click.ClickException(f"`{' '.join(command)}` failed:\n{process.stdout}{process.stderr}")
    return process.stdout


BUILDERS: Final[dict[str, Callable[[Release], None]]] = {
    "server": build_server,  # First, because its source archive must not contain the edits of the other builders.
    "python": build_python_client,
    "npm": build_npm_client,
    "go": build_go_client,
    "java": build_java_client,
}


@click.command()
@click.argument("packages", nargs=-1, type=click.Choice(list(BUILDERS)))
@click.option("--output", type=click.Path(file_okay=False, path_type=Path), required=True, help="An empty folder.")
@click.option("--go-module", default=CHECKOUT_NAME, help="Module path of the Go client.")
@click.option("--maven-group", default=CHECKOUT_NAME, help="Maven group of the Java client.")
@click.option("--offline", is_flag=True, help="Build the Java client with Debian's libraries, and trust go.sum.")
def main(packages: tuple[str, ...], output: Path, go_module: str, maven_group: str, offline: bool) -> None:
    """Build the named packages of this release, or all of them, and their checksums."""
    if not _GO_MODULE_PATTERN.fullmatch(go_module):
        raise click.UsageError(f"the Go module path must be a host name with a dot, and a path; got {go_module!r}")
    if not _MAVEN_GROUP_PATTERN.fullmatch(maven_group):
        raise click.UsageError(f"the Maven group must be names that are separated by dots; got {maven_group!r}")
    if output.exists() and any(output.iterdir()):
        raise click.UsageError(f"{output} is not empty, and its files would be mixed into this release: delete it")
    output.mkdir(parents=True, exist_ok=True)
    failed_packages = []
    with tempfile.TemporaryDirectory() as folder:
        source = copy_source(Path(folder, "source"))
        for name, build in BUILDERS.items():
            if name in packages or not packages:
                click.echo(f"Building the {name} packages of version {VERSION}.")
                release = Release(source, Path(folder, name), go_module, maven_group, offline)
                release.output.mkdir()
                try:
                    build(release)
                except (click.ClickException, subprocess.TimeoutExpired, OSError) as error:
                    click.echo(f"The {name} packages failed: {error}", err=True)
                    failed_packages.append(name)
                else:
                    shutil.copytree(release.output, output, dirs_exist_ok=True)
    if any(output.iterdir()):
        write_checksums(output)
        click.echo((output / CHECKSUMS_FILE).read_text(), nl=False)
    if failed_packages:
        raise click.ClickException(
            f"{output} is missing the packages that failed above: fix the cause, and build them into another "
            f"RELEASE_FOLDER with ONLY='{' '.join(failed_packages)}'"
        )


if __name__ == "__main__":
    main()
