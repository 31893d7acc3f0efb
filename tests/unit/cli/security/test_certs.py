"""Tests that `posting-engine certs` creates, renews and revokes certificates, and that nodes explain invalid ones."""

import contextlib
import datetime
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from cli.main import posting_engine
from engine.config import ClusterConfig, SecurityConfig
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.tls.certificates import (
    CONSOLE,
    certificate_paths,
    client_name,
    load_security,
    node_name,
    router_name,
)
from operations.common.cluster_file import DEFAULT_LEDGERS, FILE_NAME, ClusterShape, write_new_cluster
from operations.common.credentials import select_credentials
from operations.local_cluster import certificates
from operations.local_cluster.security import secure_cluster
from tests.support.manual.runbook import advised

NAMES = ("node-0-a", "node-0-b", "router-0", "console", "client-operator")


@pytest.fixture
def config(tmp_path: Path) -> ClusterConfig:
    return write_new_cluster(tmp_path, DEFAULT_LEDGERS, ClusterShape(1, 2))


def certs(folder: Path, *arguments: str) -> Result:
    return CliRunner().invoke(posting_engine, ["certs", "--folder", str(folder), *arguments])


def stems(folder: Path, suffix: str) -> set[str]:
    return {path.stem for path in (folder / "certificates").glob(f"*{suffix}")}


def test_runbook_command_renews_expiring_certificates(tmp_path: Path, config: ClusterConfig) -> None:
    certs(tmp_path, "--client", "shop", "--days", "1")
    assert (
        CliRunner().invoke(posting_engine, [*advised("CertificateExpires"), "--folder", str(tmp_path)]).exit_code == 0
    )
    assert "Nothing was made" in certs(tmp_path).output


@pytest.mark.long
def test_certs_creates_all_certificates_and_keeps_existing_ones(tmp_path: Path, config: ClusterConfig) -> None:
    said = certs(tmp_path, "--client", "shop")
    assert f"Write `security: {{}}` into {tmp_path / FILE_NAME}" in said.output
    assert stems(tmp_path, ".pem") == {*NAMES, "client-shop", "ca"}
    before = (tmp_path / "certificates" / "node-0-a.pem").read_bytes()
    assert "Nothing was made" in certs(tmp_path).output
    assert (tmp_path / "certificates" / "node-0-a.pem").read_bytes() == before
    assert f"Made {len(NAMES) + 1} files" in certs(tmp_path, "--renew", "--days", "29").output
    assert f"Made {len(NAMES) + 1} files" in certs(tmp_path).output, "they would have expired soon, the shop's too"
    assert (tmp_path / "certificates" / "node-0-a.pem").read_bytes() != before
    secure = secure_cluster(tmp_path / FILE_NAME)
    assert isinstance(secure.security, SecurityConfig)
    for name in (node_name(0, "a"), node_name(0, "b"), router_name(0), CONSOLE):
        assert load_security(secure, name) is not None


def test_certificates_signed_by_an_external_ca_are_accepted(tmp_path: Path, config: ClusterConfig) -> None:
    company = tmp_path / "company"
    write_new_cluster(company, DEFAULT_LEDGERS, ClusterShape(1, 1))
    certs(company)
    authority = x509.load_pem_x509_certificate((company / "certificates" / "ca.pem").read_bytes())
    signer = load_pem_private_key((company / "certificates" / "ca.key").read_bytes(), None)
    assert "have them signed" in certs(tmp_path, "--requests").output
    folder = tmp_path / "certificates"
    assert stems(tmp_path, ".csr") == stems(tmp_path, ".key") == set(NAMES)
    now = datetime.datetime.now(datetime.UTC)
    for name in NAMES:
        asked = x509.load_pem_x509_csr((folder / f"{name}.csr").read_bytes())
        built = (
            x509.CertificateBuilder(authority.subject, asked.subject, asked.public_key(), x509.random_serial_number())
            .not_valid_before(now)
            .not_valid_after(now + datetime.timedelta(days=1))
        )
        for extension in asked.extensions:
            built = built.add_extension(extension.value, extension.critical)
        (folder / f"{name}.pem").write_bytes(built.sign(signer, SHA256()).public_bytes(Encoding.PEM))  # type: ignore[arg-type]
    (folder / "ca.pem").write_bytes((company / "certificates" / "ca.pem").read_bytes())
    assert load_security(secure_cluster(tmp_path / FILE_NAME), node_name(0, "a")) is not None


