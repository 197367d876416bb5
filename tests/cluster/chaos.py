"""Trains `digits` while processes are killed repeatedly, and records what happens.

Every few seconds a random node gets SIGKILL, including bootstrap peers, the orchestrator and log
replicas. It restarts later with its old data directory and ports. Only the feeder is spared. The
seed determines the victims and their downtime, but not the scheduling in between.
"""

from __future__ import annotations

import itertools
import random
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from digits import DIGITS, SEED
from reference_run import ReferenceRun, train_reference
from swarm import START_S, Node, Swarm

import p2pnet
from p2pnet.base.keys import short
from p2pnet.data.datasets import batches, open_data
from p2pnet.errors import P2PNetError
from p2pnet.graph.spec import load_spec
from p2pnet.hops.tensors import Array
from p2pnet.log.entries import placement_of
from p2pnet.testing.checker import Decided, Recording, StepReported, Violation, check
from p2pnet.v1 import common_pb2, log_pb2

NODES = 5
BOOTSTRAPS = 2  # of the nodes
EVERY_S = 5.0
DOWN_S = (1.5, 6.0)  # range of downtimes: with EVERY_S, at most two are down at once
FAULT_FREE_STEPS = 5  # before the first kill
BATCH = 32
SNAPSHOT_EVERY = 10
LOG_TIMEOUT_S = 10.0
FIND_S = 2.0


@dataclass(frozen=True)
class Kill:
    """One kill. Times are in seconds, on this process's monotonic clock."""

    at_s: float
    node: int
    down_s: float
    orchestrated: bool  # whether it was the network's orchestrator, as far as known


class Chaos:
    """Kills and restarts a swarm's nodes from a background thread.

    Args:
        seed: determines the victims and their downtime.
        for_s: how long to keep killing; then `over` is set.
        orchestrator: returns the current orchestrator's peer id, or "". It is killed first.
        spare_orchestrator: never kill the orchestrator instead.
    """

    def __init__(
        self,
        swarm: Swarm,
        seed: int,
        *,
        for_s: float,
        every_s: float = EVERY_S,
        orchestrator: Callable[[], str],
        spare_orchestrator: bool = False,
    ) -> None:
        self.kills: list[Kill] = []
        self.over = threading.Event()
        self.begun = threading.Event()
        self._swarm = swarm
        self._rng = random.Random(seed)
        self._for_s = for_s
        self._every_s = every_s
        self._orchestrator = orchestrator
        self._spare_orchestrator = spare_orchestrator
        self._ports = [_ports(node) for node in swarm.nodes]
        self._back_at: dict[int, float] = {}
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._error: BaseException | None = None

    def start(self) -> None:
        self.begun.set()
        self._thread.start()

    def end(self) -> None:
        """Stops killing, restarts all nodes, and waits until membership has converged."""
        self._stopped.set()
        if self.begun.is_set():
            self._thread.join(START_S)
        if self._error is not None:
            raise self._error
        for number in sorted(self._back_at):
            self._restart(number)
        self._back_at.clear()
        for kill in {kill.node: kill for kill in self.kills}.values():
            self._swarm.nodes[kill.node].process.next_event("ready")
        self._swarm.wait_until_all_see_all()
        for node in self._swarm.nodes:
            assert node.process.popen.poll() is None, node.process.describe()

    def _run(self) -> None:
        try:
            self._kill_loop()
        except BaseException as error:
            self._error = error
        finally:
            self.over.set()

    def _kill_loop(self) -> None:
        start = time.monotonic()
        next_kill = start
        while not self._stopped.is_set():
            now = time.monotonic()
            for number in [n for n, at in sorted(self._back_at.items()) if at <= now]:
                del self._back_at[number]
                self._restart(number)
            if next_kill >= start + self._for_s and now >= next_kill:
                return
            if now >= next_kill:
                number, orchestrates = self._choose()
                self._kill(number, orchestrates=orchestrates)
                next_kill += self._every_s
            wake = min([next_kill, *self._back_at.values()])
            self._stopped.wait(max(0.0, wake - time.monotonic()))

    def _choose(self) -> tuple[int, bool]:
        """Chooses a victim; also returns whether it is the orchestrator."""
        peers = [node.peer_id for node in self._swarm.nodes]
        now = self._orchestrator()
        leader = peers.index(now) if now in peers else -1
        alive = [n for n in range(len(peers)) if n not in self._back_at]
        if self._spare_orchestrator:
            alive = [n for n in alive if n != leader]
        # Drawn even if unused, so that later draws do not depend on this branch.
        chosen = self._rng.choice(alive)
        if not self.kills and leader in alive:
            chosen = leader
        return chosen, chosen == leader

    def _kill(self, number: int, *, orchestrates: bool) -> None:
        down_s = self._rng.uniform(*DOWN_S)
        node = self._swarm.nodes[number]
        node.hang_up()
        at = node.kill()
        self.kills.append(Kill(at, number, down_s, orchestrates))
        self._back_at[number] = at + down_s

    def _restart(self, number: int) -> None:
        node = self._swarm.nodes[number]
        node.process, _, _ = self._swarm.launch(node.data_dir, *self._ports[number])


