"""Generates the Python and Go code for the protobuf contracts, and checks their style and compatibility.

There are two contracts. `postingengine.v1` is public, and its code ships with the client. `engine.peer.v1` is internal
to nodes and routers. Run `python proto/contract.py COMMAND` with one of these commands:

- `generate` writes `client/postingengine/v1` and `engine/peer/v1`. It also writes `client/go/v1` if protoc's Go plugins
  are installed, which `make debian` does.
- `check` fails if the Python code is out of date, buf's lint rules are violated, or a contract is incompatible with
  `proto/baseline.binpb`.
- `baseline` records the current contracts as the baseline that later changes must not break.
- `export` writes the public contract and its imports to `.build/contract`, for other languages' generators.

All commands work offline, because the Google imports come from googleapis-common-protos and buf is given compiled
descriptors.
"""

import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from google.protobuf.descriptor_pb2 import (
    EnumDescriptorProto,
    FileDescriptorProto,
    FileDescriptorSet,
    MethodDescriptorProto,
    ServiceDescriptorProto,
)
from google.rpc import status_pb2

PROTO: Final = Path(__file__).resolve().parent
ROOT: Final = PROTO.parent
PACKAGE: Final = Path("postingengine/v1")
PEER_PACKAGE: Final = Path("engine/peer/v1")
OUTPUT_FOLDERS: Final = {PACKAGE: Path("client"), PEER_PACKAGE: Path()}
"""The repository folder under which each package's generated code is written."""
IMPORTED: Final = (Path("google/rpc/status.proto"), Path("google/rpc/error_details.proto"))
"""The Google files that define faults and their details, which `export` includes."""
EXPORTED: Final = ROOT / ".build" / "contract"
BASELINE: Final = PROTO / "baseline.binpb"
GOOGLE_INCLUDE_FOLDER: Final = Path(status_pb2.__file__).resolve().parents[2]
"""The include folder in which googleapis-common-protos installs google/rpc/status.proto."""
OUTCOMES: Final = "outcomes.py"
GENERATED: Final = ("*_pb2.py", "*_pb2.pyi", "*_pb2_grpc.py", "*_pb2_grpc.pyi", OUTCOMES)
BUF_SECONDS_MAX: Final = 60
RUNTIME_VERSION_PATTERN: Final = re.compile(r"(?<=_runtime_version\.Domain\.PUBLIC,\n)    \d+,\n    \d+,\n    \d+,\n")
RUNTIME_MIN: Final = "    6,\n    31,\n    1,\n"
"""The oldest protobuf runtime that the client supports, written into the generated version check.

protoc demands its own version, although its output for these contracts also works on older runtimes. `tests/install`
verifies this version.
"""
GO_FOLDER: Final = ROOT / "client" / "go" / "v1"
GO_PLUGINS: Final = ("protoc-gen-go", "protoc-gen-go-grpc")
GO_SERVICE_FILES: Final = (PACKAGE / "posting_service.proto", PACKAGE / "admin_service.proto")
"""The Go module holds the code of these files and their imports."""
GO_PROTOC_VERSION_PATTERN: Final = re.compile(r"^// (\t|- )protoc +\S+\n", re.MULTILINE)


OUTCOME_HEAD: Final = '''\
"""The outcomes of requests. Generated from the contract by proto/contract.py: do not edit."""

from enum import IntEnum


class Outcome(IntEnum):
    """The permanent outcome of a request. A retry with the same id and fields returns the same outcome.

    The number gives the class: 1-9 success; 10-39 the id was already used with different fields; 40-59 refused because
    of the request; 60-99 because of an account; 100-129 because of the original reservation or transfer; 130-149
    because of the chain; 150-199 refusals of account commands.
    """

'''
OUTCOME_TAIL: Final = '''
    @classmethod
    def _missing_(cls, value: object) -> "Outcome | None":
        """Create a member `OUTCOME_<number>` for an outcome that a newer engine added."""
        if not isinstance(value, int) or not 0 <= value <= 0xFFFF:
            return None
        member = int.__new__(cls, value)
        member._name_, member._value_ = f"OUTCOME_{value}", value
        return cls._value2member_map_.setdefault(value, member)  # type: ignore[return-value]

    def __reduce_ex__(self, _: object) -> tuple[type, tuple[int]]:
        """Pickle the member by number, because another process may not know a newer engine's outcomes."""
        return type(self), (self.value,)
'''