@pytest.mark.parametrize(
    ("broken", "sentence"),
    [
        (lambda folder: (folder / "node-0-a.pem").unlink(), "node-0-a.pem cannot be read"),
        (lambda folder: (folder / "node-0-a.key").chmod(0o644), "other users can read: run `chmod 600"),
        (lambda folder: (folder / "router-0.key").replace(folder / "node-0-a.key"), "pass a PEM certificate and its"),
        (lambda folder: (folder / "ca.pem").write_text("nothing"), "is not a CA certificate in PEM format"),
        (
            lambda folder: [(folder / f"node-0-b.{one}").replace(folder / f"node-0-a.{one}") for one in ("pem", "key")],
            "/node/0/b, not spiffe://",
        ),
    ],
)
def test_invalid_node_certificate_fails_with_a_specific_reason(tmp_path: Path, config: ClusterConfig, broken, sentence):
    secure = secure_cluster(tmp_path / FILE_NAME)
    broken(tmp_path / "certificates")
    with pytest.raises(EngineStopped, match=sentence) as stopped:
        load_security(secure, node_name(0, "a"))
    assert stopped.value.code is ExitCode.CONFIG_INVALID


def test_empty_security_section_is_rejected(tmp_path: Path, config: ClusterConfig) -> None:
    with (tmp_path / FILE_NAME).open("a") as file:
        file.write("\nsecurity:\n")
    with pytest.raises(EngineStopped, match="security"):
        secure_cluster(tmp_path / FILE_NAME)


def test_revoked_certificate_is_added_to_the_crl_and_can_be_reissued(tmp_path: Path, config: ClusterConfig) -> None:
    certs(tmp_path, "--client", "shop")
    folder = tmp_path / "certificates"
    before = {name: (folder / f"{name}.pem").read_bytes() for name in ("client-shop", "node-0-a")}
    for name in ("client/shop", "node/0/a"):
        output = certs(tmp_path, "--revoke", name).output
        assert f"{name} is revoked on machines that have {folder / 'revoked.pem'}" in output
    listed = {one.serial_number for one in x509.load_pem_x509_crl((folder / "revoked.pem").read_bytes())}
    assert listed == {x509.load_pem_x509_certificate(one).serial_number for one in before.values()}
    assert "Made 2 files" in certs(tmp_path, "--client", "shop").output
    assert (folder / "client-shop.pem").read_bytes() != before["client-shop"]
    with pytest.raises(EngineStopped, match="by its file name, such as client/shop"):
        CliRunner().invoke(
            posting_engine, ["certs", "--folder", str(tmp_path), "--revoke", "nobody"], catch_exceptions=False
        )


def test_concurrent_revocations_are_not_lost_and_can_be_repeated(
    tmp_path: Path, config: ClusterConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    certs(tmp_path, "--client", "shop")
    folder, write, both = tmp_path / "certificates", certificates.write_pem_file, threading.Barrier(2)

    def once_both_have_read(path: Path, data: bytes) -> Path:
        with contextlib.suppress(threading.BrokenBarrierError):
            both.wait(0.1)
        return write(path, data)

    monkeypatch.setattr(certificates, "write_pem_file", once_both_have_read)
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda name: certificates.revoke(folder, config.cluster_id, [name]), ("client/shop", "router/0")))
    assert len(x509.load_pem_x509_crl((folder / "revoked.pem").read_bytes())) == 2
    (folder / "revoked.pem").unlink()
    assert "refuses its own router/0 until `posting-engine certs`" in certs(tmp_path, "--revoke", "router/0").output
    assert len(x509.load_pem_x509_crl((folder / "revoked.pem").read_bytes())) == 1


def test_revocation_covers_all_earlier_certificates_of_the_client(tmp_path: Path, config: ClusterConfig) -> None:
    """A thief has the one that was there before it was renewed, and that has not expired."""
    folder, serials = tmp_path / "certificates", set[int]()
    for _ in range(3):
        certs(tmp_path, "--client", "shop", "--renew")
        serials.add(x509.load_pem_x509_certificate((folder / "client-shop.pem").read_bytes()).serial_number)
    certs(tmp_path, "--revoke", "client/shop")
    listed = [one.serial_number for one in x509.load_pem_x509_crl((folder / "revoked.pem").read_bytes())]
    assert sorted(listed) == sorted(serials) and len(serials) == 3
    certs(tmp_path, "--client", "shop")
    certs(tmp_path, "--revoke", "client/shop")
    assert len(list(x509.load_pem_x509_crl((folder / "revoked.pem").read_bytes()))) == 4


@pytest.mark.long
def test_certs_command_renews_certificates_near_expiry_or_all_of_them_with_the_renew_option(
    tmp_path: Path, config: ClusterConfig
) -> None:
    certs(tmp_path, "--client", "shop", "--days", "10")
    assert "Made" in certs(tmp_path).output, "they expire within 30 days"
    assert "Nothing was made" in certs(tmp_path).output
    place = tmp_path / "certificates"
    for name in ("ca.pem", "ca.key"):
        (place / name).unlink()
    for why in ("the authority is gone", "--renew means all"):
        assert f"Made {len(NAMES) + 1} files" in certs(tmp_path, "--renew").output, why


