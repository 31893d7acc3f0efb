"""The `certs` command, and helpers that enable TLS in cluster.yml.

The helpers also ensure that a restored or standby copy of a secure cluster stays secure.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from engine.config import NAME_PATTERN, ClusterConfig, PlainTextMode, SecurityConfig, load_config
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.tls.certificates import AUTHORITY_FILE
from operations.common.cluster_file import FILE_NAME, load_folder_config
from operations.common.credentials import OPERATOR
from operations.common.output import print_line
from operations.local_cluster.security import VALIDITY_DAYS_DEFAULT, secure_cluster
from operations.options.common import folder_option

if TYPE_CHECKING:
    from operations.local_cluster.certificates import CertificateSpec


def certify_new_groups(config: ClusterConfig, folder: Path) -> None:
    """Create certificates for the replicas just added to a secure cluster.

    If that fails, for example because the authority's key is kept elsewhere, print how to get them.
    """
    if isinstance(config.security, SecurityConfig):
        try:
            secure_cluster(folder / FILE_NAME)
        except EngineStopped as error:
            print_line(
                f"first get certificates for the new replicas with `posting-engine certs --folder {folder}`: {error}"
            )


def print_start_instructions(folder: Path, *, secure: bool, promoted: bool = False, is_spread: bool = False) -> None:
    """Print how to start a restored, standby or promoted cluster.

    `secure` says whether its source cluster was secure. `is_spread` means that it runs on several machines.
    """
    start, section = f"posting-engine up --folder {folder}", load_config(folder / FILE_NAME).security
    if is_spread:
        start = "the `node` command for each replica and the `router` command, each on its own machine"
    requires_tls = isinstance(section, SecurityConfig) and section.plain is PlainTextMode.REFUSED
    if secure and not requires_tls:
        problem = (
            "This cluster accepts unencrypted connections, although the cluster that it was copied from required "
            "certificates"
        )
        warning = f"{problem}: anyone who reaches its ports can read and post everything, whatever `roles list` says."
        click.echo(f"warning: {warning}", err=True)
    if not isinstance(section, SecurityConfig):
        print_line(f"Start it with: {start}")
        return
    prefix = "It was secure, and nobody gets in" if requires_tls else "It does not start"
    print_line(f"{prefix} before it has certificates of its own. Make them, for each caller, too:")
    print_line(f"  posting-engine certs --folder {folder} {'--renew ' if promoted else ''}--client NAME")
    if promoted:
        print_line("The standby's certificates are invalid now, because the promotion changed the cluster id.")
        print_line(f"If they came from `certs`, put ca.key into {section.folder} first.")
        print_line("If you use your own certificate authority, add --requests and have the requests signed.")
    print_line(f"Then start it with: {start}")


VALIDITY_DAYS_MAX: Final = 3650


@click.command()
@folder_option
@click.option(
    "--config",
    "config_path",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Path of the cluster's configuration file.",
)
@click.option(
    "--client",
    "clients",
    multiple=True,
    metavar="NAME",
    help="Also create a certificate for this client. May be repeated.",
)
@click.option("--host", "hosts", multiple=True, help="Additional host name or address of the cluster. May be repeated.")
@click.option(
    "--days",
    type=click.IntRange(1, VALIDITY_DAYS_MAX),
    default=VALIDITY_DAYS_DEFAULT,
    show_default=True,
    help="Validity of new certificates, in days.",
)
@click.option("--renew", is_flag=True, help="Reissue all certificates, not only those that expire within 30 days.")
@click.option(
    "--revoke",
    "revoked",
    multiple=True,
    metavar="NAME",
    help="Revoke this certificate, such as client/shop or node/0/a. May be repeated.",
)
@click.option("--requests", is_flag=True, help="Create keys and signing requests for your own certificate authority.")
def certs(
    folder: Path,
    config_path: Path | None,
    clients: tuple[str, ...],
    hosts: tuple[str, ...],
    days: int,
    renew: bool,
    revoked: tuple[str, ...],
    requests: bool,
) -> None:
    """Create, renew or revoke TLS certificates.

    Creates certificates for each node and router, for the command line, and for the clients that you name. Prometheus
    also needs a client certificate to read the metrics.

    The files go to the folder that `security` in cluster.yml names, by default `certificates` next to that file. Each
    machine needs ca.pem, and the .pem and .key files of its own processes. Keep ca.key off all of these machines.

    To switch a running cluster to TLS, write `security: {plain: preferred}` into cluster.yml and restart the processes
    one at a time. Repeat this with `{plain: accepted}`, move the clients to TLS, and grant their roles. Finally repeat
    it with `{}`, and run `posting-engine roles policy enforced`.

    Running processes load changed files automatically. To replace the authority, first put both the old and the new one
    into every ca.pem, then replace the other files, and then remove the old authority.

    After you revoke a certificate, copy revoked.pem to every machine immediately.
    """
    # Imported late so that `--help` does not load the cryptography library.
    from operations.local_cluster.certificates import (
        build_client_specs,
        build_process_specs,
        issue_certificates,
        list_clients,
        write_signing_requests,
    )

    for name in clients:
        if not NAME_PATTERN.fullmatch(name):
            raise EngineStopped(
                ExitCode.USAGE, f"a client's name may contain only letters, digits, '-', '_' or '.', not {name!r}"
            )
    config = load_folder_config(folder) if config_path is None else load_config(config_path)
    path = folder / FILE_NAME if config_path is None else config_path
    section = config.security if isinstance(config.security, SecurityConfig) else None
    certificate_folder = path.parent / SecurityConfig().folder if section is None else Path(section.folder)
    if revoked:
        from operations.local_cluster.certificates import revoke

        revocation_list = revoke(certificate_folder, config.cluster_id, revoked)
        click.echo(
            f"{', '.join(revoked)} is revoked on machines that have {revocation_list}: copy it to every machine."
        )
        own_specs = (*build_process_specs(config), *build_client_specs([OPERATOR]))
        if own_revoked := [spec.name for spec in own_specs if spec.name in revoked]:
            click.echo(
                f"The cluster refuses its own {', '.join(own_revoked)} until `posting-engine certs` has reissued it."
            )
        return
    specs = [*build_process_specs(config, hosts), *build_client_specs([OPERATOR, *clients])]
    # Renew the existing clients' certificates too.
    specs += [spec for spec in build_client_specs(list_clients(certificate_folder)) if spec not in specs]
    problems = ""
    if requests:
        paths = write_signing_requests(certificate_folder, config.cluster_id, specs, renew=renew)
        advice = (
            "have them signed with all of their subject alternative names, and save the .pem files and your "
            f"authority's {AUTHORITY_FILE} in the same folder"
        )
    else:
        paths = issue_certificates(certificate_folder, config.cluster_id, specs, days, renew=renew)
        advice = f"keep {certificate_folder / 'ca.key'} secret"
        if not paths:
            problems = _check_without_authority_key(certificate_folder, config.cluster_id, specs)
    click.echo("\n".join(_describe_result(paths, advice, problems, path if section is None else None)))


def _check_without_authority_key(folder: Path, cluster_id: str, specs: list[CertificateSpec]) -> str:
    """Describe the certificates that need reissuing but could not be signed because the authority's key (ca.key) is
    missing. Returns "" if there are none.

    Raises `EngineStopped` if a certificate belongs to another cluster id, because no process accepts it.
    """
    from operations.local_cluster.certificates import AUTHORITY_KEY, CertificateProblem, find_problem

    names: dict[CertificateProblem, list[str]] = {}
    for spec in specs:
        if problem := find_problem(folder, cluster_id, spec):
            names.setdefault(problem, []).append(spec.name)
    if not names:
        return ""
    findings = "; ".join(f"certificates that {problem}: {', '.join(owners)}" for problem, owners in names.items())
    message = (
        f"{AUTHORITY_KEY} is missing, so it cannot sign replacements for {findings}. To reissue them, put "
        f"{AUTHORITY_KEY} into {folder} and run this command with --renew. If you use your own certificate authority, "
        "run it with --renew --requests and have the requests signed"
    )
    if CertificateProblem.OTHER_CLUSTER in names:
        raise EngineStopped(ExitCode.CONFIG_INVALID, message)
    return message


def _describe_result(paths: list[Path], advice: str, problems: str, plain: Path | None) -> Iterator[str]:
    """Yield messages about the certificate files that were created and what the operator should do next.

    `problems` describes the certificates that could not be reissued. `plain` is the path of cluster.yml if that file
    does not enable TLS yet, and otherwise None.
    """
    if paths:
        subject = paths[0].name if len(paths) == 1 else f"{len(paths)} files"
        yield f"Made {subject} in {paths[0].parent}: {advice}."
    elif problems:
        yield f"Nothing was made: {problems}."
    else:
        yield "Nothing was made: all certificates exist and are valid for at least 30 days."
    if plain is not None:
        yield f"Write `security: {{}}` into {plain}, stop all of its processes, then start them again."
        yield "`certs --help` tells how to switch over a cluster that must not stop."
