"""Node roles: everything that a node does beyond membership, the DHT and relaying.

Hosting, orchestrating, replicating logs and storing blobs are roles; `p2pnet.wiring` lists them
all. They are implemented in higher rings, and a node sees them only as `Role`.

A node that contributes no memory loads these runtime roles on demand. Until then their gRPC
methods are stubs: the first call of any stub loads all of them, because they depend on each other.
The HTTP servers are roles too, but are loaded only if configured.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Protocol, TypeVar, cast

from p2pnet.errors import CancelledByUs, UsageError
from p2pnet.gossip.statements import Capabilities
from p2pnet.net.rpc.methods import Caller, Method, RawRequests, Write
from p2pnet.node.context import NodeContext
from p2pnet.node.contribution import DrainResult
from p2pnet.v1 import (
    common_pb2,
    control_pb2,
    data_pb2,
    log_pb2,
    orchestrator_pb2,
    pnode_pb2,
    vnode_pb2,
)
from p2pnet.wiring import Slot

T = TypeVar("T")
Services = Mapping[str, Mapping[str, Method]]  # gRPC methods by service and method name

_HTTP_SERVERS = ("api", "dashboard")
_PROTOCOLS = (control_pb2, data_pb2, log_pb2, orchestrator_pb2, pnode_pb2, vnode_pb2)
# A file in one of these folders of the data dir is an obligation that outlasts a restart.
_STATE_FOLDERS = ("blobs", "datasets", "hosting", "keeper", "promised")
_STUB_TIMEOUT_S = 24 * 3600.0  # the real method's timeout applies once it is loaded


class Role:
    """One thing that a node does for its peers or its user. Override what applies.

    The constructor runs on the trio or the gRPC thread, and methods on the gRPC thread unless they
    say otherwise. `roles.find` returns the roles that precede this one in `p2pnet.wiring`.
    """

    def __init__(self, node: NodeContext, roles: Roles) -> None:
        pass

    def services(self) -> Services:
        """The gRPC methods to serve. Those of "Control" go on the control socket."""
        return {}

    def start(self) -> None:
        """Starts background work, once membership and DHT run. Not called in a client."""

    def member_changed(self, peer_id: str, alive: bool, why: str) -> None:
        """Called when a member joins, resumes hosting, fails or leaves."""

    def reconnect(self) -> None:
        """Called when this machine has lost an address, which breaks open connections."""

    def advertise(self, capabilities: Capabilities) -> Capabilities:
        """Adds this role's current usage to the member record. Called on the trio thread."""
        return capabilities

    def report(self, figures: control_pb2.FiguresReply) -> None:
        """Adds this role's monitoring figures."""

    def totals(self) -> Mapping[str, float]:
        """Counters of the work done since the node's start. Called on either thread."""
        return {}

    def is_in_rounds(self) -> bool:
        """Whether it works or waits for its turn in a community's job."""
        return False

    def downloading(self) -> str:
        """The progress of its downloads, for the user; "" if there are none."""
        return ""

    def stored_bytes(self) -> int:
        """The disk space used for other peers. Called on a worker thread, and may block."""
        return 0

    async def close(self) -> None:
        """Stops all work. Roles are closed in reverse order."""


class Drainer(Protocol):
    """The role that moves all work away from this node; see `vnode.hosting.draining`."""

    async def drain(self) -> DrainResult:
        """Moves VNodes and networks to other peers, as far as possible."""

    async def pause(self, patience_s: float) -> DrainResult:
        """Like `drain`, but stops computing after `patience_s` and drops what has not moved."""

    async def resume(self) -> None:
        """Accepts VNodes and networks again."""


# Hosting and orchestrating do not import each other, so they meet through these two interfaces.


class LocalHost(Protocol):
    """What the orchestrator needs from the host in the same node."""

    def claims(self) -> Iterable[tuple[common_pb2.Signed, bool]]:
        """For each network, the newest claim verified here and whether the network is closed."""