def test_certificate_with_a_mismatched_key_is_reissued(tmp_path: Path, config: ClusterConfig) -> None:
    certs(tmp_path)
    place = tmp_path / "certificates"
    (place / "node-0-a.key").write_bytes((place / "node-0-b.key").read_bytes())  # and then the disk was full
    assert "Made node-0-a.pem" in certs(tmp_path).output
    assert load_security(secure_cluster(tmp_path / FILE_NAME), node_name(0, "a")) is not None


def test_address_change_reissues_the_certificate_with_old_and_new_hosts(tmp_path: Path, config: ClusterConfig) -> None:
    certs(tmp_path, "--host", "balancer.example")
    path = tmp_path / FILE_NAME
    path.write_text(path.read_text().replace(config.routers[0].grpc, "ledger.example:7000"))
    assert "Made router-0.pem" in certs(tmp_path).output
    shown = x509.load_pem_x509_certificate((tmp_path / "certificates" / "router-0.pem").read_bytes())
    named = shown.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert {"ledger.example", "balancer.example", "localhost"} <= set(named.get_values_for_type(x509.DNSName))
    assert "Nothing was made" in certs(tmp_path).output


def test_ca_key_is_never_overwritten(tmp_path: Path, config: ClusterConfig) -> None:
    certs(tmp_path)
    place = tmp_path / "certificates"
    key = (place / "ca.key").read_bytes()
    (place / "ca.pem").rename(tmp_path / "ca.pem")  # moved to another machine, not copied
    refused = certs(tmp_path, "--client", "shop").exception
    assert isinstance(refused, EngineStopped)
    assert "restore the certificate" in str(refused)
    assert (place / "ca.key").read_bytes() == key


def test_regenerating_signing_requests_keeps_the_private_keys(tmp_path: Path, config: ClusterConfig) -> None:
    certs(tmp_path, "--requests")
    place = tmp_path / "certificates"
    key = (place / "node-0-a.key").read_bytes()
    refused = certs(tmp_path).exception
    assert isinstance(refused, EngineStopped)
    assert refused.code == ExitCode.CONFIG_INVALID
    assert "requests for your own certificate authority" in str(refused)
    assert "Made" in certs(tmp_path, "--requests").output, "nothing was signed yet"
    assert (place / "node-0-a.key").read_bytes() == key


def test_cli_with_an_explicit_client_certificate_trusts_the_cluster_ca_only_for_cluster_addresses(
    tmp_path: Path, config: ClusterConfig
) -> None:
    secure = secure_cluster(tmp_path / FILE_NAME)
    cert, key = certificate_paths(tmp_path / "certificates", client_name("operator"))
    for server, is_known in ((None, True), (secure.routers[0].grpc, True), ("elsewhere.example:7000", False)):
        shown = select_credentials(server, tmp_path, None, cert, key)
        assert shown is not None
        assert (shown.tls is not None) == is_known, "else gRPC asks the system's authorities"


def test_non_ascii_host_is_punycode_encoded_in_the_certificate(tmp_path: Path, config: ClusterConfig) -> None:
    certs(tmp_path, "--host", "bücher.example")
    cert = x509.load_pem_x509_certificate((tmp_path / "certificates" / f"{CONSOLE}.pem").read_bytes())
    names = cert.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert "xn--bcher-kva.example" in names.get_values_for_type(x509.DNSName)


def change_cluster_id(folder: Path, config: ClusterConfig) -> None:
    path = folder / FILE_NAME
    path.write_text(path.read_text().replace(config.cluster_id, "b" * 32))


def test_certificates_of_a_former_cluster_id_are_reported_without_the_authority_key(
    tmp_path: Path, config: ClusterConfig
) -> None:
    certs(tmp_path)
    change_cluster_id(tmp_path, config)
    key = tmp_path / "certificates" / "ca.key"
    key.rename(tmp_path / "ca.key")
    refused = certs(tmp_path).exception
    assert isinstance(refused, EngineStopped)
    assert refused.code == ExitCode.CONFIG_INVALID
    assert f"put ca.key into {key.parent}" in str(refused)
    assert "--renew" in str(refused)
    assert f"Made {len(NAMES)} files" in certs(tmp_path, "--requests").output
    (tmp_path / "ca.key").rename(key)
    assert f"Made {len(NAMES)} files" in certs(tmp_path, "--renew").output


def test_expiring_certificates_are_reported_without_the_authority_key(tmp_path: Path, config: ClusterConfig) -> None:
    certs(tmp_path, "--days", "10")
    (tmp_path / "certificates" / "ca.key").unlink()
    result = certs(tmp_path)
    assert result.exit_code == 0
    assert "valid for at least" not in result.output
    assert "node/0/a" in result.output
    assert "put ca.key into" in result.output
