"""Starts, controls and cleans up nodes, gateways and stock hivemind peers on loopback.

hivemind and libp2p cannot share a process, and the tests import p2pnet, so everything that uses
hivemind runs in a separate process.

    gateway = world.gateway(world.node())
    client = world.stock(gateway.addrs)
    client.until_found("mlp.0")
    (y,) = client.forward("mlp.0", x)
"""

from __future__ import annotations

import base64
import functools
import io
import itertools
import json
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import numpy as np
from family import MARK, Family, command_of, send
from fork_server import ForkServer
from swarm import COMMAND, LOOPBACK, START_S, Node, Process, Swarm, until

from p2pnet.hops.tensors import Array

ASK_S = 60.0
GONE_S = 10.0  # a killed process's children must exit within this time
_ASK_AGAIN_S = 0.15
_LINE_CHARS_MAX = 400
_FOR_EVER_S = threading.TIMEOUT_MAX
_STOCK = Path(__file__).with_name("stock.py")
_FORKED_LOOKUPS = Path(__file__).with_name("forked_lookups")


@functools.cache
def preloaded_fork_server() -> ForkServer:
    """A fork server that has preloaded the imports of gateways and hivemind peers."""
    # By default torch starts a process for each peer, to clean up shared memory.
    os.environ.setdefault("HIVEMIND_MEMORY_SHARING_STRATEGY", "file_descriptor")
    return ForkServer(
        "p2pnet.cli",
        "uvloop",
        "p2pnet.hivemind.gateway_process",
        "hivemind.moe.server",
        "torch.fx.experimental.symbolic_shapes",  # torch imports it on the first backward pass
    )


def until_observed(condition: Callable[[], Any], timeout_s: float, what: str) -> Any:
    """Like `until`, but polls less often, since each query keeps several processes busy."""
    never = threading.Event()
    return until(lambda: never.wait(_ASK_AGAIN_S) or condition(), timeout_s, what)


class StockError(Exception):
    """A stock peer's command failed; the message has the exception's name and text."""


class Gateway:
    """A running `p2pnet gateway hivemind`."""

    def __init__(self, process: Process, family: Family, node: Node) -> None:
        self.process = process
        self.family = family
        self.node = node
        self.ready: dict[str, Any] = {}
        self.sockets: set[Path] = set()  # all that it has ever opened

    @property
    def addrs(self) -> list[str]:
        """Its multiaddrs, with /p2p/."""
        return list(self.ready["addrs"])

    @property
    def peer_id(self) -> str:
        """Its peer id in the hivemind swarm."""
        return str(self.ready["peer_id"])

    def wait_ready(self, timeout_s: float = START_S) -> Self:
        """Waits until it reports that it is ready."""
        line = self.process.next_line(timeout_s)
        assert line is not None, f"ended before it was ready: {self.process.describe()}"
        self.ready = json.loads(line)
        assert self.ready["gateway"] == "hivemind", self.process.describe()
        self.look()
        return self

    def look(self) -> None:
        """Records its current sockets, so that leaks can be detected later."""
        self.sockets.update(self.family.sockets())

    def daemon(self) -> int:
        """The Go daemon's process id. Waits for it if it is starting."""
        return int(until(self.family.daemons, START_S, "the Go daemon runs")[0])

    def kill_daemon(self) -> int:
        """Kills the Go daemon, and returns its process id."""
        pid = self.daemon()
        self.look()
        send(pid, signal.SIGKILL)
        return pid

    def kill(self) -> None:
        """Kills only the gateway; its children must exit on their own."""
        self.look()
        self.process.signal(signal.SIGKILL)
        self.process.wait()

    def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Stops it with a signal, and returns its exit code."""
        self.look()
        self.process.signal(signal.SIGCONT)
        self.process.signal(number)
        return self.process.wait()

    def until_logged(self, words: str, timeout_s: float = START_S) -> str:
        """Waits until its stderr contains `words`, and returns all of it."""
        until(lambda: words in self.process.err, timeout_s, f"the gateway says {words!r}")
        return self.process.err


class Stock:
    """A stock hivemind peer. See stock.py for its commands."""

    def __init__(self, process: Process, family: Family) -> None:
        self.process = process
        self.family = family
        line = process.next_line()
        assert line is not None, f"ended before it was ready: {process.describe()}"
        ready = json.loads(line)
        self.addrs: list[str] = ready["addrs"]
        self.peer_id: str = ready["peer_id"]
        self._numbers = itertools.count()
        self._asked: dict[int, Future[dict[str, Any]]] = {}
        self._lock = threading.Lock()
        threading.Thread(target=self._listen, daemon=True).start()

    def begin(self, do: str, /, **arguments: object) -> Future[dict[str, Any]]:
        """Sends a command, and returns a future of its reply. Several can be in flight."""
        number = next(self._numbers)
        answer = self._asked[number] = Future()
        line = json.dumps({"number": number, "do": do, "arguments": arguments}) + "\n"
        assert self.process.popen.stdin is not None
        with self._lock:
            try:
                self.process.popen.stdin.write(line.encode())
                self.process.popen.stdin.flush()
            except OSError:
                raise AssertionError(f"ended: {self.process.describe()}") from None
        return answer

    def ask(self, do: str, /, timeout_s: float = ASK_S, **arguments: object) -> dict[str, Any]:
        """Sends a command and waits; raises StockError."""
        return self.begin(do, **arguments).result(timeout_s)

    def get(self, key: str) -> Any:
        """hivemind.DHT.get: [value, expires in s], a dict of such by sub-key, or None."""
        return self.ask("get", key=key)["found"]

    def experts(self, uids: Sequence[str]) -> list[str | None]:
        """Each expert's server, according to hivemind's get_experts."""
        return list(self.ask("experts", uids=list(uids))["peers"])

    def until_found(self, *uids: str, timeout_s: float = START_S) -> None:
        """Returns when get_experts finds them all."""
        until_observed(lambda: None not in self.experts(uids), timeout_s, f"the DHT has {uids}")

    def until_got(
        self, key: str, good: Callable[[Any], Any] = bool, timeout_s: float = START_S
    ) -> Any:
        """Polls `get` until the condition holds, and returns the value."""
        seen: list[Any] = [None]

        def got() -> bool:
            seen[0] = self.get(key)
            return bool(good(seen[0]))

        until_observed(got, timeout_s, f"the DHT has a good {key}")
        return seen[0]

    def forward(self, uid: str, *inputs: Array, timeout_s: float = ASK_S) -> list[Array]:
        """RemoteExpert's outputs."""
        given = [packed(array) for array in inputs]
        return unpack(self.ask("forward", timeout_s, uid=uid, inputs=given)["outputs"])

    def backward(
        self,
        uid: str,
        inputs: Sequence[Array],
        gradients: Sequence[Array],
        timeout_s: float = ASK_S,
    ) -> tuple[list[Array], list[Any]]:
        """RemoteExpert's outputs, and by autograd the gradients of its inputs."""
        done = self.ask(
            "backward",
            timeout_s,
            uid=uid,
            inputs=[packed(array) for array in inputs],
            gradients=[packed(array) for array in gradients],
        )
        return unpack(done["outputs"]), unpack(done["gradients"])

    def weights(self, uid: str) -> dict[str, Array]:
        """The weights of an expert that it serves."""
        found = self.ask("weights", uid=uid)["weights"]
        return {name: unpack([raw])[0] for name, raw in found.items()}

    def end(self) -> None:
        """Kills all its processes, and removes the sockets that they leave behind."""
        sockets = self.family.sockets()
        self.family.signal(signal.SIGKILL)
        self.process.end()
        for path in sockets:
            path.unlink(missing_ok=True)

    def _listen(self) -> None:
        while (line := self.process.next_line(timeout_s=_FOR_EVER_S)) is not None:
            answer = json.loads(line)
            future = self._asked.pop(answer.pop("number"))
            if "error" in answer:
                future.set_exception(StockError(answer["error"]))
            else:
                future.set_result(answer)
        for number in sorted(self._asked):
            self._asked.pop(number).set_exception(StockError("the peer is gone"))


