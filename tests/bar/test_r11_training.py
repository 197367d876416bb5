"""R11: training on real processes over bad links, as a pipeline, with replicas and in rounds.

Each of three nodes announces a proxy, like a router's forwarded ports, so gossip, the DHT and gRPC
all cross a bad link. The nodes meet over perfect links, which then degrade; each job is submitted,
trained and checked from the command line.

Up to 300 ms/5 %, every job must finish with the correct weights. Beyond that it may also end with
an error message, but never hang. Short form: a pipeline at 16 ms/0.1 %. Full form: all three jobs
on each link. The mutant's client gives up on connections that are slower than loopback.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from queue import Queue
from random import Random
from threading import Thread
from typing import Any

import numpy as np
import pytest
import trio
from fault_proxy import PERFECT, Proxy, Quality, link
from scale import SCALE
from swarm import COMMAND, START_S, Result, Swarm, preloaded_fork_server, run

from p2pnet.net.rpc import local

pytestmark = pytest.mark.alone

NODES = 3
STEPS, BATCH, WIDTH = 8, 32, 32
# A node listens on its proxies' port numbers, which other programs may be using on 127.0.0.1.
FORWARDER, HOME = "127.0.0.2", "127.0.0.3"
COMMAND_S = 720.0  # a command that takes longer hangs: clients wait for at most 600 s

GOOD = "16 ms/0.1 %"
LINKS = {
    GOOD: link(0.016, 0.001),
    "150 ms/2 %": link(0.15, 0.02),
    "300 ms/5 %": link(0.3, 0.05),
}
WORSE_LINKS = {
    "600 ms/5 %, bursts of 1 s every 4 s": link(0.6, 0.05, burst_s=1.0, every_s=4.0),
    "600 ms/10 %, bursts of 3 s every 5 s": link(0.6, 0.1, burst_s=3.0, every_s=5.0),
}

LINEAR = {"type": "Linear", "config": {"in_features": WIDTH, "out_features": WIDTH}}
SPEC = {
    "inputs": {"x": {"shape": [WIDTH]}},
    "nodes": [{"id": f"fc{n}", "group": f"stage{n}", **LINEAR} for n in range(NODES)],
    "loss": {"id": "loss", "type": "CrossEntropyLoss"},
    "optimizer": {"type": "SGD", "lr": 0.1},
}
# Additions to the spec, and options of `submit`.
JOBS: dict[str, tuple[dict[str, Any], tuple[str, ...]]] = {
    "pipeline": ({"micro_batches": 2, "cut_every": 4}, ("--hosts-min", str(NODES))),
    "replicas": ({"micro_batches": 2, "cut_every": 4, "lanes": 2, "replicas": 2}, ()),
    "rounds": ({"rounds": {"steps": 2}}, ()),
}


class CommandError(Exception):
    """A command ended with an error message."""


@contextmanager
def proxies(count: int) -> Iterator[list[Proxy]]:
    """Runs proxies in a thread. Each forwards to its own port number at `HOME`."""
    opened: Queue[tuple[list[Proxy], Callable[[], None]]] = Queue()

    async def serve() -> None:
        token = trio.lowlevel.current_trio_token()
        async with trio.open_nursery() as nursery:
            found = [await Proxy(nursery, Random(n)).open(FORWARDER) for n in range(count)]
            for proxy in found:
                proxy.to(proxy.port, HOME)
            opened.put((found, lambda: token.run_sync_soon(nursery.cancel_scope.cancel)))

    thread = Thread(target=trio.run, args=(serve,))
    thread.start()
    found, stop = opened.get(timeout=START_S)
    try:
        yield found
    finally:
        stop()
        thread.join()


@dataclass
class Rig:
    """Nodes behind proxies. Commands run beside the first node."""

    swarm: Swarm
    libp2p: list[Proxy]
    grpc: list[Proxy]
    command: tuple[str, ...] = COMMAND

    def set_links(self, quality: Quality) -> None:
        for proxy in (*self.libp2p, *self.grpc):
            proxy.quality = quality

    def cli(self, *args: str) -> Any:
        """The last JSON line of a command. Raises CommandError if it ends with an error message."""
        command = [*self.command, *args, "--json", "--data-dir", str(self.swarm.nodes[0].data_dir)]
        server = preloaded_fork_server() if self.command == COMMAND else None
        done = run(command, self.swarm.env, COMMAND_S, server)
        if done.rc:
            # Progress reports may precede the error.
            assert "Traceback" not in done.err, done
            raise CommandError(Result(done.rc, "", done.err.splitlines()[-1]).sentence())
        return done.lines[-1]

    def train(self, job: str, name: str) -> float:
        """Submits and trains a network over a link, checks it, and returns the time taken."""
        additions, options = JOBS[job]
        directory = self.swarm.directory
        spec = directory / "spec.json"
        spec.write_text(json.dumps({**SPEC, **additions, "name": job}))
        data = "--data", f"file://{directory}/data.npz", "--batch-size", str(BATCH)
        self.set_links(LINKS.get(name, PERFECT))  # on worse links, no job would get to train
        began = time.monotonic()
        self.cli("submit", str(spec), *options)
        self.set_links((LINKS | WORSE_LINKS)[name])
        assert self.cli("train", job, *data)["steps"] == STEPS
        took_s = time.monotonic() - began
        assert all(proxy.bytes > STEPS * BATCH * WIDTH * 4 for proxy in self.grpc)
        self.set_links(PERFECT)
        try:  # recomputes all steps from the seed, in one process
            audit = self.cli("audit", job, *data, "--commits", f"0:{STEPS}")
        except CommandError as error:
            raise AssertionError(f"the audit failed: {error}") from None
        assert (audit["step"], audit["verdict"]) == (STEPS, "same")
        return took_s


@pytest.fixture
def rig(tmp_path: Path) -> Iterator[Rig]:
    rng, samples = np.random.default_rng(0), STEPS * BATCH
    x, y = rng.random((samples, WIDTH), np.float32), rng.integers(WIDTH, size=samples)
    np.savez(tmp_path / "data.npz", x=x, y=y)
    with proxies(NODES) as libp2p, proxies(NODES) as grpc, Swarm(tmp_path) as swarm:
        swarm.env[local.SWITCH] = "0"
        for announced, calls in zip(libp2p, grpc, strict=True):
            swarm.join(
                *("--listen", f"/ip4/{HOME}/tcp/{announced.port}", "--announce", announced.addr),
                *("--grpc-port", str(calls.port), "--no-lan", "--no-port-mapping"),
            )
            swarm.bootstrap.write_text(swarm.nodes[0].link)
        swarm.wait_until_all_see_all()
        # Without the local transport and other addresses, tensors cannot bypass the proxies.
        targets = {target for row in swarm.nodes[0].client.members() for target in row["grpc"]}
        assert targets == {f"{FORWARDER}:{proxy.port}" for proxy in grpc}
        yield Rig(swarm, libp2p, grpc)


@pytest.mark.parametrize("job", JOBS if SCALE.as_written else ["pipeline"])
@pytest.mark.parametrize("name", LINKS | WORSE_LINKS if SCALE.as_written else [GOOD])
def test_r11_training(rig: Rig, name: str, job: str, figure: Callable[[str], None]) -> None:
    try:
        took_s = rig.train(job, name)
    except CommandError as error:
        if name in LINKS:
            raise
        figure(f"ends with: {error}")
    else:
        figure(f"correct weights after {took_s:.0f} s")


def test_r11_mutant_whose_dial_timeout_only_suits_loopback(rig: Rig) -> None:
    mutant = (
        "from p2pnet.cli import main; from p2pnet.net.rpc.dialer import TcpDialer; "
        "TcpDialer.target_s = property(lambda _: 0.02, lambda *_: None); main()"
    )
    rig.command = sys.executable, "-c", mutant
    with pytest.raises(CommandError, match="did not answer in time"):
        rig.train("pipeline", GOOD)
