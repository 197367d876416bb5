"""The demo: a swarm on one machine trains a network and survives three kills.

Nothing is simulated: the nodes are separate processes that talk over loopback, and are killed with
SIGKILL. The trained weights are compared, bit for bit, with the same training in plain torch.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib import resources
from typing import Any, Self

import click
import yaml

from p2pnet.api.blocking import Client, Network
from p2pnet.base.datadir import DataDir
from p2pnet.base.keys import short
from p2pnet.cli.output import print_json
from p2pnet.cli.progress_bar import ProgressBar
from p2pnet.cli.still_working import watching
from p2pnet.client.session import Session
from p2pnet.compute.state import model_digest
from p2pnet.data.datasets import batches, open_data
from p2pnet.errors import LocalError, P2PNetError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.testing.local_swarm import LocalNode, LocalSwarm
from p2pnet.v1 import control_pb2

EPOCHS = 12
BATCH_SIZE = 32
SEED = 0
ACCURACY_MIN = 0.95
BOOTSTRAP_DIES_AFTER = 2  # epochs
HOST_DIES_AFTER = 5
ORCHESTRATOR_DIES_AFTER = 8
HOST_TURNS_FAULTY_AFTER = 4


class Reporter(ProgressBar):
    """Shows progress on standard error or, with --json, as one JSON line per event on stdout."""

    def __init__(self, as_json: bool) -> None:
        super().__init__("training")
        self.phase = "starting"
        self.phases: list[tuple[str, float]] = []
        self._json = as_json

    def __enter__(self) -> Self:
        if not self._json:
            self._contexts.enter_context(watching(""))
        return super().__enter__()

    def say(self, text: str) -> None:
        """Shows a message."""
        if self._json:
            print_json({"event": "said", "text": text})
        else:
            click.echo(text, err=True)

    @contextmanager
    def timed(self, name: str) -> Iterator[None]:
        """Runs a phase, and reports its end."""
        self.phase, started = name, time.monotonic()
        yield
        seconds = time.monotonic() - started
        self.phases.append((name, seconds))
        if self._json:
            print_json({"event": "phase", "name": name, "seconds": round(seconds, 2)})
        else:
            self.say(f"✓ {name} ({seconds:.1f} s)")


class DemoSwarm(LocalSwarm):
    """The demo's nodes, started with fault injection enabled."""

    prefix = "p2pnet-demo-"
    options = ("--faults",)

    def members_ready(self, rows: list[dict[str, Any]], report: Reporter) -> None:
        """Called when all nodes have joined."""

    def result(self, report: Reporter, client: Client) -> dict[str, Any]:
        """Extra fields for the demo's result."""
        return {}


def digits_spec() -> Any:
    """The spec of the network `digits`, which comes with p2pnet."""
    return yaml.safe_load(resources.files("p2pnet").joinpath("data/digits.yaml").read_bytes())


def run_demo(
    swarm: DemoSwarm, nodes: int, report: Reporter, *, kill: bool, faulty_host: bool = False
) -> dict[str, Any]:
    """Runs the demo, and returns the result that `p2pnet demo --json` prints last.

    With `faulty_host`, all results are verified, and one host turns faulty during training.

    Raises:
        P2PNetError: a phase failed or the result is wrong.
    """
    started = time.monotonic()
    with swarm, ExitStack() as stack:
        demo = _Demo(swarm, report, kill, faulty_host)
        try:
            result = demo.run(nodes, stack)
        except P2PNetError as error:
            why = f"the demo failed while {report.phase}: {error}"
            raise LocalError(f"{why}\n{swarm.logs()}") from error
        report.say("stopping the nodes")
    return {**result, "seconds": round(time.monotonic() - started, 1)}