class World:
    """The processes that a file's tests share. All of them end with the `with` block.

    Args:
        directory: for data dirs and logs. It must be short, since it holds sockets.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.swarm = Swarm(directory)
        self._mark = f"{os.getpid()}-{time.monotonic_ns()}/"
        self.swarm.env = {**self.swarm.env, MARK: f"{self._mark}nodes."}
        self._processes: list[Process] = []
        self._gateways: list[Gateway] = []
        self._stock: list[Stock] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            self._end_guests()
            self.swarm.__exit__(None, None, None)
            left = self._left([Family(self._mark)]) if kind is None else []
        finally:
            Family(self._mark).signal(signal.SIGKILL)
            for process in self._processes:
                process.end()
            for gateway in self._gateways:
                for path in gateway.sockets:
                    path.unlink(missing_ok=True)
        assert not left, f"left over: {left}\n{self.describe()}"

    def clear(self) -> None:
        """Ends everything except the nodes, and fails if anything is left behind."""
        self._end_guests()
        left = self.leftovers()
        assert not left, f"left over: {left}\n{self.describe()}"

    def _end_guests(self) -> None:
        for peer in self._stock:
            peer.end()
        self._stock.clear()
        for gateway in self.running():
            gateway.stop()

    def describe(self) -> str:
        """The output of every process, with long arrays truncated."""
        ours = "\n".join(process.describe() for process in self._processes)
        lines = f"{self.swarm.describe()}\n{ours}".splitlines()
        return "\n".join(line[:_LINE_CHARS_MAX] for line in lines)

    def node(self, *options: str) -> Node:
        """Adds a node, and waits until it sees all the others."""
        return self.swarm.grow(1, *options)[0]

    def nodes(self, count: int, *options: str) -> list[Node]:
        """Adds several nodes at once."""
        return self.swarm.grow(count, *options)

    def gateway(self, node: Node, *options: str, cold: bool = False) -> Gateway:
        """Starts a node's gateway, and waits until it is ready."""
        return self.launch_gateway(node, *options, cold=cold).wait_ready()

    def launch_gateway(self, node: Node, *options: str, cold: bool = False) -> Gateway:
        """Starts a gateway without waiting. `cold` bypasses the fork server, as for users."""
        command = [*COMMAND, "gateway", "hivemind", "--json", "--until-eof"]
        command += ["--data-dir", str(node.data_dir)]
        if "--listen" not in options:
            command += ["--listen", LOOPBACK]
        if "--network" not in options:
            command += ["--network", "*"]
        process, family = self.start(
            [*command, *options], None if cold else preloaded_fork_server()
        )
        self._gateways.append(Gateway(process, family, node))
        return self._gateways[-1]

    def running(self) -> list[Gateway]:
        """The gateways that are still running."""
        return [each for each in self._gateways if each.process.popen.poll() is None]

    def stock(self, peers: Sequence[str] = ()) -> Stock:
        """Starts a stock hivemind DHT peer, which can also call experts."""
        return self._start_stock({"peers": list(peers)})

    def server(
        self,
        uids: Sequence[str],
        peers: Sequence[str] = (),
        *,
        cls: str = "linear",
        hidden: int = 16,
        lr: float = 0.01,
        seed: int = 0,
    ) -> Stock:
        """Starts a stock hivemind server with experts of the named class, trained by SGD."""
        server = {"uids": list(uids), "cls": cls, "hidden": hidden, "lr": lr, "seed": seed}
        return self._start_stock({"peers": list(peers), "server": server})

    def start(
        self, command: Sequence[str], server: ForkServer | None = None
    ) -> tuple[Process, Family]:
        """Starts any command, which is ended with the world at the latest."""
        number = len(self._processes)
        family = Family(f"{self._mark}{number}.")
        log = self.directory / f"world{number}.log"
        env = {**self.swarm.env, MARK: family.mark}
        self._processes.append(Process(command, env, log, server))
        return self._processes[-1], family

    @contextmanager
    def fork_lookups(self) -> Iterator[None]:
        """Makes nodes and commands started in the block run their lookups in forked processes."""
        before = dict(self.swarm.env)
        where = self.directory / "lookups.sock"
        paths = (str(_FORKED_LOOKUPS), before.get("PYTHONPATH"))
        self.swarm.env["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
        self.swarm.env["FORKED_LOOKUPS"] = str(where)
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listening:
            listening.bind(str(where))
            listening.listen()
            threading.Thread(target=_fork_lookups, args=(listening, before), daemon=True).start()
            try:
                yield
            finally:
                self.swarm.env.clear()
                self.swarm.env.update(before)
                listening.shutdown(socket.SHUT_RDWR)
                where.unlink()

    def leftovers(self) -> list[str]:
        """The processes and sockets of ended gateways, after waiting up to GONE_S."""
        ended = [each for each in self._gateways if each.process.popen.poll() is not None]
        return self._left([each.family for each in ended])

    def _left(self, families: Sequence[Family]) -> list[str]:
        deadline = time.monotonic() + GONE_S
        never = threading.Event()
        while (left := list(self._there_of(families))) and time.monotonic() < deadline:
            never.wait(0.05)
        return left

    def _there_of(self, families: Sequence[Family]) -> Iterator[str]:
        for family in families:
            for pid in family.pids():
                yield f"process {pid}: {b' '.join(command_of(pid)).decode()}"
        for gateway in self._gateways:
            if gateway.process.popen.poll() is not None:
                yield from (f"socket {path}" for path in sorted(gateway.sockets) if path.exists())

    def _start_stock(self, options: dict[str, Any]) -> Stock:
        command = [sys.executable, str(_STOCK), json.dumps(options)]
        self._stock.append(Stock(*self.start(command, preloaded_fork_server())))
        return self._stock[-1]


def _fork_lookups(listening: socket.socket, env: dict[str, str]) -> None:
    with suppress(OSError):  # it is closed
        while True:
            asking, _ = listening.accept()
            threading.Thread(target=_fork_lookup, args=(asking, env), daemon=True).start()


def _fork_lookup(asking: socket.socket, env: dict[str, str]) -> None:
    command, (stdout, stderr), _, _ = socket.recv_fds(asking, 1 << 16, 2)
    python, *arguments = command.decode().split("\0")
    arguments.remove("-P")  # already in effect in forked processes
    lookup = preloaded_fork_server().start([python, *arguments], env, stderr)
    with asking, suppress(ConnectionError):  # the requester may be gone
        os.write(stdout, lookup.communicate(ASK_S))
        for each in (stdout, stderr):
            os.close(each)
        asking.send(bytes([lookup.wait() & 0xFF]))


def packed(array: Array) -> str:
    """Encodes an array for a command."""
    file = io.BytesIO()
    np.save(file, array)
    return base64.b64encode(file.getvalue()).decode()


def unpack(raws: Sequence[str | None]) -> list[Any]:
    """Decodes the arrays of a reply, keeping None."""
    return [
        None if raw is None else np.load(io.BytesIO(base64.b64decode(raw)), allow_pickle=False)
        for raw in raws
    ]
