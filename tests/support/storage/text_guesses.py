"""Tries the right guess of a text against every hash that any release has derived from it."""

from collections.abc import Iterable, Mapping
from pathlib import Path

import msgspec
import numpy as np
from blake3 import blake3

from engine.core.formats.annotation_pairs import digest_key, list_index_digests
from engine.storage.views.index.pair_hashes import build_short_digests, hash_pairs
from engine.storage.views.index.search_index import HASH_MASK
from postingengine.common.ids import NO_ID
from postingengine.common.metadata import encode_pairs
from postingengine.common.texts import with_texts
from tests.support.storage.recoverable_texts import read_contents


def confirm_guess(
    folders: Iterable[Path],
    hash_seed: int,
    description: str,
    metadata: Mapping[str, str],
    annotations: Mapping[bytes, Mapping[str, str]],
) -> set[str]:
    """Return the kinds of hashes that confirm texts without a reference. `annotations` has a change per transfer."""
    pairs = [pair.encode() for pair in encode_pairs(metadata)]
    terms = hash_pairs(pairs, hash_seed)
    hashes = {"row": [with_texts(NO_ID, description, metadata)[0]], "pair": build_short_digests(terms)}
    for transfer, change in annotations.items():
        changed_pairs = tuple(pair.encode() for pair in encode_pairs(change))
        hashes.setdefault("annotation", []).extend(
            digest for pair in changed_pairs for digest in list_index_digests(pair)
        )
        hashes.setdefault("annotation key", []).extend(map(digest_key, changed_pairs))
        for contents in (changed_pairs, [(pair.partition(b"=")[0], len(pair)) for pair in changed_pairs]):
            encoded = msgspec.msgpack.encode((transfer, contents, (), None, False))
            hashes.setdefault("change", []).append(blake3(encoded).digest(16))
    kinds = set[str]()
    for path, data in read_contents(folders):
        kinds |= {kind for kind, digests in hashes.items() if any(digest in data for digest in digests)}
        for offset in range(8) if "views" in path.parts and len(data) > 8 else ():
            words = np.frombuffer(data, np.uint64, (len(data) - offset) // 8, offset)
            kinds |= {"search index"} if np.isin(words & HASH_MASK, terms).any() else set()
    return kinds
