"""Streamed calls, in a process that imports hivemind: oversized input is refused unread."""

from __future__ import annotations

import os
import sys
from typing import Any

import pytest
from swarm import run
from world import preloaded_fork_server

_COMMON = """
import asyncio, json
from types import SimpleNamespace
from hivemind.p2p import P2P
from hivemind.proto import runtime_pb2
from hivemind.proto.p2pd_pb2 import RPCError
from p2pnet.hivemind.experts import server_shell
from p2pnet.hivemind.experts.uids import CallError, Expert, Slot
from p2pnet.hivemind.experts.server_shell import ConnectionHandler
from p2pnet.graph.settings import TensorSpec

class Writer:
    def __init__(self): self.data, self.closed = b"", False
    def write(self, data): self.data += bytes(data)
    def close(self): self.closed = True
    async def drain(self): pass
    def said(self):
        assert self.closed
        marker, data = self.data[:1], self.data[9:]
        if marker == P2P.ERROR_MARKER:
            return RPCError.FromString(data).message
        return runtime_pb2.ExpertResponse.FromString(data).metadata.decode() if data else ""

def header(length, marker=P2P.MESSAGE_MARKER):
    return marker + length.to_bytes(8, "big")

def frame(data):
    return header(len(data)) + data

END = header(0, P2P.ERROR_MARKER)
MIB = 1 << 20
"""

_READING = """
class Call:
    def __init__(self, refuse, sizes, uids):
        self.refuse, self.sizes, self.uids = refuse, sizes, uids
    def expect(self, size_bytes):
        self.sizes.append(size_bytes)
    def receive(self, request):
        self.uids.append(request.uid)
        if self.refuse:
            raise CallError(self.refuse)
    async def answer(self):
        return [runtime_pb2.ExpertResponse(metadata=b"done")]
    def close(self):
        self.sizes.append("closed")

async def said(*frames, refuse="", hangs_up=True):
    reader, writer, sizes, uids = asyncio.StreamReader(), Writer(), [], []
    for one in frames:
        reader.feed_data(one)
    if hangs_up:
        reader.feed_eof()
    await server_shell.answer_stream(reader, writer, lambda: Call(refuse, sizes, uids))
    assert sizes.pop() == "closed"
    return len(sizes), uids, writer.said()

async def reading():
    server_shell.READ_CALL_S = 0.05
    call = frame(runtime_pb2.ExpertRequest(uid="a.0").SerializeToString())
    return {
        "good": await said(call, call, END),
        "long": await said(call, header(1 << 40)),
        "garbage": await said(frame(bytes([255] * 9))),
        "refused": await said(call, call, END, refuse="no"),
        "cut": await said(call),
        "slow": await said(call, header(MIB), hangs_up=False),
    }
"""