class ContractError(Exception):
    """Raised if a contract fails to compile or fails a check. The message may be a tool's output."""


def protoc(contract: Path, *options: str) -> None:
    """Run protoc on all contract files. Raise `ContractError` with its output if it fails."""
    compile_files(contract, tuple(OUTPUT_FOLDERS), *options)


def compile_files(contract: Path, packages: tuple[Path, ...], *options: str) -> None:
    """Run protoc over the .proto files of some packages."""
    files = sorted(str(path) for package in packages for path in (contract / package).glob("*.proto"))
    command = [
        sys.executable,
        "-m",
        "grpc_tools.protoc",
        f"-I{contract}",
        f"-I{GOOGLE_INCLUDE_FOLDER}",
        *options,
        *files,
    ]
    run(command)


def run(command: list[str]) -> None:
    """Run a tool to completion. Raise `ContractError` with its output if it fails."""
    process = subprocess.run(command, capture_output=True, text=True, timeout=BUF_SECONDS_MAX, check=False)
    if process.returncode:
        raise ContractError((process.stdout + process.stderr).strip())


def compile_image(contract: Path, folder: Path) -> Path:
    """Compile the contracts and their imports into one descriptor set for buf, and return its path."""
    path = folder / "image.binpb"
    protoc(contract, "--include_imports", "--include_source_info", f"--descriptor_set_out={path}")
    return path


def generate(contract: Path, root: Path) -> None:
    """Write the Python code of the contracts below `root`, replacing what was generated there before."""
    files = list(descriptors(contract))
    for package, home in OUTPUT_FOLDERS.items():
        generate_package(contract, package, root / home, [file for file in files if is_in_package(file, package)])


def generate_package(contract: Path, package: Path, home: Path, files: list[FileDescriptorProto]) -> None:
    """Generate the Python code of one protobuf package below the folder `home`, replacing earlier generated files."""
    target = home / package
    target.mkdir(parents=True, exist_ok=True)
    for path in list_generated_files(target):
        path.unlink()
    compile_files(contract, (package,), f"--python_out={home}", f"--pyi_out={home}", f"--grpc_python_out={home}")
    for path in target.glob("*_pb2.py"):
        path.write_text(RUNTIME_VERSION_PATTERN.sub(RUNTIME_MIN, path.read_text()))
    for file in files:
        stub = home / stub_path(file)
        if file.service:
            stub.with_suffix(".pyi").write_text(stub_types(file, package))
        else:
            stub.unlink()
        for enum, comments in documented_enums(file):
            if enum.name == "Outcome":
                (target / OUTCOMES).write_text(outcome_module(enum, comments))


def find_missing_go_plugins() -> list[str]:
    """Return the names of protoc's Go plugins that are not on the PATH."""
    return [plugin for plugin in GO_PLUGINS if shutil.which(plugin) is None]


def generate_go(contract: Path) -> dict[str, str]:
    """Return the Go code of the services and their messages, by file name."""
    imports = {file.name: file.dependency for file in descriptors(contract)}
    names = [path.as_posix() for path in GO_SERVICE_FILES]
    for name in names:
        names.extend(imported for imported in imports[name] if imported in imports and imported not in names)
    with tempfile.TemporaryDirectory() as folder:
        compile_files(contract, (), f"--go_out={folder}", f"--go-grpc_out={folder}", *names)
        # Without protoc's version in the header, an upgrade of grpcio-tools does not outdate the code.
        return {
            path.name: GO_PROTOC_VERSION_PATTERN.sub("", path.read_text())
            for path in (Path(folder) / PACKAGE).iterdir()
        }


def generate_all() -> None:
    """Write the Python code, and the Go code if its plugins are installed."""
    generate(PROTO, ROOT)
    if missing := find_missing_go_plugins():
        print(f"client/go/v1 was not generated, because {missing[0]} is missing: run 'make debian'.", file=sys.stderr)
        return
    sources = generate_go(PROTO)
    for path in GO_FOLDER.glob("*.pb.go"):
        path.unlink()
    for name, source in sources.items():
        (GO_FOLDER / name).write_text(source)


