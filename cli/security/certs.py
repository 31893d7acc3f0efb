"""`posting-engine certs`: an authority, and certificates for a whole cluster."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

import click

from apps.common.cluster_file import FILE_NAME, config_of
from apps.common.credentials import OPERATOR
from apps.common.output import say
from cli.cluster.up_state import write_atomically
from cli.options import folder_option
from engine.config import NAME_PATTERN, ClusterConfig, PlainText, SecurityConfig, folder_of, load_config, parse_config
from engine.core.roles import Policy
from engine.core.settings import Settings
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.security.certificates import AUTHORITY_FILE

# Making a cluster secure: the section in its cluster.yml, and what certificates lack; and keeping one closed that is
# made of a secure one's data.

DAYS: Final = 365
_SECTION: Final = (
    "\n# TLS with certificates on both sides, on every port: `posting-engine certs` makes them.\nsecurity: {}\n"
)


def secure_cluster(path: Path) -> ClusterConfig:
    """Write the section `security` into a cluster's file unless it is there, make what certificates lack, and return
    what the file says then; raises `EngineStopped`."""
    # Imported here: whoever has certificates made elsewhere does without the library.
    from cli.security.certificates import callers, make, processes_of

    config = load_config(path)
    if not isinstance(config.security, SecurityConfig):
        text = with_section(path.read_text())
        config = parse_config(text.encode(), folder=folder_of(path), name=str(path))
        write_atomically(path, text)
    if isinstance(config.security, SecurityConfig):
        wanted = [*processes_of(config), *callers([OPERATOR])]
        make(Path(config.security.folder), config.cluster_id, wanted, DAYS)
    return config


def certify_new_groups(config: ClusterConfig, folder: Path) -> None:
    """Make the certificates of replicas that a secure cluster's file has got, or say how to get them: the authority's
    key is best kept elsewhere."""
    if isinstance(config.security, SecurityConfig):
        try:
            secure_cluster(folder / FILE_NAME)
        except EngineStopped as error:
            say(f"first get certificates for the new replicas, by `posting-engine certs --folder {folder}`: {error}")


def with_section(text: str) -> str:
    """Return the text of a cluster.yml that has no section `security` with one."""
    return text.rstrip("\n") + "\n" + _SECTION


def was_secure(archive: Path | None, settings: Settings) -> bool:
    """Whether a cluster whose data another one is made of proved who calls: its ports spoke TLS, or it went by roles,
    which nobody could grant without. archive: None where it is lost."""
    from engine.storage.archive.manifest import is_secure

    return settings.roles.policy is not Policy.OFF or (archive is not None and is_secure(archive))


def say_how_to_start(folder: Path, *, secure: bool) -> None:
    """End a command that made a cluster of another one's data, by what its file says. secure: that one was."""
    start, section = f"posting-engine up --folder {folder}", load_config(folder / FILE_NAME).security
    is_closed = isinstance(section, SecurityConfig) and section.plain is PlainText.REFUSED
    if secure and not is_closed:
        words = "This cluster takes plain text, though the one that it is made of had certificates"
        warning = f"{words}: whoever reaches its ports may read and post everything, whatever `roles list` says."
        click.echo(f"warning: {warning}", err=True)
    if not isinstance(section, SecurityConfig):
        say(f"Start it with: {start}")
        return
    needs = "It was secure, and nobody gets in" if is_closed else "It does not start"
    say(f"{needs} before it has certificates of its own. Make them, for each caller, too:")
    say(f"  posting-engine certs --folder {folder} --client NAME")
    say(f"Then start it with: {start}")


DAYS_MAX: Final = 3650


@click.command()
@folder_option
@click.option("--config", "config_path", type=click.Path(dir_okay=False, path_type=Path), help="The cluster's file.")
@click.option("--client", "clients", multiple=True, metavar="NAME", help="Also one for a caller; repeat it for more.")
@click.option("--host", "hosts", multiple=True, help="Another name or address by which the cluster is reached.")
@click.option("--days", type=click.IntRange(1, DAYS_MAX), default=DAYS, show_default=True, help="Until they expire.")
@click.option("--renew", is_flag=True, help="Make all anew, not only what will expire within 30 days.")
@click.option("--revoke", "revoked", multiple=True, metavar="NAME", help="Revoke one, such as client/shop or node/0/a.")
@click.option("--requests", is_flag=True, help="Make keys, and requests for an authority of your own to sign.")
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
    """Make the certificates of a cluster: for each node and router, for the commands, and for callers.

    They go to the folder that `security` in cluster.yml names, else to `certificates` beside it. Each machine needs
    ca.pem, and the .pem and .key files of its own processes. Keep ca.key away from all of them.

    Prometheus is a caller, too: it needs a certificate for the metrics.

    To switch a running cluster over, write `security: {plain: preferred}` into cluster.yml and restart one process
    after the other, likewise with `{plain: accepted}`, and with `{}` once all callers speak TLS.

    Running processes take over changed files by themselves. To exchange the authority, first let every ca.pem hold the
    old one and the new one, then exchange the other files, then take the old one out.

    Put revoked.pem on every machine as soon as you have revoked a certificate.
    """
    # Imported here: `--help` must not wait for it.
    from cli.security.certificates import callers, clients_in, make, processes_of, request

    for name in clients:
        if not NAME_PATTERN.fullmatch(name):
            raise EngineStopped(ExitCode.USAGE, f"a client's name is letters, digits, '-', '_' or '.', not {name!r}")
    config = config_of(folder) if config_path is None else load_config(config_path)
    path = folder / FILE_NAME if config_path is None else config_path
    section = config.security if isinstance(config.security, SecurityConfig) else None
    place = path.parent / SecurityConfig().folder if section is None else Path(section.folder)
    if revoked:
        from cli.security.certificates import revoke

        listed = revoke(place, config.cluster_id, revoked)
        click.echo(f"{', '.join(revoked)} counts no longer where {listed} is: copy it to every machine.")
        if shut_out := [one.name for one in (*processes_of(config), *callers([OPERATOR])) if one.name in revoked]:
            click.echo(
                f"The cluster refuses its own {', '.join(shut_out)} until `posting-engine certs` has made it anew."
            )
        return
    wanted = [*processes_of(config, hosts), *callers([OPERATOR, *clients])]
    others = [one for one in callers(clients_in(place)) if one not in wanted]  # of callers made earlier
    if requests:
        made = request(place, config.cluster_id, [*wanted, *others], renew=renew)
        advice = (
            f"have them signed with all of their names, as .pem beside them and the authority's own {AUTHORITY_FILE}"
        )
    else:
        made = make(place, config.cluster_id, [*wanted, *others], days, renew=renew)
        advice = f"keep {place / 'ca.key'} to yourself"
    click.echo("\n".join(_said(made, advice, path if section is None else None)))


def _said(made: list[Path], advice: str, plain: Path | None) -> Iterator[str]:
    """Yield what was done, and what is left to do; `plain`: the file of a cluster that does not speak TLS yet."""
    if made:
        what = made[0].name if len(made) == 1 else f"{len(made)} files"
        yield f"Made {what} in {made[0].parent}: {advice}."
    else:
        yield "Nothing was made: all of it is there, for 30 days at least."
    if plain is not None:
        yield f"Write `security: {{}}` into {plain}, stop all of its processes, then start them again."
        yield "`certs --help` tells how to switch over a cluster that must not stop."
