"""Finds the changes in the Go, Java and TypeScript clients that can break a program of an earlier release.

A release's source comes from the repository's history. It is compiled against today's generated code, whose own
compatibility `proto/contract.py` checks.
"""

import re
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Final

import pytest

from tests.support.clients.builds import BUILD_S_MAX, JAVAC, build_go, build_java, class_path, run_go, run_tool
from tests.support.paths import ROOT

TYPESCRIPT_HELPERS: Final = """
type Takes<Target, Source extends Target> = [Target, Source];
// Methods become properties, because TypeScript compares the parameters of methods only loosely.
type Members<Class> = {
  [Name in keyof Class]: Class[Name] extends (...values: infer Values) => infer Result
    ? (...values: Values) => Result extends Class ? "a view" : Result
    : Class[Name];
};
"""


def unpack_release(commit: str, path: str, folder: Path) -> Path:
    """Write one directory of a commit into `folder`. Skip the test if the clone does not have the commit."""
    command = ["git", "archive", f"{commit}:{path}"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, timeout=BUILD_S_MAX, check=False)
    if archive.returncode:
        pytest.skip(f"this clone has no commit {commit}: run `git fetch --unshallow`")
    folder.mkdir(parents=True)
    subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, timeout=BUILD_S_MAX, check=True)
    return folder


def find_go_breaks(commit: str, folder: Path) -> set[str]:
    """Return the lost facts, and the new methods that a struct would inherit by embedding a released type."""
    source = unpack_release(commit, "client/go", folder / "src/released")
    for path in source.rglob("*.go"):
        path.write_text(re.sub(r'"postingengine/(internal/|v1")', r'"released/\1', path.read_text()))
    released, today = _describe_go(folder, "released"), _describe_go(folder, "postingengine")
    types = {line.split()[1] for line in released if line.startswith("type ")}
    # No interface of the standard library can match a method of the client that takes a context.
    methods = [line for line in today - released if line.startswith("method ") and "func[context.Context" not in line]
    names = {line.split()[1].lstrip("*") for line in methods}
    return {f"lost {' '.join(line.split()[:2])}" for line in released - today} | {
        f"promotes {name}" for name in names if name.partition(".")[0] in types
    }


def _describe_go(folder: Path, package: str) -> set[str]:
    export_file = run_go(build_go(), "list", "-export", "-f", "{{.Export}}", package, also_in=folder).strip()
    return set(run_tool([str(build_go() / "surface"), export_file], folder, {}).splitlines())


def find_java_breaks(commit: str, folder: Path) -> set[str]:
    """Return the lost declarations, and the new abstract methods of released types."""
    sources = unpack_release(commit, "client/java/src/main/java", folder / "source").rglob("*.java")
    run_tool([*JAVAC, "-cp", class_path(build_java()), "-d", "classes", *map(str, sources)], folder, {})
    released, today = _describe_java(folder / "classes"), _describe_java(build_java())
    types = {name for name, _ in released}
    return {f"lost {name}: {fact}" for name, fact in released - today} | {
        f"requires {name}: {fact}" for name, fact in today - released if name in types and " abstract " in fact
    }


@cache
def _describe_java(classes: Path) -> frozenset[tuple[str, str]]:
    """Return the facts of each public type. One fact counts the components of a record, as its patterns do."""
    files = map(str, classes.glob("postingengine/*.class"))
    listing = run_tool(["javap", "-private", "-constants", *files], classes, {}).replace("postingengine.", "")
    facts = set()
    for header, name, body in re.findall(
        r"^(public .*?(?:class|interface) ([\w$]+).*) \{\n((?:  .*\n)*)", listing, re.M
    ):
        facts.add((name, header.replace("public final ", "public ")))
        facts |= {(name, member) for member in re.findall(r"^  ((?:public|protected) .*);", body, re.M)}
        if not header.startswith("public final "):
            facts.add((name, "can be extended"))
        if "extends java.lang.Record" in header:
            facts.add((name, f"{len(re.findall(r'^  private final ', body, re.M))} components"))
    return frozenset(facts)


def find_typescript_breaks(commits: tuple[str, ...], package: Path) -> dict[str, str]:
    """Return the compiler's message for each failed comparison. `package` is a copy of the built client."""
    checks: dict[str, str] = {}
    imports = ['import type * as today from "./src/index.js";']
    for commit in commits:
        source = unpack_release(commit, "client/typescript/src", package / commit)
        shutil.copy(package / "src/schema.json", source)
        imports.append(f'import type * as at{commit} from "./{commit}/index.js";')
        checks |= {f"{commit} {name}": check for name, check in _compare_exports(f"at{commit}", source)}
    return _compile_checks(package, checks, "\n".join([*imports, TYPESCRIPT_HELPERS]))


def _compare_exports(module: str, source: Path) -> Iterator[tuple[str, str]]:
    """Yield the name of each comparison, and a type that compiles only if the comparison holds."""
    code = "".join(path.read_text() for path in source.glob("*.ts"))
    for is_type, names in re.findall(r"^export (type )?\{(.*?)\}", (source / "index.ts").read_text(), re.M | re.S):
        for name in re.findall(r"\w+", names):
            arguments = "<string>" if re.search(rf"export (interface|type) {name}<", code) else ""
            old, new = f"{module}.{name}{arguments}", f"today.{name}{arguments}"
            if is_type:
                yield f"builds {name}", f"Takes<{new}, {old}>"
                yield f"reads {name}", f"Takes<{old}, {new}>"
                yield f"names the fields of {name}", f"Takes<keyof {new}, keyof {old}>"
            elif f"export class {name} " in code:
                yield f"uses {name}", f"Takes<Members<{old}>, Members<{new}>>"
                parameters = (f"ConstructorParameters<typeof {constructor}>" for constructor in (new, old))
                yield f"constructs {name}", f"Takes<{', '.join(parameters)}>"
            else:
                yield f"uses {name}", f"Takes<typeof {old}, typeof {new}>"


def _compile_checks(package: Path, checks: Mapping[str, str], preamble: str) -> dict[str, str]:
    lines = [f"type Check{number} = {check};" for number, check in enumerate(checks.values())]
    (package / "surface.ts").write_text("\n".join([*lines, preamble]))
    (package / "surface.json").write_text('{"extends": "./tsconfig.json", "include": ["surface.ts"]}')
    command = ["node_modules/.bin/tsc", "--noEmit", "--project", "surface.json"]
    process = subprocess.run(command, cwd=package, capture_output=True, text=True, timeout=BUILD_S_MAX, check=False)
    errors = re.findall(r"^surface\.ts\((\d+),\d+\): (.*(?:\n .*)*)", process.stdout, re.M)
    assert len(errors) == process.stdout.count("error TS"), process.stdout
    assert errors or not process.returncode, process.stderr
    return {list(checks)[int(line) - 1]: message for line, message in errors}
