"""The contents that a power failure leaves in a replica's store.

LMDB syncs the pages of a transaction before it writes the meta page that commits them. The crash image tests record
that order in a real process, and this module assumes it.
"""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final
from unittest import mock

from engine.storage.apply.state_machine import StateMachine
from engine.storage.environment import DATA_FILE, write_transaction
from tests.support.storage.crash_images import KEEP_CHANCES, SECTOR_BYTES

META_PAGES: Final = 2


def tear_next_save(machine: StateMachine, rng: random.Random) -> bytes:
    """Save a store, and return its data file as a power failure during that save would leave it."""
    path = machine.store.folder / DATA_FILE
    images = [path.read_bytes()]

    @contextmanager
    def record_transaction(*arguments: Any) -> Iterator[Any]:
        with write_transaction(*arguments) as transaction:
            yield transaction
        images.append(path.read_bytes())

    with mock.patch("engine.storage.saver.write_transaction", record_transaction):
        machine.save()
    index = rng.randrange(len(images))
    if index + 1 == len(images):  # The last commit is durable, although the replica has not learned of it.
        return images[index]
    return _mix_sectors(images[index], images[index + 1], META_PAGES * machine.store.environment.stat()["psize"], rng)


def _mix_sectors(old: bytes, new: bytes, meta_bytes: int, rng: random.Random) -> bytes:
    """Return `old` with a random part of the sectors of `new`, except for those of the meta pages."""
    image, chance = bytearray(old.ljust(rng.choice((len(old), len(new))), b"\0")), rng.choice(KEEP_CHANCES)
    for offset in range(meta_bytes, len(image), SECTOR_BYTES):
        if rng.random() < chance:
            image[offset : offset + SECTOR_BYTES] = new[offset : offset + SECTOR_BYTES]
    return bytes(image)