def is_in_package(file: FileDescriptorProto, package: Path) -> bool:
    """Return whether a compiled file belongs to the package."""
    return file.name.startswith(f"{package.as_posix()}/")


def list_generated_files(target: Path) -> list[Path]:
    """Return the generated files in a folder, sorted by name."""
    return sorted(path for pattern in GENERATED for path in target.glob(pattern))


def find_stale_files(contract: Path, root: Path) -> list[str]:
    """Return the names of the generated files below `root` that `generate` would write differently."""
    with tempfile.TemporaryDirectory() as folder:
        generate(contract, Path(folder))
        fresh_files = read_generated_files(Path(folder))
    current = read_generated_files(root)
    return sorted(name for name in fresh_files.keys() | current.keys() if fresh_files.get(name) != current.get(name))


def read_generated_files(root: Path) -> dict[str, bytes]:
    """Return the contents of the generated files below `root`, by file name."""
    return {
        path.name: path.read_bytes()
        for package, home in OUTPUT_FOLDERS.items()
        for path in list_generated_files(root / home / package)
    }


def buf(*arguments: str) -> None:
    """Run buf with `buf.yaml` on the public and the peer protobuf package.

    Raise `ContractError` with buf's output if a rule is violated.
    """
    binary = Path(sys.executable).parent / "buf"
    paths = [argument for package in OUTPUT_FOLDERS for argument in ("--path", str(package.parent))]
    run([str(binary), *arguments, "--config", str(PROTO / "buf.yaml"), *paths])


def lint(contract: Path) -> None:
    """Check the contracts against buf's lint rules."""
    with tempfile.TemporaryDirectory() as folder:
        buf("lint", str(compile_image(contract, Path(folder))))


def check_compatibility(contract: Path, baseline: Path = BASELINE) -> None:
    """Check that the contracts are backward compatible with `baseline`."""
    with tempfile.TemporaryDirectory() as folder:
        buf("breaking", str(compile_image(contract, Path(folder))), "--against", str(baseline))


def write_baseline(contract: Path, baseline: Path = BASELINE) -> None:
    """Record the current contracts as the compatibility baseline."""
    protoc(contract, "--include_imports", f"--descriptor_set_out={baseline}")


def descriptors(contract: Path) -> Iterator[FileDescriptorProto]:
    """Yield the descriptor of each .proto file in the public and the peer package, without third-party imports."""
    with tempfile.TemporaryDirectory() as folder:
        files = FileDescriptorSet.FromString(compile_image(contract, Path(folder)).read_bytes())
    yield from (file for file in files.file if any(is_in_package(file, package) for package in OUTPUT_FOLDERS))


def stub_path(file: FileDescriptorProto) -> str:
    """Return the path of the gRPC module that protoc writes for a file, even if the file has no services."""
    return file.name.removesuffix(".proto") + "_pb2_grpc.py"


def stub_types(file: FileDescriptorProto, package: Path) -> str:
    """Return the `.pyi` source for a file's servicers and stubs, which protoc does not generate."""
    module = f"{Path(file.name).stem}_pb2"
    head = [
        "# Generated from the contract by proto/contract.py: do not edit.",
        "from collections.abc import AsyncIterator, Awaitable",
        "from typing import overload, type_check_only",
        "",
        "import grpc",
        "import grpc.aio",
        "",
        f"from {package.as_posix().replace('/', '.')} import {module} as messages",
        "",
    ]
    return "\n".join(head + [line for service in file.service for line in service_types(service)])


def service_types(service: ServiceDescriptorProto) -> list[str]:
    """Return the `.pyi` lines for one service: its stub, asyncio stub, servicer and registration function."""
    name = service.name
    return [
        f"class {name}Stub:",
        "    @overload  # type: ignore[misc]",
        f"    def __new__(cls, channel: grpc.Channel) -> {name}Stub: ...",
        "    @overload",
        f"    def __new__(cls, channel: grpc.aio.Channel) -> {name}AsyncStub: ...",
        *(f"    {method.name}: grpc.{callable_type(method)}" for method in service.method),
        "",
        "@type_check_only",
        f"class {name}AsyncStub:",
        *(f"    {method.name}: grpc.aio.{callable_type(method)}" for method in service.method),
        "",
        f"class {name}Servicer:",
        *(line for method in service.method for line in servicer_method(method)),
        "",
        f"def add_{name}Servicer_to_server(",
        f"    servicer: {name}Servicer, server: grpc.Server | grpc.aio.Server",
        ") -> None: ...",
        "",
    ]


