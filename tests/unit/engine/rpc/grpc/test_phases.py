"""Tests that the steps of gRPC calls run grouped by their kind."""

import asyncio

from engine.rpc.grpc.phases import Phases


async def test_steps_of_one_kind_run_together_and_in_order_even_if_one_fails() -> None:
    phases, done, errors = Phases(), list[str](), list[Exception]()
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context["exception"]))
    phases.add("read", done.append, "read 1")
    phases.add("post", int, "no number")
    phases.add("post", done.append, "post 1")
    phases.add("read", lambda text: phases.add("read", done.append, text), "later read")
    phases.add("read", done.append, "read 2")
    await asyncio.sleep(0)
    assert (done, list(map(type, errors))) == (["read 1", "read 2", "post 1"], [ValueError])
    await asyncio.sleep(0)
    assert done[3:] == ["later read"]
