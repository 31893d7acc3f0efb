"""Adds a group to cluster.yml. The new section follows the last group, and the rest of the file is unchanged."""

import re
import sys
import textwrap
from fractions import Fraction
from pathlib import Path
from typing import Final

import msgspec
import yaml

from engine.config import (
    DEFAULT_SHARE,
    ClusterConfig,
    load_config,
    parse_config,
    resolve_config_folder,
    split_address,
)
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.files import write_durably
from operations.common.cluster_file import (
    REPLICA_PORT_KEYS,
    append_unique_ids,
    find_free_ports,
    format_group_section,
    loopback_address,
)

PORTS_PER_REPLICA: Final = len(REPLICA_PORT_KEYS)
_PORT_PATTERN: Final = re.compile(r":[ \t]*(\d+)")
_GROUPS_KEY: Final = re.compile(r"^groups:[ \t]*(#.*)?$", re.MULTILINE)
_ITEM_INDENT: Final = re.compile(r"^ *(?=-)", re.MULTILINE)
_NEXT_KEY: Final = re.compile(r"^[^\s#-]", re.MULTILINE)
_TRAILING_COMMENTS: Final = re.compile(r"(\n[ \t]*(#.*)?)*\n?$")
"""Matches the blank lines and comments before the next key, which belong to that key."""


def add_group(
    path: Path, splits: int, replicas: int, share: Fraction = DEFAULT_SHARE, *, unique_ids: bool = True
) -> int:
    """Append a group with the next free number to cluster.yml, and return that number.

    With the second group, the file also gets `unique_ids`, unless it already states that setting.
    """
    group = len(load_config(path).groups)
    write_group(path, group, replicas, splits, share, unique_ids=unique_ids if group == 1 else None)
    return group


def write_group(
    path: Path,
    group: int,
    replicas: int,
    splits: int | None = None,
    share: Fraction = DEFAULT_SHARE,
    *,
    unique_ids: bool | None = None,
) -> None:
    """Append a group to cluster.yml, using free local ports above those already in the file.

    `splits` is the source group, from which the new group takes a `share` of the accounts. Pass None if the group
    already has accounts. `unique_ids` is added if the file has no such key. If `EngineStopped` is raised, the file is
    unchanged.
    """
    config, text = load_config(path), path.read_text()
    # A configured port is reserved even if no process listens on it now.
    used_ports = {int(port_text) for port_text in _PORT_PATTERN.findall(text)}
    last_port = split_address(config.groups[-1].replicas[-1].grpc)[1]
    while last_port + 1 in used_ports:
        last_port += 1
    addresses = map(loopback_address, find_free_ports(PORTS_PER_REPLICA * replicas, used_ports, after=last_port))
    section = format_group_section(group, replicas, addresses, splits, share)
    new_text = _insert_group_section(text, section)
    if new_text is None or not _adds_one_group(config, new_text, path):
        message = (
            f"{path} does not have the layout that `posting-engine init` writes: add the following section under "
            "`groups` manually"
        )
        # An error is printed on one line.
        one_line = yaml.safe_dump(
            yaml.safe_load(section)[0], default_flow_style=True, sort_keys=False, width=sys.maxsize
        )
        raise EngineStopped(ExitCode.CONFIG_INVALID, f"{message}: {one_line.strip()}")
    if unique_ids is not None and "unique_ids" not in yaml.safe_load(text):
        new_text = append_unique_ids(new_text, is_on=unique_ids)
        parse_config(new_text.encode(), folder=path.parent, name=str(path))
    write_durably(path, new_text.encode())


def _insert_group_section(text: str, section: str) -> str | None:
    """Return the file's text with `section` inserted after the last group, or None if it has no `groups:` block."""
    groups_key = _GROUPS_KEY.search(text)
    if groups_key is None:
        return None
    next_key = _NEXT_KEY.search(text, groups_key.end())
    end = len(text) if next_key is None else next_key.start()
    gap = _TRAILING_COMMENTS.search(text, groups_key.end(), end)
    end = end if gap is None else gap.start()
    if indent := _ITEM_INDENT.search(text, groups_key.end(), end):
        section = textwrap.indent(textwrap.dedent(section), indent[0])
    return f"{text[:end]}\n{section}{text[end:] or chr(10)}"


def _adds_one_group(before: ClusterConfig, text: str, path: Path) -> bool:
    """Return whether `text` parses to the configuration `before` plus exactly one group."""
    try:
        new_config = parse_config(text.encode(), folder=resolve_config_folder(path), name=str(path))
    except EngineStopped:
        return False
    return msgspec.structs.replace(new_config, groups=new_config.groups[:-1]) == before
