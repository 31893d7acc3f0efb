"""Decodes the metadata of a response."""

from collections.abc import Mapping

from postingengine.common.metadata import NO_METADATA, Metadata


def decode_metadata(pairs: Mapping[str, str]) -> Metadata:
    """Convert a protobuf map to `Metadata` that is sorted by key, because protobuf's order is arbitrary."""
    return Metadata(sorted(pairs.items())) if pairs else NO_METADATA