# An expert with samples of 256 KiB and at most 1024 per call, so 256 MiB in total.
_HOLDING = """
def slots(name):
    return (Slot(name, TensorSpec((512, 128))),)

class Network:
    async def forward(self, expert, tensors):
        return [tensor[:, :1] for tensor in tensors]  # what it is does not matter here

async def begin(handle, caller, *frames):
    reader, writer = asyncio.StreamReader(), Writer()
    task = asyncio.create_task(handle(SimpleNamespace(peer_id=caller), reader, writer))
    for one in frames:
        reader.feed_data(one)
        for _ in range(8):
            await asyncio.sleep(0)
    return SimpleNamespace(reader=reader, writer=writer, task=task)

async def ended(one):
    one.reader.feed_eof()
    await one.task
    return one.writer.said()

def head(samples, data_bytes, uid="seq.0"):
    tensor = runtime_pb2.Tensor(
        buffer=bytes(data_bytes), size=(samples, 512, 128), dtype="float32"
    )
    return frame(runtime_pb2.ExpertRequest(uid=uid, tensors=[tensor]).SerializeToString())

def more(data_bytes):
    tensor = runtime_pb2.Tensor(buffer=bytes(data_bytes))
    return frame(runtime_pb2.ExpertRequest(uid="seq.0", tensors=[tensor]).SerializeToString())

async def holding():
    handler = ConnectionHandler()
    expert = Expert("seq.0", "", True, slots("x"), slots("y"), 1024, "forward")
    handler.experts = {"seq.0": (Network(), expert)}
    added = {}
    class Daemon:
        async def add_protobuf_handler(self, *given): pass
        async def add_binary_stream_handler(self, name, handle): added[name] = handle
    await handler.add_p2p_handlers(Daemon())
    handle = added["ConnectionHandler.rpc_forward_stream"]
    told = {}

    one = await begin(handle, "a", head(8, MIB), more(MIB), END)
    told["fits"] = [len(one.writer.data) > 8 * 512, await ended(one)]
    one = await begin(handle, "a", head(1024, 0))
    told["never"] = await ended(one)
    one = await begin(handle, "a", head(8, MIB), header(2 * MIB))
    told["no room in the call"] = await ended(one)

    holders = []
    for caller in "ab":  # 16 messages of 8 MiB, all but read, take half of what there is
        for _ in range(16):
            holders.append(await begin(handle, caller, header(8 * MIB), bytes(100)))
        one = await begin(handle, caller, header(8 * MIB))
        told["full for " + caller] = await ended(one)
    one = await begin(handle, "c", header(8 * MIB))
    told["full for all"] = await ended(one)
    for one in holders:
        await ended(one)
    one = await begin(handle, "c", head(8, 2 * MIB), END)
    told["free again"] = await ended(one)

    holders = [await begin(handle, "abcd"[n % 4], head(8, 0)) for n in range(64)]
    told["heads"] = await ended(await begin(handle, "e", head(8, 0)))
    for one in holders:
        await ended(one)
    holders = [await begin(handle, "abcd"[n % 4]) for n in range(256)]
    one = await begin(handle, "e")
    await one.task  # at once: nothing of it is read
    told["many"] = one.writer.said()
    for one in holders:
        await ended(one)
    return told

server_shell.REFUSAL_S = 0.05
told = {"holding": asyncio.run(holding()), "reading": asyncio.run(reading())}
print(json.dumps(told))
"""


@pytest.fixture(scope="module")
def outcomes() -> Any:
    """The subprocess's results, shared because importing hivemind is slow."""
    command = [sys.executable, "-c", _COMMON + _READING + _HOLDING]
    done = run(command, dict(os.environ), server=preloaded_fork_server())
    assert done.rc == 0, done.err
    return done.json


def test_oversized_slow_or_malformed_streams_are_refused_with_a_reason(outcomes: Any) -> None:
    assert outcomes["reading"] == {
        "good": [2, ["a.0", "a.0"], "done"],
        "long": [1, ["a.0"], "a message has 1.0 TiB, the limit is 8.0 MiB: split it"],
        "garbage": [1, [], "a message is not a valid hivemind message"],
        "refused": [1, ["a.0"], "no"],
        "cut": [1, ["a.0"], ""],
        "slow": [2, ["a.0"], "the call was not complete within 0.05 s"],
    }  # fmt: skip


def busy(refusal: str) -> str:
    """Extracts the variable part of a "busy" refusal."""
    start, end = "this gateway is busy: large calls use 256.0 MiB (", (
        " of them yours), the limit is 256.0 MiB (128.0 MiB per caller). Try again in a moment"
    )  # fmt: skip
    assert refusal.startswith(start), refusal
    assert refusal.endswith(end), refusal
    return refusal.removeprefix(start).removesuffix(end)


def test_calls_over_the_memory_limit_are_refused_before_they_are_read(outcomes: Any) -> None:
    holding = outcomes["holding"]
    assert holding["fits"] == [True, ""]
    assert holding["never"] == (
        "this call needs 512.0 MiB with its answer, the limit is 256.0 MiB: call with fewer samples"
    )
    assert holding["no room in the call"] == (
        "a message has 2.0 MiB, but the tensors of this call to seq.0 need only 1.0 MiB more"
    )
    # Announced messages reserve memory: half of it for one caller, then all of it.
    assert "128.0 MiB of them yours" in holding["full for a"]
    assert busy(holding["full for b"]) == "128.0 MiB"
    assert busy(holding["full for all"]) == "0 B"
    assert holding["free again"] == ""
    assert busy(holding["heads"]) == "0 B"  # sizes declared by headers
    assert holding["many"].startswith(
        "this gateway is busy: 256 large calls are open (0 of them yours), the limit is 256"
    )