def _ports(node: Node) -> tuple[str, ...]:
    """The options that restart a node on its old ports."""
    listen = node.addr.partition("/p2p/")[0]
    return ("--listen", listen, "--grpc-port", node.ready["grpc"].rpartition(":")[2])


@dataclass
class ChaosRun:
    """Everything observed in a run with kills."""

    seed: int
    steps: int
    digest: str
    committed: int
    kills: list[Kill]
    recoveries: list[str]
    step_times: list[float]  # when each step was reported, in order
    recording: Recording
    reference: ReferenceRun
    losses_after: dict[int, float]  # by step, of another network in the same swarm

    def violations(self) -> list[Violation]:
        """The history checker's findings."""
        return check(
            self.recording, golden=self.reference.states.get, loss=self.reference.losses.get
        )

    def pauses_s(self) -> list[float]:
        """The feeder's longest wait for a step after each kill.

        A wait that spans several kills counts for the first.
        """
        pauses = [0.0] * len(self.kills)
        for before, after in itertools.pairwise(self.step_times):
            died = [n for n, kill in enumerate(self.kills) if kill.at_s < after]
            during = [n for n in died if self.kills[n].at_s > before]
            if died:
                blamed = during[0] if during else died[-1]
                pauses[blamed] = max(pauses[blamed], after - before)
        return pauses

    def claims(self) -> list[log_pb2.Claim]:
        """The claims in its log, in order."""
        entries = {}
        for seen in self.recording.seen:
            if isinstance(seen, Decided):
                entry = log_pb2.LogEntry.FromString(seen.entry.payload)
                entries[entry.slot] = entry
        return [entries[slot].claim for slot in sorted(entries) if entries[slot].HasField("claim")]

    def figures(self) -> Iterator[str]:
        """Summary lines for the test report."""
        claims = self.claims()
        takeovers = sum(a.orchestrator != b.orchestrator for a, b in itertools.pairwise(claims))
        moved = sum(_moved(a, b) for a, b in itertools.pairwise(claims))
        pauses_s = self.pauses_s()
        takeovers_s = [
            pause_s for kill, pause_s in zip(self.kills, pauses_s, strict=True) if kill.orchestrated
        ]
        yield (
            f"seed {self.seed}: {len(self.kills)} kills, {self.steps} steps, {len(claims)} claims, "
            f"{takeovers} takeovers by another peer, {moved} VNodes relocated"
        )
        yield (
            f"  without a step for at most {max(takeovers_s, default=0):.1f} s after an "
            f"orchestrator was killed, {max(pauses_s, default=0):.1f} s after any"
        )
        for kill, pause_s in zip(self.kills, pauses_s, strict=True):
            what = ["orchestrator"] * kill.orchestrated + ["bootstrap"] * (kill.node < BOOTSTRAPS)
            yield (
                f"  {kill.at_s - self.kills[0].at_s:5.1f} s: node {kill.node} "
                f"({', '.join(what) or 'peer'}) down for {kill.down_s:.1f} s; the longest wait "
                f"for a step after it: {pause_s:.1f} s"
            )
        for claim in claims:
            yield f"  epoch {claim.term} by {short(claim.orchestrator)}: {claim.reason}"


def _moved(before: log_pb2.Claim, after: log_pb2.Claim) -> int:
    was = placement_of(before)
    return sum(was.get(vnode) != host for vnode, host in placement_of(after).items())


