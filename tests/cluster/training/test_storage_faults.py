"""Full disks, corrupt files and NaNs are reported, and training continues."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from digits import DIGITS, digits_batches, torch_reference
from swarm import LOOPBACK, Node, Swarm, preloaded_fork_server, until

import p2pnet
from p2pnet.compute.state import model_digest
from p2pnet.errors import RolledBackError, UsageError
from p2pnet.hops.tensors import Array

SNAPSHOT_EVERY = 3
STEPS = 12
SPEC = {**DIGITS, "cut_every": SNAPSHOT_EVERY}
pytestmark = pytest.mark.more

DISK_BYTES = 4 << 20
LEFT_BYTES = 20 << 10  # less than one VNode state of the digits network

# Like `unshare -rm`, but without exec: becomes root in a new user namespace, mounts a disk of the
# given size with the given free space, and runs `p2pnet`.
ON_A_SMALL_DISK = """
import ctypes, os, subprocess, sys
from pathlib import Path

NEW_MOUNTS, NEW_USERS = 0x20000, 0x10000000  # unshare(2)
user, group = os.getuid(), os.getgid()
if ctypes.CDLL(None, use_errno=True).unshare(NEW_MOUNTS | NEW_USERS):
    raise OSError(ctypes.get_errno(), "unshare")
Path("/proc/self/setgroups").write_text("deny")
Path("/proc/self/uid_map").write_text(f"0 {user} 1")
Path("/proc/self/gid_map").write_text(f"0 {group} 1")
where, size, filled = sys.argv[1:4]
subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "small", where], check=True)
Path(where, "filler").write_bytes(bytes(int(filled)))
sys.argv[:] = ["p2pnet", *sys.argv[4:]]
from p2pnet.cli import main
main()
"""


def plain_digest(steps: int) -> str:
    return model_digest(torch_reference(steps))


@pytest.fixture
def alone(tmp_path: Path) -> Iterator[Swarm]:
    with Swarm(tmp_path) as swarm:
        yield swarm


def may_mount() -> bool:
    unshare = shutil.which("unshare")
    if sys.platform != "linux" or unshare is None:
        return False
    probe = [unshare, "-rm", "mount", "-t", "tmpfs", "none", "/mnt"]
    return subprocess.run(probe, capture_output=True, check=False).returncode == 0


def join_on_a_small_disk(swarm: Swarm) -> Node:
    """Starts a node with almost no disk space for states."""
    data_dir = swarm.directory / f"n{len(swarm.nodes)}"
    (data_dir / "blobs").mkdir(parents=True, mode=0o700)
    data_dir.chmod(0o700)
    sizes = (str(DISK_BYTES), str(DISK_BYTES - LEFT_BYTES))
    start = ["--bootstrap", str(swarm.bootstrap)] if swarm.nodes else []
    command = (
        *(sys.executable, "-c", ON_A_SMALL_DISK, str(data_dir / "blobs"), *sizes),
        *("join", "--data-dir", str(data_dir), "--until-eof", "--json"),
        *("--listen", LOOPBACK, "--device", "cpu", *start),
    )
    node = swarm.up(swarm.start(command, preloaded_fork_server()), data_dir, 0.0)
    if not swarm.bootstrap.exists():
        swarm.bootstrap.write_text(f"{node.link}\n")
    return node


def make_room(node: Node) -> None:
    Path(f"/proc/{node.process.pid}/root{node.data_dir}/blobs/filler").unlink()


@pytest.mark.skipif(not may_mount(), reason="this user may not mount a small disk")
def test_steps_continue_on_full_disks_and_commit_later(alone: Swarm) -> None:
    nodes = [join_on_a_small_disk(alone) for _ in range(3)]
    alone.wait_until_all_see_all()
    network = nodes[0].client.submit({**SPEC, "name": "crowded"})
    batches = digits_batches(STEPS)
    _train(network, batches[: 2 * SNAPSHOT_EVERY + 1])
    status = until(
        lambda: next(iter([s for s in [network.status()] if s.state == "uncommitted"]), None),
        60,
        "the cut failed, and the orchestrator says so",
    )
    assert status.step == 2 * SNAPSHOT_EVERY + 1
    assert status.committed_step == 0
    assert "are not committed" in status.detail
    assert "No space left on device" in status.detail
    for node in nodes:
        make_room(node)
    _train(network, batches[2 * SNAPSHOT_EVERY + 1 :])
    network.finish()
    assert network.status().committed_step == STEPS
    assert network.status().state == "ready"
    assert network.digest() == plain_digest(STEPS)


@pytest.mark.parametrize("where", [pytest.param("a directory", marks=pytest.mark.release), "peers"])
def test_state_truncated_everywhere_rolls_back_one_commit(alone: Swarm, where: str) -> None:
    shared = alone.directory / "shared"
    options = ("--state", f"file://{shared}") if where == "a directory" else ()
    nodes = alone.grow(4, *options)
    submitted = nodes[0].client.submit({**SPEC, "name": "spoiled"}, access={"train": "anyone"})
    victim = _host_of(alone, submitted, "fc1")
    witness = next(node for node in nodes if node is not victim)
    network = witness.client.network("spoiled")
    batches = digits_batches(STEPS)
    last, before = 2 * SNAPSHOT_EVERY, SNAPSHOT_EVERY
    _train(network, batches[: last + 1])
    until(lambda: network.status().committed_step == last, 60, "the last cut is committed")

    files = _files_of(alone, shared, network, "fc1")
    assert (len(files) == 1) if where == "a directory" else (len(files) >= 3)  # with two replicas
    for file in files:
        file.write_bytes(file.read_bytes()[:-1])
    victim.kill()
    with pytest.raises(RolledBackError, match=f"feed it again from batch {before + 1}") as gone:
        _train(network, batches[last + 1 :])
    assert gone.value.step == before + 1
    output = "".join(node.process.err for node in nodes)
    assert "is damaged, and is deleted" in output
    _train(network, batches[before:])
    network.finish()
    assert network.status().committed_step == STEPS
    assert network.digest() == plain_digest(STEPS)


def _train(network: p2pnet.Network, batches: list[tuple[Array, Array]]) -> None:
    for x, y in batches:
        network.train_step(x, y)


def _host_of(swarm: Swarm, network: p2pnet.Network, vnode: str) -> Node:
    peer_id = next(row["peer_id"] for row in network.locate(vnode))
    return next(node for node in swarm.nodes if node.peer_id == peer_id)


def _files_of(swarm: Swarm, shared: Path, network: p2pnet.Network, vnode: str) -> list[Path]:
    """The files that hold a VNode's state of the last commit."""
    node = swarm.nodes[0]
    output = swarm.cli("explain", f"{network.name}/{vnode}", "--json", node=node).json
    digest = output["now"]["state_digest"]
    places = [shared, *(node.data_dir / "blobs" for node in swarm.nodes)]
    return [place / digest for place in places if (place / digest).exists()]


def test_nan_input_is_refused_with_the_vnodes_name(shared_swarm: Swarm) -> None:
    network = shared_swarm.nodes[0].client.submit({**DIGITS, "name": "numbers"})
    batches = digits_batches(5)
    _train(network, batches[:2])
    x, y = batches[2]
    bad = x.copy()
    bad[3, 7] = np.nan
    with pytest.raises(
        UsageError,
        match=r"network numbers: the input x of (fc1|skip) has NaN or infinity in step 3",
    ):
        network.train_step(bad, y)
    _train(network, batches[2:])
    network.finish()
    assert network.digest() == plain_digest(5)
