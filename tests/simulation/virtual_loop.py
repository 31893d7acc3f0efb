"""An asyncio event loop with virtual time, so that simulations never sleep and are reproducible."""

import asyncio
import selectors
from collections.abc import Coroutine
from typing import Any


class _Jump(selectors.SelectSelector):
    """A selector that advances virtual time instead of waiting for sockets."""

    def __init__(self, loop: VirtualLoop) -> None:
        super().__init__()
        self._loop = loop

    def select(self, timeout: float | None = None) -> list[Any]:
        if timeout is None:
            raise RuntimeError("nothing will ever happen again in this simulation")
        self._loop.virtual_s += timeout
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock, `virtual_s`, advances only after every due callback has run."""

    def __init__(self) -> None:
        self.virtual_s = 0.0
        super().__init__(_Jump(self))

    def time(self) -> float:
        return self.virtual_s

    def run_in_executor(self, _: Any, work: Any, *arguments: Any) -> Any:  # type: ignore[override]
        """Run the function inline, because virtual time would outrun a real thread by an unpredictable amount."""
        done = self.create_future()
        try:
            done.set_result(work(*arguments))
        except Exception as error:
            done.set_exception(error)
        return done


def virtually[T](work: Coroutine[Any, Any, T], *, to_the_end: bool = False) -> T:
    """Run a coroutine in virtual time. If `finish` is set, also wait for the tasks that it leaves running."""
    loop = VirtualLoop()
    try:
        done = loop.run_until_complete(work)
        while to_the_end and (left := asyncio.all_tasks(loop)):
            loop.run_until_complete(asyncio.wait(left))
        return done
    finally:
        loop.close()