class _Demo:
    def __init__(self, swarm: DemoSwarm, report: Reporter, kill: bool, faulty_host: bool) -> None:
        self._swarm = swarm
        self._report = report
        self._kill = kill
        self._with_faulty_host = faulty_host
        self._faulty: list[str] = []
        self._killed: list[dict[str, Any]] = []
        self._killed_at = 0.0

    def run(self, nodes: int, stack: ExitStack) -> dict[str, Any]:
        with self._report.timed(f"starting {nodes} nodes"):
            self._swarm.start_all(nodes)
        # The client uses the last node, which is never killed. The second is the orchestrator.
        client = stack.enter_context(Client(data_dir=self._swarm.nodes[-1].data_dir))
        with self._report.timed("finding each other"):
            self._swarm.members_ready(self._swarm.wait_for_members(client), self._report)
        with self._report.timed("placing the network"):
            network = self._submit(client)
        x, y = open_data("digits:train")
        with self._report.timed("training"):
            self._train(client, network, x, y)
        with self._report.timed("testing"):
            test_x, test_y = open_data("digits:test")
            accuracy = float((network(test_x).argmax(axis=1) == test_y).mean())
            digest = network.digest()
            rows = network.locate()
        with self._report.timed("the same in plain torch"):
            exact = plain_torch_digest(network.graph, x, y) == digest
        status = network.status()
        moves = [
            {
                "vnode": move.vnode,
                "from": move.from_host,
                "to": move.to_host,
                "seconds": round(move.seconds, 2),
                "reason": move.reason,
            }
            for move in status.relocations
        ]
        quarantined = network.quarantined()
        self._check(accuracy, exact, moves, rows)
        if [row["peer_id"] for row in quarantined] != self._faulty:
            raise LocalError(
                f"the faulty hosts are {self._faulty}, but {quarantined} are quarantined"
            )
        return {
            "nodes": nodes,
            "killed": self._killed,
            "condemned": quarantined,
            "relocations": moves,
            "accuracy": accuracy,
            "vnodes": rows,
            "steps": int(status.committed_step),
            "model_digest": digest,
            "equals_torch": exact,
            **self._swarm.result(self._report, client),
        }

    def _submit(self, client: Client) -> Network:
        spec = digits_spec()
        if self._with_faulty_host:
            spec["check"] = "all"
        first = self._orchestrator.peer_id
        network = client.submit(spec, orchestrator=first, hosts_min=min(len(self._swarm.nodes), 6))
        hosts = {row["peer_id"] for row in network.locate()}
        self._report.say(f"{len(network.info.vnodes)} VNodes on {len(hosts)} hosts")
        return network

    def _train(self, client: Client, network: Network, x: Any, y: Any) -> None:
        total = -(-len(x) // BATCH_SIZE) * EPOCHS

        def on_step(step: int, loss: float) -> None:
            self._note_recovery()
            self._report.what = f"training, loss {loss:.4f}"
            self._report.show(step, total)

        def on_epoch(row: dict[str, Any]) -> None:
            self._report.say(
                f"epoch {row['epoch']}: loss {row['loss']:.4f}, accuracy {row['accuracy']:.4f}, "
                f"{row['samples_per_s']:.0f} samples/s"
            )
            if self._kill and row["epoch"] == BOOTSTRAP_DIES_AFTER:
                self._kill_role(self._swarm.nodes[0], "bootstrap peer")
            if self._kill and row["epoch"] == HOST_DIES_AFTER:
                self._kill_in_backward(client, network)
            if self._kill and row["epoch"] == ORCHESTRATOR_DIES_AFTER:
                self._kill_role(self._orchestrator, "orchestrator")
            if self._with_faulty_host and row["epoch"] == HOST_TURNS_FAULTY_AFTER:
                self._make_faulty(client, network)

        network.train(
            lambda epoch: batches(x, y, BATCH_SIZE, SEED, epoch),
            epochs=EPOCHS,
            on_step=on_step,
            on_epoch=on_epoch,
        )

    def _kill_role(self, node: LocalNode, role: str) -> None:
        self._kill_node(node, role)
        self._report.say(f"SIGKILL to the {role} {short(node.peer_id)}")

    @property
    def _orchestrator(self) -> LocalNode:
        return self._swarm.nodes[1]

    def _kill_node(self, node: LocalNode, what: str) -> None:
        self._swarm.kill(node)
        self._killed.append({"peer_id": node.peer_id, "what": what})
        self._killed_at = time.monotonic()

    def _note_recovery(self) -> None:
        """Reports the time since the last kill, at the first step decided after it."""
        if self._killed and "seconds" not in self._killed[-1]:
            seconds = round(time.monotonic() - self._killed_at, 2)
            self._killed[-1]["seconds"] = seconds
            self._report.say(f"the next step was decided {seconds:.1f} s after the kill")

    def _kill_in_backward(self, client: Client, network: Network) -> None:
        """Kills the host of a Linear layer during its next backward pass."""
        vnode, node = self._some_linear(network)

        async def stop_and_kill() -> None:
            step = await _inject_fault(node, "backward", vnode)
            what = f"host of {vnode}, inside the backward pass of step {step}"
            self._kill_node(node, what)
            shutil.rmtree(node.data_dir)
            self._report.say(
                f"SIGKILL to {short(node.peer_id)} inside the backward pass of {vnode}, "
                f"step {step}; its disk is gone too"
            )

        client.start(stop_and_kill())

    def _make_faulty(self, client: Client, network: Network) -> None:
        """Makes the host of a Linear layer inflate its results by 1 % from now on."""
        _, node = self._some_linear(network)
        self._faulty.append(node.peer_id)

        async def corrupt() -> None:
            await _inject_fault(node, "corrupt", "larger")
            self._report.say(f"{short(node.peer_id)} makes all its results 1 % larger from now on")

        client.start(corrupt())

    def _some_linear(self, network: Network) -> tuple[str, LocalNode]:
        """Picks a VNode (preferably Linear) that is on neither the orchestrator nor the client."""
        spared = (self._orchestrator.peer_id, self._swarm.nodes[-1].peer_id)
        place = {row["vnode"]: row["peer_id"] for row in reversed(network.locate())}
        linears_first = sorted(network.graph.nodes, key=lambda node: node.type != "Linear")
        for node in linears_first:
            if place[node.id] not in spared:
                return node.id, self._swarm.by_peer(place[node.id])
        raise LocalError("only the orchestrator and the client's node host VNodes: raise --nodes")

    def _check(
        self, accuracy: float, exact: bool, moves: list[dict[str, Any]], rows: list[dict[str, Any]]
    ) -> None:
        self._report.phase = "checking the result"
        dead = {kill["peer_id"] for kill in self._killed}
        if self._kill and len(dead) != 3:
            raise LocalError(f"{len(dead)} of 3 peers were killed")
        if self._kill and not moves:
            raise LocalError("no VNode was relocated")
        if any(row["peer_id"] in dead for row in rows):
            raise LocalError("the DHT lists a dead peer as the host of a VNode")
        if accuracy < ACCURACY_MIN:
            raise LocalError(f"the test accuracy is {accuracy:.4f}, under {ACCURACY_MIN}")
        if not exact:
            raise LocalError("the weights differ from the same training in plain torch")


async def _inject_fault(node: LocalNode, point: str, what: str) -> int:
    """Injects a fault into a node, and returns the step at which it took effect."""
    request = control_pb2.BreakRequest(point=point, vnode=what)
    session = Session(DataDir(node.data_dir).socket())
    try:
        return (await session.ask_node(request, timeout_s=60.0)).step
    finally:
        await session.close()


def plain_torch_digest(graph: CompiledGraph, x: Any, y: Any) -> str:
    """The `model_digest` of the same training in one process, with torch's own optimizer."""
    import torch
    from torch import nn

    from p2pnet.compute.components import init_seed
    from p2pnet.compute.layers.modules import Add

    torch.set_num_threads(1)
    layers: dict[str, nn.Module] = {}
    for node in graph.nodes:
        torch.manual_seed(init_seed(graph.seed, node.id))
        kind = Add if node.type == "Add" else getattr(nn, node.type)
        layers[node.id] = kind(**node.config)
    # torch's classes are in dimension 1, and it needs no uniform weights
    ours = ("class_dim", "weight")
    options = {key: value for key, value in graph.loss.config.items() if key not in ours}
    loss_of = getattr(nn, graph.loss.type)(**options)
    params = [param for layer in layers.values() for param in layer.parameters()]
    optimizer = getattr(torch.optim, graph.optimizer.type)(params, **graph.optimizer.config)
    for epoch in range(1, EPOCHS + 1):
        for x_batch, y_batch in batches(x, y, BATCH_SIZE, SEED, epoch):
            values = {"x": torch.from_numpy(x_batch)}
            for node in graph.nodes:
                values[node.id] = layers[node.id](*(values[ref] for ref in node.inputs))
            loss = loss_of(values[graph.output], torch.from_numpy(y_batch))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
    weights = {
        f"{vnode}.{name}": tensor.detach().numpy()
        for vnode, layer in layers.items()
        for name, tensor in layer.state_dict().items()
    }
    return model_digest(weights)
