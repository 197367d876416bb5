"""A program may fork during calls, as torch's DataLoader does for its workers."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

FORKING = """
import asyncio, multiprocessing, sys, threading
from pathlib import Path
from p2pnet.net.rpc.control_socket import control_channel
from p2pnet.net.rpc.methods import method_for
from p2pnet.net.rpc.server import RpcServer
from p2pnet.v1 import common_pb2 as pb

async def answer(request: pb.Refusal, caller: object) -> pb.Refusal:
    return request

async def talk(ready, stop):
    server = RpcServer()
    server.add("Test", {"Echo": method_for(answer)})
    await server.start_control(Path(sys.argv[1]))
    channel = control_channel(Path(sys.argv[1]))
    while not stop.is_set():
        await channel.call("Test/Echo", pb.Refusal(), pb.Refusal, timeout_s=60)
        ready.set()
    await channel.close()
    await server.stop(0)

ready, stop = threading.Event(), threading.Event()
thread = threading.Thread(target=lambda: asyncio.run(talk(ready, stop)))
thread.start()
ready.wait()
fork = multiprocessing.get_context("fork")
for _ in range(60):
    worker = fork.Process(target=int)
    worker.start()
    worker.join()
    print(worker.exitcode)
stop.set()
thread.join()
"""


@pytest.mark.medium
def test_workers_are_forked_during_calls(tmp_path: Path) -> None:
    env = {name: value for name, value in os.environ.items() if not name.startswith("GRPC_")}
    command = [sys.executable, "-c", FORKING, str(tmp_path / "s")]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=120)
    assert done.stdout.split() == ["0"] * 60, done.stderr[-2000:]
