"""The cluster states and operator commands that the command-line tests combine."""

from pathlib import Path

COMMANDS = (
    *("describe", "settings", "roles list", "groups list", "groups advise", "ledgers", "day list"),
    *("subscriptions list", "subscriptions forget nobody", "day report 2026-01-01", "day calendar", "day close"),
    *("split 7", "merge 7", "route-chains", "ledgers rename USD USX", "roles revoke client/nobody post"),
    *("audit", "reconcile", "open", "hot", "top --once", "targets FOLDER/targets.json", "certs --revoke client/nobody"),
    *("lead a", "lead b", "replicas a b", "replicas a", "ledgers add GBP:2", "roles grant me admin", "accept-time"),
    *("upgrade --check", "upgrade", "up --reload", "promote", "backup FOLDER/archive"),
    *("restore FOLDER/none --to FOLDER/restored", "standby FOLDER/none --to FOLDER/standby"),
    *("replace --config FOLDER/cluster.yml --replica a", "verify FOLDER/nowhere"),
    *("proposals list", "proposals show 7", "proposals reject 7", f"proposals approve 7 {'0' * 32}"),
    *("roles policy enforced", "groups add"),
)
WITHOUT_DEADLINE = ("targets", "certs", "up", "promote", "restore", "standby", "replace", "verify")
WITHOUT_FOLDER = ("restore", "standby", "replace", "verify")


def arguments_of(words: str, folder: Path, deadline_s: float = 1) -> list[str]:
    name, *more = words.replace("FOLDER", str(folder)).split()
    more += [] if name in WITHOUT_FOLDER else ["--folder", str(folder)]
    more += [] if name in WITHOUT_DEADLINE else ["--deadline", str(deadline_s)]
    return [name, *more]
