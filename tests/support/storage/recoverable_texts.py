"""Recovers every text that the files of a cluster still hold, as somebody would who has all of its files and keys."""

import re
from base64 import b64decode
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import zstandard

from engine.storage.erasure.key_ring import KEYS_FILE, KeyRing, KeyRingDamaged
from engine.storage.erasure.sealing import NoKey, open_names, open_texts
from engine.storage.erasure.transfer_sealing import open_transfer_texts

ZSTANDARD_MAGIC = b"\x28\xb5\x2f\xfd"
KEY_OFFSET, BOX_OFFSET = 17, 35


def read_contents(folders: Iterable[Path]) -> Iterator[tuple[Path, bytes]]:
    """Yield each file's bytes, and those of every Zstandard frame anywhere in it."""
    for path in (path for folder in folders for path in sorted(folder.rglob("*")) if path.is_file()):
        with suppress(FileNotFoundError):
            yield path, (data := path.read_bytes().rstrip(b"\0") + bytes(64))
            for frame in re.finditer(re.escape(ZSTANDARD_MAGIC), data):
                with suppress(zstandard.ZstdError):
                    yield (
                        path,
                        zstandard.ZstdDecompressor().decompressobj().decompress(data[frame.start() :][: 1 << 20]),
                    )


def find_markers(folders: Iterable[Path], pattern: bytes, accounts: Iterable[bytes]) -> dict[bytes, set[Path]]:
    """Return the files in which each match of `pattern` is plain, or can be decrypted with any key ring."""
    contents, accounts, found = list(read_contents(folders)), list(accounts), dict[bytes, set[Path]]()
    encoded_rings = {path.read_bytes() for path, _ in contents if path.name == KEYS_FILE}
    rings = list[KeyRing]()
    for encoded in encoded_rings:
        with suppress(KeyRingDamaged):
            rings.append(KeyRing.decode(encoded))
    trees = {tree for ring in rings for tree in ring.trees}
    for path, data in contents:
        sealed_texts, names = dict(enumerate(set(_find_sealed_texts(data, trees)))), set(_find_names(data, trees))
        texts = [data]
        for ring in rings:
            texts += open_texts(sealed_texts, ring)[0].values()
            texts += open_transfer_texts(sealed_texts, ring)[0].values()
            opened = open_names([(account, name) for name in names for account in accounts], ring)
            texts += (name.encode() for name in opened if not isinstance(name, NoKey))
        for marker in {marker for text in texts for marker in re.findall(pattern, text)}:
            found.setdefault(marker, set()).add(path)
    return found


def _find_sealed_texts(data: bytes, trees: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the sealed texts of log records and blocks, which follow their size."""
    for match in (match for tree in trees for match in re.finditer(re.escape(tree), data)):
        for kind, offset in ((10, KEY_OFFSET), (9, BOX_OFFSET)):
            start = match.start() - offset
            if start >= 2 and data[start] == kind and (size := int.from_bytes(data[start - 2 : start], "little")) > 40:
                yield data[start : start + size]


def _find_names(data: bytes, trees: set[bytes]) -> Iterator[str]:
    for match in re.finditer(rb"sealed_name\xd9(.)", data, re.DOTALL):
        with suppress(ValueError):
            if b64decode(name := data[match.end() :][: match[1][0]].decode())[:8] in trees:
                yield name