def run_chaos(swarm: Swarm, seed: int, *, for_s: float, orchestrators: bool = True) -> ChaosRun:
    """Starts a swarm, trains while nodes are killed, and repeats the training undisturbed.

    Args:
        for_s: how long processes are killed.
        orchestrators: whether the orchestrator is killed too; if so, it is the first.
    """
    grow(swarm)
    everybody = [node.link for node in swarm.nodes]
    with p2pnet.Client(everybody, data_dir=swarm.directory / "feeder") as client:
        network = client.submit(
            {**DIGITS, "name": "chaos", "cut_every": SNAPSHOT_EVERY}, hosts_min=NODES
        )

        def orchestrator() -> str:
            try:
                found = client.run(client.session.locate(network.info), FIND_S)
            except (P2PNetError, TimeoutError):
                return ""  # a takeover is in progress
            return str(found.orchestrator)

        chaos = Chaos(
            swarm,
            seed,
            for_s=for_s,
            orchestrator=orchestrator,
            spare_orchestrator=not orchestrators,
        )
        recording = Recording(network.info.network_id)
        step_times: list[float] = []

        def on_step(step: int, loss: float) -> None:
            step_times.append(time.monotonic())
            recording.note(StepReported("the feeder", step, loss))
            if step == FAULT_FREE_STEPS:
                chaos.start()

        try:
            network.train(batches_until_end(chaos), on_step=on_step)
        finally:
            chaos.end()
        steps = len(step_times)
        chaos_run = ChaosRun(
            seed=seed,
            steps=steps,
            digest=network.digest(),
            committed=network.status().committed_step,
            kills=chaos.kills,
            recoveries=network.recoveries,
            step_times=step_times,
            recording=recording,
            reference=ReferenceRun("", {}, {}),
            losses_after={},
        )
        for node in swarm.nodes:
            for entry in entries_at(client, node, network.info.network_id):
                recording.note(Decided(node.peer_id, entry))
        again = client.submit({**DIGITS, "name": "again"})
        again.train(
            itertools.islice(endless_batches(), FAULT_FREE_STEPS),
            on_step=chaos_run.losses_after.__setitem__,
        )
    graph = load_spec({**DIGITS, "name": "quiet", "cut_every": SNAPSHOT_EVERY})
    fed = itertools.islice(endless_batches(), chaos_run.steps)
    chaos_run.reference = train_reference(swarm.directory / "quiet", graph, fed)
    return chaos_run


def grow(swarm: Swarm) -> None:
    """NODES nodes; the first BOOTSTRAPS are in everybody's list."""
    swarm.grow(BOOTSTRAPS)
    swarm.bootstrap.write_text("".join(f"{node.link}\n" for node in swarm.nodes))
    swarm.grow(NODES - BOOTSTRAPS)


def batches_until_end(chaos: Chaos) -> Iterator[tuple[Array, Array]]:
    """Yields batches while processes are being killed, and for two more snapshots."""
    last = 0
    for given, batch in enumerate(endless_batches(), 1):
        yield batch
        if not last and chaos.over.is_set():
            last = given + 2 * SNAPSHOT_EVERY
        if given == last:
            return


def endless_batches() -> Iterator[tuple[Array, Array]]:
    """Like `digits.digits_batches`, but endless."""
    x, y = open_data("digits:train")
    for epoch in itertools.count(1):
        yield from batches(x, y, BATCH, SEED, epoch)


def entries_at(client: p2pnet.Client, node: Node, network_id: str) -> list[common_pb2.Signed]:
    """The decided entries in one node's replica of a network's log."""
    entries: list[common_pb2.Signed] = []
    while True:
        request = log_pb2.ReadLogRequest(network_id=network_id, from_slot=len(entries) + 1)
        call = client.session.call(node.peer_id, request, timeout_s=LOG_TIMEOUT_S)
        found = list(client.run(call).entries)
        if not found:
            return entries
        entries += found


def assert_invariants(chaos_run: ChaosRun, *, kills: int) -> None:
    """Asserts the invariants of every chaos run."""
    assert len(chaos_run.kills) == kills
    assert any(kill.orchestrated for kill in chaos_run.kills)
    assert len({claim.orchestrator for claim in chaos_run.claims()}) > 1  # a takeover happened
    received = [seen.step for seen in chaos_run.recording.seen if isinstance(seen, StepReported)]
    assert received == list(range(1, chaos_run.steps + 1))
    assert chaos_run.committed == chaos_run.steps
    assert chaos_run.violations() == []
    assert chaos_run.digest == chaos_run.reference.digest
    first = range(1, FAULT_FREE_STEPS + 1)
    assert chaos_run.losses_after == {step: chaos_run.reference.losses[step] for step in first}
