"""A real node on loopback, attacker processes, and measurements from an honest caller's view."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import trio
from digits import DIGITS
from swarm import LOOPBACK, START_S, Node, Process, Swarm, preloaded_fork_server, until

from p2pnet.base.keys import KeyPair
from p2pnet.errors import UnreachableError
from p2pnet.net.libp2p import open_network
from p2pnet.net.rpc.dialer import PeerContact, TcpDialer
from p2pnet.v1 import kad_pb2, pnode_pb2

HONEST = KeyPair.from_seed(b"honest".ljust(32))
LONG_S = 30.0
EVERY_S = 0.05
SETTLED_S = 1.2  # longer than the heartbeat interval
FIND = kad_pb2.KadMessage(type=kad_pb2.KadMessage.FIND_NODE, key=b"k" * 32).SerializeToString()
KAD = "/p2pnet/kad/1.0.0"
_NODE = "import sys; {}\nfrom p2pnet.cli import main; main()"
_STRANGER = "import sys; sys.path[:0] = {!r}; import stranger; stranger.main()"


class AttackedNode(Swarm):
    """One node that a test's attacker processes connect to.

    Args:
        without: Python code that removes a defense from the node, making it a mutant.
    """

    def __init__(self, directory: Path, without: str = "") -> None:
        super().__init__(directory)
        code = [sys.executable, "-c", _NODE.format(without)]
        join = ["join", "--data-dir", str(directory / "node"), "--until-eof", "--json", "--no-lan"]
        join += ["--public"]  # or strangers would not get past the handshake
        rest = ["--listen", LOOPBACK, "--device", "cpu", "--no-port-mapping"]
        self.network_id = ""  # of the network that it hosts
        process = self.start([*code, *join, *rest], preloaded_fork_server())
        try:
            self.node: Node = self.up(process, directory / "node", time.monotonic())
            session = self.node.client.session
            self.contact: PeerContact = self.node.client.run(session.contact(self.node.peer_id))
        except BaseException:
            process.end()  # `__exit__` will not run
            raise

    def host_digits(self) -> None:
        """Makes the node host a network and run one computation."""
        network = self.node.client.submit(DIGITS)
        assert len(list(network.infer(np.zeros((1, 64), np.float32)))) == 1
        self.network_id = network.status().network_id
        until(self._has_settled(), START_S, "a second in which it needs no more memory")

    def _has_settled(self) -> Callable[[], bool]:
        """A condition that holds once the host's lazy imports after startup are over."""
        peak, since = 0, 0.0

        def settled() -> bool:
            nonlocal peak, since
            if self.peak_bytes() > peak:
                peak, since = self.peak_bytes(), time.monotonic()
            return time.monotonic() - since > SETTLED_S

        return settled

    def stranger(self, kind: str, count: int) -> Process:
        """Starts an attacker. `kind` is a method of `stranger.Stranger`."""
        node = {
            "addr": self.node.addr,
            "grpc": self.node.ready["grpc"],
            "certificate": self.contact.certificate_der.hex(),
            "network": self.network_id,
        }
        code = _STRANGER.format([str(Path(__file__).parent), *sys.path])
        arguments = [kind, str(count), json.dumps(node)]
        process = self.start([sys.executable, "-c", code, *arguments], preloaded_fork_server())
        process.next_event("begun")
        return process

    def newcomer_s(self) -> float:
        """The time that a new honest peer needs to get an answer on both ports."""
        began = time.monotonic()
        self.calls_s(1)
        self.requests_s(1)
        return time.monotonic() - began

    def lets_in(self) -> bool:
        """Whether a new peer gets an answer."""
        try:
            self.newcomer_s()
        except UnreachableError:
            return False
        return True

    def calls_s(self, count: int, at_once: int = 1) -> list[float]:
        """The latencies of honest gRPC calls, `at_once` at a time and at most 20 per second."""

        async def main() -> list[float]:
            dialer = TcpDialer(HONEST)
            taken = []

            async def call() -> None:
                began = time.monotonic()
                request, reply = pnode_pb2.DescribeRequest(), pnode_pb2.DescribeReply
                await dialer.call(self.contact, "PNode/Describe", request, reply, timeout_s=LONG_S)
                taken.append(time.monotonic() - began)

            try:
                for _ in range(count // at_once):
                    pace = asyncio.create_task(asyncio.sleep(EVERY_S if count > at_once else 0))
                    await asyncio.gather(pace, *(call() for _ in range(at_once)))
            finally:
                await dialer.close()
            return taken

        return asyncio.run(main())

    def requests_s(self, count: int) -> list[float]:
        """The latencies of honest libp2p requests."""

        async def main() -> list[float]:
            taken = []
            async with open_network(HONEST, listen=()) as network:
                peer_id = await network.identify(self.node.addr, timeout_s=LONG_S)
                for _ in range(count):
                    began = time.monotonic()
                    await network.request(peer_id, KAD, FIND, timeout_s=LONG_S)
                    taken.append(time.monotonic() - began)
            return taken

        return trio.run(main)

    def files(self) -> int:
        """How many files the node has open."""
        return len(os.listdir(f"/proc/{self.node.process.pid}/fd"))

    def forget_peak(self) -> None:
        """Resets the kernel's peak memory counter (proc_pid_clear_refs(5))."""
        Path(f"/proc/{self.node.process.pid}/clear_refs").write_text("5")

    def peak_bytes(self) -> int:
        """The peak memory since the last reset."""
        status = Path(f"/proc/{self.node.process.pid}/status").read_text()
        line = next(line for line in status.splitlines() if line.startswith("VmHWM:"))
        return int(line.split()[1]) * 1024

    def until_files_are_back(self, before: int) -> None:
        """Waits until the node has closed the attackers' connections."""
        until(lambda: self.files() <= before, START_S, f"it has {before} files open again")

    def assert_well(self) -> None:
        """Asserts that the node is running, answers, and has logged no problems."""
        assert self.node.process.popen.poll() is None
        self.newcomer_s()
        assert not self.node.process.err, self.node.process.err


def p99(taken: list[float]) -> float:
    """The 99th percentile."""
    return sorted(taken)[len(taken) * 99 // 100]
