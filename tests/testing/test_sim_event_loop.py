"""A simulated process's tasks run while its machine does, and end with it."""

from __future__ import annotations

import asyncio

import pytest

from p2pnet.testing.environment import streams
from p2pnet.testing.environment.event_loop import ProcessLoop
from p2pnet.testing.environment.world import Machine, World
from p2pnet.testing.nodes.rpc import Server


def counting(machine: Machine, seen: list[float], errors: list[str]) -> ProcessLoop:
    """A process that records the time every second, and -1 when it is cancelled."""
    loop = ProcessLoop(machine, errors)

    async def count() -> None:
        try:
            while True:
                await asyncio.sleep(1.0)
                seen.append(machine.world.now)
        finally:
            seen.append(-1.0)

    loop.enter(lambda: loop.create_task(count()))
    return loop


def test_tasks_use_virtual_time() -> None:
    world, seen = World(), list[float]()
    counting(world.machine(), seen, [])
    world.run_for(3.5)
    assert seen == pytest.approx([1.0, 2.0, 3.0], abs=1e-4)


def test_a_paused_process_is_late() -> None:
    world, seen = World(), list[float]()
    machine = world.machine()
    counting(machine, seen, [])
    world.run_for(1.5)
    machine.pause()
    world.run_for(3.0)
    machine.resume()
    world.run_for(1.1)
    assert seen == pytest.approx([1.0, 4.5, 5.5], abs=1e-4)


def test_a_killed_process_stops_and_the_next_starts_fresh() -> None:
    world, seen = World(), list[float]()
    machine = world.machine()
    loop = counting(machine, seen, [])
    world.run_for(1.5)
    machine.restart()
    assert not loop.alive
    world.run_for(3.0)
    assert seen == pytest.approx([1.0, -1.0], abs=1e-4)


def test_a_task_that_has_not_begun_ends_with_its_process() -> None:
    machine, seen = World().machine(), list[float]()
    machine.pause()
    counting(machine, seen, [])
    machine.kill()  # must not leave a never-awaited coroutine
    assert seen == []


def test_uncaught_exceptions_are_recorded() -> None:
    world, errors = World(), list[str]()
    loop = ProcessLoop(world.machine(), errors)

    def fail() -> None:
        raise ValueError("a bug")

    loop.enter(loop.call_soon, fail)
    assert len(errors) == 1
    assert "ValueError: a bug" in errors[0]


@pytest.mark.parametrize("is_open", [True, False])
def test_a_stream_that_broke_before_it_was_served_starts_no_task(is_open: bool) -> None:
    world, errors = World(), list[str]()
    caller, server = world.machine(), Server(world.machine())
    server.loop = ProcessLoop(server.machine, errors)
    _, end = streams.pair(caller, server.machine)
    if not is_open:
        end.reset("hung up")
    server.serve(caller.peer_id, ("Blob/Put", end, 1.0))
    assert (end.on_message is not None) == is_open


def test_closing_a_stream_does_not_overtake_a_lost_message() -> None:
    world, seen = World(), list[str]()
    sender, receiver = streams.pair(world.machine(), world.machine())
    receiver.on_message = receiver.ended = seen.append
    world.links.loss = 1.0
    sender.send("reply")
    sender.close("done")
    world.links.loss = 0.0
    world.run_for(1.0)
    assert seen == ["reply", "done"]
