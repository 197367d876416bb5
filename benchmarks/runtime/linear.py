"""One remote linear layer with one and with sixteen clients, against hivemind's RemoteExpert.

p2pnet: forward is `net(x)`; forward and backward is one `train_step` with an MSELoss, including its
decision. hivemind: forward is `expert(x)`; forward and backward adds an MSE loss and `backward()`,
which also applies the optimizer. Each has one host and one client process. Concurrent clients are
threads, as RemoteExpert requires. Bare gRPC with TLS is the lower bound for a forward pass over
gRPC. p2pnet is measured twice: with TLS, as between machines, which the goals apply to; and with
the local transport, which it uses on one machine.
"""

from __future__ import annotations

import json
import statistics
import sys
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.figures import Figure
from benchmarks.processes import Process, Processes, cpu_s_of
from benchmarks.runtime.nodes import SAMPLES, SGD, WIDTH, Experts, OneCpu, chain_of
from benchmarks.runtime.results import HIVEMIND, P2PNET, Goal, Line, Results, Run, summarize
from benchmarks.systems import ROOT
from p2pnet.net.rpc.local import SWITCH

CALLERS = 16
_LIMIT_S = 1.0
_LIMIT_AT_ONCE_S = 1.5
_LOCAL = "local"
_GRPC = "bare gRPC, TLS"
_ONE_MACHINE = "p2pnet, local transport"
_UID = "linear.0"
_SUBMIT_S = 120.0

Values = dict[str, list[float]]  # by measurement, one value per round


def measure(directory: Path, run: Run) -> Results:
    """Measures the systems in alternating rounds. Raises `processes.Failed`."""
    with Processes(directory) as processes:
        swarm = OneCpu(processes, directory, 1)
        swarm.submit(chain_of("linear", 1, optimizer=SGD))
        remote = _remote_client(processes, swarm.data_dir(0))
        remote.ask("submit", _SUBMIT_S, spec=chain_of("remote", 1, optimizer=SGD))
        sides = {
            P2PNET: _Side(remote, swarm.nodes, name="remote", samples=SAMPLES),
            _ONE_MACHINE: _Side(swarm.client, swarm.nodes, name="linear", samples=SAMPLES),
        }
        if run.hivemind:
            experts = Experts(processes, [_UID], SGD)
            sides[HIVEMIND] = _Side(experts.client, [experts.server], uid=_UID, samples=SAMPLES)
        alone = processes.start([sys.executable, "-m", "benchmarks.peers.torch_alone"], ROOT)
        sides[_LOCAL] = _Side(alone, [], width=WIDTH, samples=SAMPLES)
        sides[_GRPC] = _Side(*_over_grpc(processes), width=WIDTH, samples=SAMPLES)
        for _ in range(run.rounds):
            for who, side in sides.items():
                side.one_by_one("forward")
                if who != _GRPC:
                    side.one_by_one("train")
                if who in (P2PNET, _ONE_MACHINE, HIVEMIND):
                    side.at_once()
    return Results(_lines(sides), samples={who: dict(side.values) for who, side in sides.items()})


class _Side:
    """A client, its hosts, and their measurements.

    Attributes:
        values: one value per round. "forward" and "train" in ms; "forward CPU" and "train CPU"
            in ms, for client and hosts together; "at once" in samples per second.
    """

    def __init__(self, client: Process, hosts: Sequence[Process], **arguments: Any) -> None:
        self.values: Values = defaultdict(list)
        self._client = client
        self._everybody = [client, *hosts]
        self._arguments = arguments

    def one_by_one(self, do: str) -> None:
        self._client.ask(do, limit_s=0.0, **self._arguments)  # first calls import modules
        cpu_s = cpu_s_of(self._everybody)
        took_ms: list[float] = self._client.ask(do, limit_s=_LIMIT_S, **self._arguments)["took_ms"]
        self.values[do].append(statistics.median(took_ms))
        self.values[f"{do} CPU"].append(1000 * (cpu_s_of(self._everybody) - cpu_s) / len(took_ms))

    def at_once(self) -> None:
        done = self._client.ask(
            "at_once", callers=CALLERS, limit_s=_LIMIT_AT_ONCE_S, **self._arguments
        )
        self.values["at once"].append(done["per_second"] * SAMPLES)


def _remote_client(processes: Processes, data_dir: Path) -> Process:
    """Starts a p2pnet client that calls its host as if that were on another machine."""
    command = [sys.executable, "-m", "benchmarks.peers.p2pnet_client", str(data_dir)]
    client = processes.start(["env", f"{SWITCH}=0", *command], ROOT)
    client.line()
    return client


def _over_grpc(processes: Processes) -> tuple[Process, list[Process]]:
    """Starts the bare gRPC client and server."""
    command = [sys.executable, "-m", "benchmarks.peers.linear_grpc"]
    host = processes.start([*command, "serve", str(WIDTH)], ROOT)
    arguments = json.loads(host.line())["arguments"]
    return processes.start([*command, "send", *arguments], ROOT), [host]


def _lines(sides: dict[str, _Side]) -> list[Line]:
    def figures(what: str) -> dict[str, Figure]:
        return {
            who: summarize(side.values[what]) for who, side in sides.items() if what in side.values
        }

    forward = figures("forward")
    local_ms = forward[_LOCAL].value
    hops = {
        who: Figure(one.value - local_ms, one.low - local_ms, one.high - local_ms, one.rounds)
        for who, one in forward.items()
        if who != _LOCAL
    }
    third, three_times = Goal(ratio_max=1 / 3), Goal(ratio_min=3.0)
    at_once = f"forward, {CALLERS} clients at once"
    overhead = "overhead of a hop, 128 KiB each way, TLS, p50"
    locally = "  with the local transport"
    return [
        Line("Linear 1024, batch 32: forward, TLS, p50", "ms", forward, goal=third),
        Line(locally, "ms", forward, ours=_ONE_MACHINE),
        Line("  CPU of host and client, a forward", "ms", figures("forward CPU")),
        Line("forward and backward p50", "ms", figures("train"), goal=third),
        Line("  CPU of host and client, forward and backward", "ms", figures("train CPU")),
        Line(overhead, "ms", hops, rival=_GRPC, goal=Goal(ratio_max=1.3)),
        Line(locally, "ms", hops, rival=_GRPC, ours=_ONE_MACHINE),
        Line(at_once, "samples/s", figures("at once"), goal=three_times),
    ]