class LocalOrchestrator(Protocol):
    """What draining needs from the orchestrator in the same node."""

    def names(self) -> list[str]:
        """The names of the networks that it orchestrates."""

    async def move_away(self, peer_id: str) -> int:
        """Moves all VNodes off a host, and returns their number."""

    async def resign(self) -> list[str]:
        """Hands over all networks, and returns the names of those without a successor."""

    def accept_again(self) -> None:
        """Accepts networks again after `resign`."""


ROLES: Slot[type[Role]] = Slot("node role")


class Roles:
    """Loads a node's roles, and iterates over those that are loaded.

    Args:
        serve: adds methods to the node's gRPC servers, replacing any of the same name.
    """

    def __init__(self, node: NodeContext, serve: Callable[[Services], None]) -> None:
        self._node, self._serve = node, serve
        self._roles: dict[str, Role] = {}
        self._runtime = [name for name in ROLES if name not in _HTTP_SERVERS]
        self._loading = asyncio.Lock()
        self._has_started = self._is_closed = False
        self._serve_stubs()
        config = node.config
        has_state = any(any((node.directory / name).glob("*")) for name in _STATE_FOLDERS)
        self.has_runtime = bool(
            node.record.capabilities.memory_bytes or has_state or config.state_url or config.faults
        )
        servers = [name for name in _HTTP_SERVERS if getattr(config, name)]
        self._add(self._runtime + servers if self.has_runtime else servers)

    def __iter__(self) -> Iterator[Role]:
        return iter(list(self._roles.values()))  # a copy, since another thread may be loading

    def find(self, kind: Callable[..., T]) -> T:
        """Returns the loaded role that inherits from the class `kind`; raises StopIteration."""
        return cast(T, next(role for role in self if kind in type(role).__mro__))

    async def start(self) -> None:
        """Starts the roles that are loaded. Those loaded later start at once."""
        self._has_started = True
        for role in self:
            role.start()

    async def load_runtime(self) -> None:
        """Loads the runtime roles if necessary. After a failure, the next call tries again.

        Raises:
            CancelledByUs: the node is leaving, and would not drain or close new roles.
        """
        async with self._loading:
            if self.has_runtime:
                return
            # Only the imports run on a thread, so no other task sees a half-built set of roles.
            await asyncio.to_thread(lambda: [ROLES[name] for name in self._runtime])
            if self._is_closed or self._node.stop.is_set():
                raise CancelledByUs("this node is leaving")
            self._add(self._runtime)
            self.has_runtime = True

    async def close(self) -> None:
        self._is_closed = True
        for role in reversed(list(self)):
            await role.close()

    def _add(self, names: Sequence[str]) -> None:
        """Creates these roles, serves their methods, and starts them if the node has started."""
        for name in names:
            if name not in self._roles:  # an earlier attempt may have created it
                self._roles[name] = ROLES[name](self._node, self)
        for name in names:
            self._serve(self._roles[name].services())
            if self._has_started:
                self._roles[name].start()

    def _serve_stubs(self) -> None:
        for protocol in _PROTOCOLS:
            for name, service in protocol.DESCRIPTOR.services_by_name.items():
                for method in service.methods:
                    is_unary = not (method.client_streaming or method.server_streaming)
                    run = partial(self._run_stub, name, method.name)
                    self._serve({name: {method.name: Method(run, is_unary, _STUB_TIMEOUT_S)}})

    async def _run_stub(
        self, service: str, name: str, requests: RawRequests, caller: Caller, write: Write
    ) -> bytes | None:
        await self.load_runtime()
        served = (role.services().get(service, {}).get(name) for role in self)
        method = next(filter(None, served), None)
        if method is None:
            raise UsageError(f"this node has no role that serves {name}")
        caller = replace(caller, timeout_s=min(caller.timeout_s, method.timeout_s))
        async with asyncio.timeout(caller.timeout_s):
            return await method.run(requests, caller, write)
