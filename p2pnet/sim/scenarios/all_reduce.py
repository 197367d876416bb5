"""All-reduce over links of limited bandwidth: measures the step time. Sans-I/O.

Each machine computes one data-parallel shard and passes its gradients to the production all-reduce.
Parallel connections share a link: a machine sends packets to its peers round-robin, and receives
them in order of arrival.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Callable, Mapping

import numpy as np

from p2pnet.graph.data_parallel import ReplicaAssignment
from p2pnet.graph.spec import load_spec
from p2pnet.hops.tensors import Array
from p2pnet.sim.scenario import Report, Scenario, Simulation
from p2pnet.testing.environment.world import Machine, World
from p2pnet.vnode.training.all_reduce import AllReduce, Send

_VNODE = "fc"
_WIDTH = 1024  # large enough to be partitioned among 100 replicas, like a real network
_PACKET_BYTES = 1 << 16
_STEP_LIMIT_S = 1e6
_OVERHEAD = 1.25  # allowed ratio of the step time to the analytic estimate


class _Link:
    """A machine's full-duplex access link."""

    def __init__(self, machine: Machine, bytes_s: float, deliver: Callable[[Send], None]) -> None:
        self._world = machine.world
        self._machine = machine
        self._bytes_s = bytes_s
        self._deliver = deliver  # called at the receiver
        # (bytes left, message), by receiver
        self._waiting: dict[_Link, deque[tuple[float, Send]]] = {}
        self._turns: deque[_Link] = deque()
        self._sending = False
        self._busy_until = 0.0  # receiving

    def send(self, to: _Link, send: Send, size_bytes: float) -> None:
        """Queues a message for round-robin transmission."""
        if to not in self._waiting:
            self._waiting[to] = deque()
            self._turns.append(to)
        self._waiting[to].append((size_bytes, send))
        if not self._sending:
            self._next()

    def _next(self) -> None:
        self._sending = bool(self._turns)
        if self._turns:
            to = self._turns.popleft()
            packet_bytes = min(_PACKET_BYTES, self._waiting[to][0][0])
            self._world.after(packet_bytes / self._bytes_s, self._sent, to, packet_bytes)

    def _sent(self, to: _Link, packet_bytes: float) -> None:
        left_bytes, send = self._waiting[to].popleft()
        if left_bytes > packet_bytes:
            self._waiting[to].appendleft((left_bytes - packet_bytes, send))
        come = to._receive(packet_bytes)
        if left_bytes <= packet_bytes:
            delay_s = self._world.links.base_s(self._machine, to._machine)
            self._world.at(come + delay_s, to._deliver, send)
        if self._waiting[to]:
            self._turns.append(to)
        else:
            del self._waiting[to]
        self._next()

    def _receive(self, packet_bytes: float) -> float:
        """Queues a packet on the downlink, and returns its arrival time."""
        self._busy_until = max(self._busy_until, self._world.now) + packet_bytes / self._bytes_s
        return self._busy_until


class _Step(Simulation):
    """One training step of a network with a replica on each machine."""

    def __init__(self, nodes: int, seed: int, options: Mapping[str, float]) -> None:
        self.world, self.options = World(seed), options
        machines = [self.world.machine() for _ in range(nodes)]
        hosts = tuple(machine.peer_id for machine in machines)
        config = {"in_features": _WIDTH, "out_features": _WIDTH}
        spec = {
            "name": "copies",
            "inputs": {"x": {"shape": [_WIDTH]}},
            "nodes": [{"id": _VNODE, "type": "Linear", "config": config}],
            "loss": {"id": "loss", "type": "MSELoss"},
            "optimizer": {"type": "SGD", "lr": 0.1},
        }
        # Bypass the spec's limit on shards, to see how more replicas would scale.
        graph = dataclasses.replace(load_spec(spec), lanes=nodes, micro_batches=nodes)
        self._size = graph.gradient_values(_VNODE)
        self._scale = options["mbytes"] * 1e6 / self._size  # simulated bytes per gradient value
        assignment = ReplicaAssignment(nodes, {_VNODE: hosts, "loss": hosts})
        self.cores = {host: AllReduce(graph, host, assignment) for host in hosts}
        bytes_s = options["mbit_s"] * 1e6 / 8
        self._links = {
            machine.peer_id: _Link(machine, bytes_s, self._arrived) for machine in machines
        }
        self.done_s: dict[str, float] = {}
        for shard, machine in enumerate(machines):
            self.world.at(options["compute_s"] / nodes, self._computed, shard, machine.peer_id)

    def _computed(self, shard: int, host: str) -> None:
        gradients: Array = np.broadcast_to(np.float32(shard + 1), self._size)
        self._carry_out(host, self.cores[host].computed(1, _VNODE, {(shard, shard + 1): gradients}))

    def _arrived(self, send: Send) -> None:
        self.world.note(self.world.by_id[send.to].number, 0, b"%d %d %d" % (send.part, *send.span))
        core = self.cores[send.to]
        sends = core.arrived(send.step, send.vnode, send.part, send.span, send.values)
        self._carry_out(send.to, sends)

    def _carry_out(self, host: str, sends: list[Send]) -> None:
        for send in sends:
            self._links[host].send(self._links[send.to], send, len(send.values) * self._scale)
            self.cores[host].delivered(send)  # receivers have their own timeouts
        if self.cores[host].gathered():
            self.done_s[host] = self.world.now

    def play(self, report: Report) -> None:
        nodes, options = report.nodes, self.options
        self.world.run(lambda: len(self.done_s) == nodes, _STEP_LIMIT_S)
        took_s = max(self.done_s.values(), default=0.0)
        transfer_s = 2 * options["mbytes"] * 8 / options["mbit_s"] * (nodes - 1) / nodes
        calculated_s = options["compute_s"] / nodes + transfer_s
        report.figures = {
            "step s": took_s,
            "calculated s": calculated_s,
            "times as fast as one machine": options["compute_s"] / took_s if took_s else 0.0,
        }
        total = np.float32(nodes * (nodes + 1) // 2)
        right = sum((self.cores[host].totals(1)[_VNODE] == total).all() for host in self.done_s)
        report.expect(right == nodes, f"{right} of {nodes} replicas have the right gradients")
        report.expect(
            took_s <= _OVERHEAD * calculated_s,
            f"a step takes {took_s:.3g} s, not {calculated_s:.3g}",
        )


SCENARIO = Scenario(
    "all-reduce",
    "all-reduce over slow links: how long does a step take?",
    _Step.run,
    nodes=100,
    nodes_max=200,
    options={
        "mbit_s": 100.0,  # bandwidth of each machine, in each direction
        "mbytes": 43.0,  # size of the gradients
        "compute_s": 60.0,  # time for the whole batch on one machine
    },
)
