"""Builds the Go and Java clients with their examples and conformance drivers, offline, against Debian's libraries.

A build is kept in `.build/clients` under a digest of its sources and toolchain, so that parallel test processes share
one build.
"""

import fcntl
import hashlib
import os
import shutil
import subprocess
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from pathlib import Path
from typing import Final

import pytest

from tests.support.paths import ROOT

GO_CLIENT: Final = ROOT / "client/go"
JAVA_CLIENT: Final = ROOT / "client/java"
DRIVERS: Final = ROOT / "tests/conformance/drivers"
JAVA_PROGRAMS: Final = (DRIVERS / "java/Driver.java", ROOT / "tests/integration/client/go_and_java/ClientChecks.java")
GO_SURFACE: Final = Path(__file__).with_name("go_surface")
BUILDS: Final = ROOT / ".build/clients"
BUILD_S_MAX: Final = 600

GO_LIBRARIES: Final = Path("/usr/share/gocode")
MAVEN_REPOSITORY: Final = Path("/usr/share/maven-repo")
GO_PACKAGES: Final = ("golang-go", "golang-github-golang-protobuf-1-5-dev", "golang-google-grpc-dev")
JAVA_PACKAGES: Final = (
    *("maven", "libmaven-compiler-plugin-java", "libmaven-resources-plugin-java", "libexec-maven-plugin-java"),
    *("junit5", "protobuf-compiler", "libgrpc-java", "libprotobuf-java", "libgoogle-common-protos-java"),
    *("libnetty-java", "libperfmark-java", "libgoogle-gson-java", "libanimal-sniffer-java"),
    *("libnetty-tcnative-java", "default-jdk-headless", "libprotobuf-dev"),
)
JARS: Final = (
    *("grpc-api", "grpc-context", "grpc-core", "grpc-netty", "grpc-protobuf", "grpc-protobuf-lite", "grpc-stub"),
    *("netty-buffer", "netty-codec", "netty-codec-http", "netty-codec-http2", "netty-codec-socks", "netty-common"),
    *("netty-handler", "netty-handler-proxy", "netty-resolver", "netty-transport", "netty-tcnative"),
    *("jctools-core", "gson", "guava", "perfmark-api", "proto-google-common-protos", "protobuf"),
)
# The programs are short-lived, so the optimizing compiler would cost more CPU than it saves.
JVM_OPTIONS: Final = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")
JAVAC: Final = ("javac", *(f"-J{option}" for option in JVM_OPTIONS))


@cache
def build_go() -> Path:
    """Return the folder with the programs `driver`, `surface` and the examples. Skip the test without a toolchain."""
    toolchain = require_packages(GO_PACKAGES)
    return build_once("go", toolchain, [GO_CLIENT, GO_SURFACE, *sorted(DRIVERS.glob("go/*.go"))], compile_go)


def compile_go(folder: Path) -> None:
    shutil.copytree(GO_CLIENT, folder / "src/postingengine")
    shutil.copytree(DRIVERS / "go", folder / "src/driver")
    shutil.copytree(GO_SURFACE, folder / "src/surface")
    run_go(folder, "build", "-o", f"{folder}/", "driver", "surface", "postingengine/examples/...")


def run_go(folder: Path, *arguments: str, also_in: Path | None = None) -> str:
    """Run the go command in a build folder. It uses a GOPATH, because Debian does not ship libraries as modules."""
    roots = ":".join(str(root) for root in (folder, also_in, GO_LIBRARIES) if root)
    environment = {"GOPATH": roots, "GO111MODULE": "off", "GOPROXY": "off", "GOFLAGS": ""}
    return run_tool(["/usr/bin/go", *arguments], folder, environment | {"CGO_ENABLED": "0"})


@cache
def build_java() -> Path:
    """Return the folder with the classes of the client, `Driver` and `Checkout`. Skip the test without a toolchain."""
    toolchain = require_packages(JAVA_PACKAGES)
    sources = [JAVA_CLIENT / "pom.xml", JAVA_CLIENT / "src", JAVA_CLIENT / "examples", *JAVA_PROGRAMS]
    return build_once("java", toolchain, [*sources, ROOT / "proto/postingengine"], compile_java) / "target/classes"


def compile_java(folder: Path) -> None:
    shutil.copytree(JAVA_CLIENT, folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("target"))
    options = ["-Ddebian", f"-Dmaven.repo.local={MAVEN_REPOSITORY}", f"-Dcontract.directory={ROOT / 'proto'}"]
    run_tool(["mvn", "--offline", "--batch-mode", *options, "compile"], folder, {"MAVEN_OPTS": " ".join(JVM_OPTIONS)})
    classes, programs = folder / "target/classes", [*JAVA_PROGRAMS, folder / "examples/Checkout.java"]
    run_tool([*JAVAC, "-cp", class_path(classes), "-d", str(classes), *map(str, programs)], folder, {})
    # Debian's Netty needs this library for TLS, but looks for it under a name that Debian does not install.
    (tls_library,) = Path("/usr/lib").glob("*/jni/libnetty-tcnative.so")
    shutil.copy(tls_library, classes / "libnetty_tcnative.so")


def java_command(main_class: str) -> list[str]:
    """Return the command line that runs `Driver`, `ClientChecks` or `Checkout`."""
    classes = build_java()
    return ["java", *JVM_OPTIONS, f"-Djava.library.path={classes}", "-cp", class_path(classes), main_class]


def class_path(classes: Path) -> str:
    return ":".join([str(classes), *(f"/usr/share/java/{name}.jar" for name in JARS)])


def require_packages(names: tuple[str, ...]) -> str:
    """Return the versions of Debian packages as one text, or skip the test if a package is missing."""
    if shutil.which("dpkg-query") is None:
        pytest.skip(f"this system is not Debian, so it does not have the package {names[0]}")
    command = ["dpkg-query", "--show", "--showformat=${Package} ${db:Status-Status} ${Version}\\n", *names]
    listing = subprocess.run(command, capture_output=True, text=True, timeout=BUILD_S_MAX, check=False).stdout
    installed = {line.split()[0] for line in listing.splitlines() if line.split()[1] == "installed"}
    if missing := [name for name in names if name not in installed]:
        pytest.skip(f"Debian packages are missing, which `make debian` installs: {', '.join(missing)}")
    return listing


def build_once(language: str, toolchain: str, sources: Iterable[Path], compile_into: Callable[[Path], None]) -> Path:
    """Return the language's build folder, after rebuilding it if the sources or the toolchain have changed."""
    digest = hashlib.sha256(f"{ROOT} {toolchain}".encode())
    for source in (*sources, Path(__file__)):
        for path in sorted(filter(Path.is_file, (source, *source.rglob("*")))):
            digest.update(bytes(path) + path.read_bytes())
    folder = BUILDS / language
    stamp = folder / f"{digest.hexdigest()}.stamp"
    BUILDS.mkdir(parents=True, exist_ok=True)
    with (BUILDS / f"{language}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not stamp.exists():
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()
            compile_into(folder)
            stamp.touch()
    return folder


def run_tool(command: list[str], folder: Path, environment: Mapping[str, str]) -> str:
    """Run a program and return its output. Fail the test if the program fails."""
    process = subprocess.run(
        command,
        cwd=folder,
        env={**os.environ, **environment},
        capture_output=True,
        text=True,
        timeout=BUILD_S_MAX,
        check=False,
    )
    assert process.returncode == 0, f"{' '.join(command)}\n{process.stdout}{process.stderr}"
    return process.stdout
