"""The public function for new ids."""

import uuid

from postingengine.common.id_bytes import IdBytes  # noqa: F401 (pickles name this module)
from postingengine.common.ids import (
    NameId,  # noqa: F401 (pickles of 0.5.0 name this module)
    new_id_bytes,
)


def new_id() -> uuid.UUID:
    """Return a new time-ordered id. Within a process, each id is bytewise greater than the previous one."""
    return uuid.UUID(bytes=new_id_bytes())
