"""Training survives kills, and ends with the same weights as without them."""

from __future__ import annotations

import shutil
import signal
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field

import pytest
from digits import DIGITS, STEPS, digits_batches, memory_for
from swarm import Events, Figure, Node, Swarm

import p2pnet
from p2pnet.v1 import control_pb2

pytestmark = pytest.mark.more

# On an idle machine recovery takes at most 5 s after a kill and 15 s after a stop; allow for load.
RECOVERED_S = 60.0
LINEARS = ("fc1", "fc2", "out")
HOST = ("--faults", *memory_for(hosts=2))
BOOTSTRAP_DIES_AFTER = 4
HOST_DIES_AFTER = 12  # between two snapshots
FROZEN_AFTER = 8
THAWED_AFTER = 16


@dataclass
class KillRun:
    """A run in which the bootstrap peer dies, and then the host of a Linear."""

    swarm: Swarm
    network: p2pnet.Network
    orchestrator: Node
    victim: Node
    vnode: str
    stopped_at_step: int = 0
    recovered_after_s: dict[str, float] = field(default_factory=dict)


@pytest.fixture(scope="module")
def kill_run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[KillRun]:
    with Swarm(tmp_path_factory.mktemp("storm")) as swarm:
        swarm.grow(1, *HOST)
        swarm.grow(1, "--faults", "--memory", "0")  # the orchestrator, which hosts nothing
        swarm.grow(1, *HOST)
        yield _run_with_kills(swarm)


def _run_with_kills(swarm: Swarm) -> KillRun:
    bootstrap, orchestrator = swarm.nodes[:2]
    network = orchestrator.client.submit({**DIGITS, "name": "storm"})
    swarm.grow(2, *HOST)
    events = orchestrator.events()
    batches = digits_batches()

    for x, y in batches[:BOOTSTRAP_DIES_AFTER]:
        network.train_step(x, y)
    assert bootstrap.peer_id in [row["peer_id"] for row in network.locate()]
    killed_at = bootstrap.kill()
    swarm.bootstrap.write_text(f"{orchestrator.link}\n")  # for nodes that join later
    for x, y in batches[BOOTSTRAP_DIES_AFTER:HOST_DIES_AFTER]:
        network.train_step(x, y)
    bootstrap_s = _seconds_to_recover(killed_at, events)

    vnode, victim = next(
        (row["vnode"], node)
        for row in network.locate()
        for node in swarm.nodes
        if row["vnode"] in LINEARS and row["peer_id"] == node.peer_id
    )
    outcome = KillRun(swarm, network, orchestrator, victim, vnode)
    died_at: list[float] = []

    def kill_in_its_backward() -> None:
        outcome.stopped_at_step = victim.stop_at("backward", vnode)
        died_at.append(victim.kill())
        shutil.rmtree(victim.data_dir)

    killer = threading.Thread(target=kill_in_its_backward)
    killer.start()
    for x, y in batches[HOST_DIES_AFTER:]:
        network.train_step(x, y)
    killer.join()
    network.finish()
    host_s = _seconds_to_recover(died_at[0], events)
    outcome.recovered_after_s = {"bootstrap peer": bootstrap_s, "host of a Linear": host_s}
    return outcome


def _seconds_to_recover(since: float, events: Events) -> float:
    """The time from a fault to the first step decided under the new placement."""
    while events.next("placed", RECOVERED_S)[0] <= since:
        pass
    return events.next("decided", RECOVERED_S)[0] - since


def test_run_with_kills_matches_undisturbed_run(
    kill_run: KillRun, reference_digest: str, figure: Figure
) -> None:
    assert HOST_DIES_AFTER < kill_run.stopped_at_step < STEPS  # killed during a backward pass
    assert kill_run.network.digest() == reference_digest
    assert kill_run.network.status().committed_step == STEPS
    for what, seconds in kill_run.recovered_after_s.items():
        figure(f"SIGKILL of the {what} to the first step decided after it: {seconds:.2f} s")
        assert seconds <= RECOVERED_S


def test_dht_shows_relocated_vnodes(kill_run: KillRun) -> None:
    alive = kill_run.orchestrator.alive()
    rows = kill_run.network.locate()
    assert [row["vnode"] for row in rows] == list(kill_run.network.info.vnodes)
    for row in rows:
        assert row["peer_id"] in alive, row
    assert kill_run.victim.peer_id not in alive
    moved = {move.vnode: move for move in kill_run.network.status().relocations}
    assert moved[kill_run.vnode].from_host == kill_run.victim.peer_id
    assert moved[kill_run.vnode].to_host in alive


def test_hosts_find_a_moved_vnode_with_empty_caches(kill_run: KillRun) -> None:
    term = kill_run.network.status().term
    for node in kill_run.swarm.nodes:
        if node.process.popen.poll() is None:
            node.stop_at("forget-locations", "")
    x, y = digits_batches(1)[0]
    kill_run.network.train_step(x, y)
    kill_run.network.finish()
    # without the DHT, the failed lookup would have started a new term
    assert kill_run.network.status().term == term


def test_frozen_host_is_replaced_and_harmless_when_resumed(
    kill_run: KillRun, reference_digest: str, figure: Figure
) -> None:
    swarm, orchestrator = kill_run.swarm, kill_run.orchestrator
    swarm.grow(2, *HOST)
    network = orchestrator.client.submit({**DIGITS, "name": "frost"})
    hosts = [row["peer_id"] for row in network.locate()]
    host = next(node for node in swarm.nodes if node.peer_id in hosts)
    events = orchestrator.events()
    batches = digits_batches()
    for x, y in batches[:FROZEN_AFTER]:
        network.train_step(x, y)
    frozen_at = host.kill(signal.SIGSTOP)
    for x, y in batches[FROZEN_AFTER:THAWED_AFTER]:
        network.train_step(x, y)
    seconds = _seconds_to_recover(frozen_at, events)
    figure(f"SIGSTOP to the first step decided after it: {seconds:.2f} s")
    assert seconds <= RECOVERED_S
    host.kill(signal.SIGCONT)
    for x, y in batches[THAWED_AFTER:]:
        network.train_step(x, y)
    network.finish()
    assert network.digest() == reference_digest
    assert host.peer_id not in [row["peer_id"] for row in network.locate()]
    swarm.wait_until_all_see_all()  # it has rejoined


def test_fault_injection_must_be_enabled(kill_run: KillRun) -> None:
    node = kill_run.swarm.join()
    request = control_pb2.BreakRequest(point="backward", vnode="fc1")
    call = node.client.session.ask_node(request)
    with pytest.raises(p2pnet.errors.UsageError, match="started with --faults"):
        node.client.run(call)
    node.leave()