def callable_type(method: MethodDescriptorProto) -> str:
    """Return the type of a stub's method."""
    sides = (
        "Stream" if is_streaming else "Unary" for is_streaming in (method.client_streaming, method.server_streaming)
    )
    return f"{''.join(sides)}MultiCallable[{message(method.input_type)}, {message(method.output_type)}]"


def servicer_method(method: MethodDescriptorProto) -> list[str]:
    """Return the lines for one method of an asyncio servicer."""
    request, response = message(method.input_type), message(method.output_type)
    parameter = f"request_iterator: AsyncIterator[{request}]" if method.client_streaming else f"request: {request}"
    return_type = f"AsyncIterator[{response}]" if method.server_streaming else f"Awaitable[{response}]"
    return [
        f"    def {method.name}(",
        f"        self, {parameter}, context: grpc.aio.ServicerContext[{request}, {response}]",
        f"    ) -> {return_type}: ...",
    ]


def message(type_name: str) -> str:
    """Return the name by which a generated `.pyi` stub refers to a protobuf message from its own .proto file."""
    return f"messages.{type_name.rsplit('.', 1)[-1]}"


def documented_enums(file: FileDescriptorProto) -> Iterator[tuple[EnumDescriptorProto, dict[int, str]]]:
    """Yield each enum of a file with the comments of its values, by value index."""
    enum_field, value_field = FileDescriptorProto.ENUM_TYPE_FIELD_NUMBER, EnumDescriptorProto.VALUE_FIELD_NUMBER
    for enum_index, enum in enumerate(file.enum_type):
        yield (
            enum,
            {
                location.path[3]: location.leading_comments.strip()
                for location in file.source_code_info.location
                if list(location.path[:3]) == [enum_field, enum_index, value_field] and len(location.path) == 4
            },
        )


def outcome_module(enum: EnumDescriptorProto, comments: dict[int, str]) -> str:
    """Return the source of the Python `Outcome` enum, without protobuf's `OUTCOME_` prefix."""
    lines = OUTCOME_HEAD.splitlines()
    for index, value in enumerate(enum.value):
        comment = " ".join(comments[index].split())
        lines += [f"    {value.name.removeprefix('OUTCOME_')} = {value.number}", f'    """{comment}"""']
    return "\n".join([*lines, *OUTCOME_TAIL.splitlines(), ""])


def export(contract: Path, folder: Path) -> None:
    """Replace the contents of `folder` with the public contract and all the files that it imports."""
    shutil.rmtree(folder, ignore_errors=True)
    public_files = [path.relative_to(contract) for path in (contract / PACKAGE).glob("*.proto")]
    for source, names in ((contract, public_files), (GOOGLE_INCLUDE_FOLDER, IMPORTED)):
        for name in names:
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source / name, folder / name)
    print(folder)


def check() -> None:
    """Run all checks, and raise `ContractError` at the first failure."""
    names = find_stale_files(PROTO, ROOT)
    if names:
        raise ContractError(f"The generated code is not current ({', '.join(names)}): run 'make proto'.")
    lint(PROTO)
    check_compatibility(PROTO)


COMMANDS: Final[dict[str, Callable[[], None]]] = {
    "generate": generate_all,
    "check": check,
    "baseline": lambda: write_baseline(PROTO),
    "export": lambda: export(PROTO, EXPORTED),
}


def main(arguments: list[str]) -> int:
    """Run the named command and return the exit status."""
    if len(arguments) != 1 or arguments[0] not in COMMANDS:
        print(f"usage: python proto/contract.py {'|'.join(COMMANDS)}", file=sys.stderr)
        return 2
    try:
        COMMANDS[arguments[0]]()
    except ContractError as error:
        print(error, file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
