"""Tests that one `pip install` from a wheel or git URL is enough to make the README's payment in an empty environment.

The install must also work next to a service whose folders have the same names as the engine's.
"""

import re
import subprocess
import sys
from pathlib import Path
from zipfile import ZipFile

import numba
import pytest

from deploy.release import Release, build_python_client
from postingengine.testing import Engine
from tests.install.environments import INSTALL_S_MAX, ROOT, Environment, repository_in, service_in

pytestmark = pytest.mark.long

PAID = "service service service POSTED\nRESULT_STATUS_POSTED False\n"
ASKED = re.compile(r"search for versions of ([\w.-]+)")
"""What pip says of each name that it asks an index for."""
SOURCE_PACKAGES = ("posting-engine", "posting-engine-client", "pysyncobj", "nkeys", "nats-py", "standardwebhooks")
FIXTURE = """
from postingengine import Account


def test_it_runs(posting_engine):
    client = posting_engine.client()
    client.create_account(Account(1, ledger=posting_engine.ledger("EUR")))
    assert client.balance(1).posted == 0
"""


def names_asked_for(told: str) -> set[str]:
    names = set(ASKED.findall(told))
    assert "numba" in names
    return names


def test_server_wheel_alone_is_enough_to_run_the_engine_and_pytest_fixture(server_wheel: str, tmp_path: Path) -> None:
    (metadata,) = (name for name in ZipFile(server_wheel).namelist() if name.endswith(".dist-info/METADATA"))
    assert f"Requires-Dist: numba=={numba.__version__}" in ZipFile(server_wheel).read(metadata).decode()
    copies = [name for name in ZipFile(server_wheel).namelist() if name.endswith("postingengine/aio.py")]
    assert len(copies) == 1
    environment, service = Environment(tmp_path / "environment"), service_in(tmp_path / "service")
    assert not {name for name in names_asked_for(environment.install(server_wheel, "pytest")) if "posting" in name}
    with environment.up(service) as (address, said):
        assert "Compiling" not in said
        assert environment.run("python", "pay.py", address, cwd=service) == PAID
        assert "12.50" in environment.run("posting-engine", "balance", "1", "--server", address, cwd=service)
        load = ("--rate", "50", "--duration", "1", "--warm-up", "0", "--accounts", "10", "--report", "bench.html")
        output = environment.run("posting-engine", "bench", "--server", address, "--yes", *load, cwd=service)
        assert "The money adds up" in output
    (service / "test_fixture.py").write_text(FIXTURE)
    assert "1 passed" in environment.run("python", "-m", "pytest", "-q", cwd=service)


def test_server_installs_from_a_git_url_and_announces_kernel_compilation_once(tmp_path: Path) -> None:
    url = repository_in(tmp_path / "repository")
    environment, service = Environment(tmp_path / "environment"), service_in(tmp_path / "service")
    told = environment.install(url, environment={"POSTING_ENGINE_NOT_COMPILED": "1"})
    assert not {name for name in names_asked_for(told) if "posting" in name}
    cache = environment.link_kernels(except_module="memtable")
    with environment.up(service) as (address, said):
        assert any(cache.glob("kernel-*/memtable.*"))
        assert said.count("Compiling the engine's kernels into") == 1
        assert environment.run("python", "pay.py", address, cwd=service) == PAID


def test_client_package_pays_and_includes_readme_and_license_but_no_server_code(tmp_path: Path) -> None:
    url = repository_in(tmp_path / "repository")
    release, service = Release(tmp_path / "repository", tmp_path / "wheels"), service_in(tmp_path / "service")
    build_python_client(release)
    (wheel,) = release.output.glob("*.whl")
    looks = (
        "from importlib.metadata import files, metadata; from importlib.util import find_spec; import postingengine;"
        "print(bool(metadata('posting-engine-client').get_payload()),"
        "any(file.name == 'LICENSE' for file in files('posting-engine-client')),"
        "[name for name in ('engine', 'router', 'cli', 'posting_engine', 'numba') if find_spec(name)])"
    )
    for number, source in enumerate((str(wheel), f"{url}#subdirectory=client")):
        environment = Environment(tmp_path / f"environment{number}")
        environment.install(source)
        assert environment.run("python", "-c", looks, cwd=tmp_path / "wheels") == "True True []\n"
        with Engine() as engine:
            assert environment.run("python", "pay.py", engine.address, cwd=service) == PAID


def test_lowest_allowed_dependency_versions_work(tmp_path: Path) -> None:
    """What else a service has may bind it to old ones."""
    environment, service = Environment(tmp_path / "environment"), service_in(tmp_path / "service")
    lowest = [str(Path(sys.executable).with_name("uv")), "pip", "install", "--resolution", "lowest-direct"]
    # A newer Python gets the lowest versions that have wheels for it.
    lowest += ["--only-binary=:all:", *(f"--no-binary={name}" for name in SOURCE_PACKAGES)]
    target = ["--python", str(environment.bin / "python"), str(ROOT / "client")]
    subprocess.run([*lowest, *target], check=True, timeout=INSTALL_S_MAX)
    with Engine() as engine:
        assert environment.run("python", "pay.py", engine.address, cwd=service) == PAID
    subprocess.run(
        [*lowest, *target[:2], f"{ROOT}[console,relay,nats,kafka,parquet]"], check=True, timeout=INSTALL_S_MAX
    )
    looks = (
        "import apps.console.command, apps.gateway.server, apps.relay.postgres, apps.relay.webhook, apps.relay.parquet"
    )
    environment.run("python", "-c", f"import sys; sys.path.insert(0, {str(ROOT)!r}); {looks}", cwd=tmp_path)
