"""Recovers every text that the files of a cluster still hold, as somebody would who has all of its files and keys."""

import re
from base64 import b64decode
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import msgspec
import zstandard
from cryptography.exceptions import InvalidTag

from engine.core.formats.annotation_pairs import LEAF_ADDRESS, count_text_bytes, is_sealed
from engine.core.proposals import Proposal, ProposalKind
from engine.storage.erasure.annotation_sealing import open_pairs
from engine.storage.erasure.key_ring import KEYS_FILE, KeyRing, KeyRingDamaged
from engine.storage.erasure.proposal_sealing import open_proposal
from engine.storage.erasure.sealing import NoKey, open_names, open_texts
from engine.storage.erasure.transfer_sealing import open_transfer_texts

ZSTANDARD_MAGIC = b"\x28\xb5\x2f\xfd"
KEY_OFFSET, BOX_OFFSET = 17, 35
TAG_BYTES = 16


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
    """Return the files in which each match of `pattern` is plain, or can be decrypted with any key ring.

    Names are decrypted only for `accounts`, and proposals only if they name one of `accounts`.
    """
    contents, accounts, found = list(read_contents(folders)), list(accounts), dict[bytes, set[Path]]()
    encoded_rings = {path.read_bytes() for path, _ in contents if path.name == KEYS_FILE}
    rings = list[KeyRing]()
    for encoded in encoded_rings:
        with suppress(KeyRingDamaged):
            rings.append(KeyRing.decode(encoded))
    trees = {tree for ring in rings for tree in ring.trees}
    for path, data in contents:
        sealed_texts, names = dict(enumerate(set(_find_sealed_texts(data, trees)))), set(_find_names(data, trees))
        pairs, proposals = set(_find_sealed_pairs(data, trees)), set(_find_proposals(data, accounts))
        texts = [data]
        for ring in rings:
            texts += open_texts(sealed_texts, ring)[0].values()
            texts += open_transfer_texts(sealed_texts, ring)[0].values()
            opened = open_names([(account, name) for name in names for account in accounts], ring)
            texts += (name.encode() for name in opened if not isinstance(name, NoKey))
            texts += (pair for pair in open_pairs(pairs, ring).values() if not isinstance(pair, NoKey))
            for proposal in proposals:
                with suppress(InvalidTag):
                    texts.append(open_proposal(proposal, ring).content)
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


def _find_sealed_pairs(data: bytes, trees: Iterable[bytes]) -> Iterator[bytes]:
    for match in (match for tree in trees for match in re.finditer(re.escape(tree), data)):
        if (start := match.start() - LEAF_ADDRESS.start) >= 0 and is_sealed(header := data[start : match.end()]):
            yield data[start : start + LEAF_ADDRESS.stop + TAG_BYTES + count_text_bytes(header) + 1]


def _find_proposals(data: bytes, accounts: list[bytes]) -> Iterator[Proposal]:
    """Yield the sealed proposals of log records, blocks and checkpoints, with only the fields that open them."""
    pattern = rb"\xa7content(?:\xc4.|\xc5..)(.{16,40000}?)\xa9sealed_by([\x91-\x9f](?:\x92\xc4\x10.{16}\xc4\x08.{8})+)"
    for match in re.finditer(pattern, data, re.DOTALL):
        with suppress(msgspec.DecodeError):
            sealed_by = msgspec.msgpack.decode(match[2], type=tuple[tuple[bytes, bytes], ...])
            if any(account in accounts for account, _ in sealed_by):
                yield Proposal(b"", ProposalKind.TRANSFERS, "", "", (), b"", b"", match[1], sealed_by)


def _find_names(data: bytes, trees: set[bytes]) -> Iterator[str]:
    for match in re.finditer(rb"sealed_name\xd9(.)", data, re.DOTALL):
        with suppress(ValueError):
            if b64decode(name := data[match.end() :][: match[1][0]].decode())[:8] in trees:
                yield name
