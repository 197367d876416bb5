"""The node roles that host VNodes, and that move them away when the node pauses or leaves."""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterator, Mapping
from dataclasses import replace
from functools import partial

from p2pnet import wiring
from p2pnet.base.units import AUTO_DEVICE, CPU
from p2pnet.gossip.statements import Capabilities
from p2pnet.hops.peers import Peers
from p2pnet.log.role import LogRole
from p2pnet.net.rpc.methods import Caller, Method, served
from p2pnet.node.context import NodeContext
from p2pnet.node.frozen_heap import freeze_heap
from p2pnet.node.priority import NodePriority
from p2pnet.node.roles import LocalHost, LocalOrchestrator, Role, Roles
from p2pnet.platforms.system import usable_cpus
from p2pnet.storage.role import StorageRole
from p2pnet.v1.control_pb2 import BreakReply, BreakRequest, FiguresReply
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.hosting.breakpoints import Breakpoints
from p2pnet.vnode.hosting.draining import Draining
from p2pnet.vnode.hosting.extensions import Gateways
from p2pnet.vnode.hosting.host_shell import Host
from p2pnet.vnode.hosting.reservations import Use

BREAK_TIMEOUT_S, MEASURE_TIMEOUT_S = 600.0, 60.0

FAULT_INJECTOR: wiring.Hook[Callable[[Callable[..., None], str], Breakpoints]] = wiring.Hook(
    "fault injector"
)


class HostRole(Host, Role, LocalHost):
    """Serves `PNode`, `VNode` and `Control.Break`, and owns the compute workers."""

    def __init__(self, node: NodeContext, roles: Roles) -> None:
        config = node.config
        faults = Breakpoints(False, node.events.emit)
        if config.faults or config.false_updates:
            faults = FAULT_INJECTOR.load()(node.events.emit, config.false_updates or "")
        cpus = min(node.record.capabilities.cpus or math.inf, max(usable_cpus(), config.threads))
        self._priority = NodePriority(
            lambda: node.keypair.peer_id in node.policy().trusted, is_dedicated=config.dedicated
        )
        compute = ComputePool(
            config.threads,
            device=node.device.name,
            cpus=cpus,
            before_computing=self._priority.before_computing,
            rest_after=self._priority.rest_after,
        )
        super().__init__(
            roles.find(Peers),
            compute,
            roles.find(StorageRole).blobs,
            faults,
            memory_bytes=node.record.capabilities.memory_bytes,
            hosting=not config.client,
            state_url=config.state_url,
            directory=node.directory / "hosting",
            serves=node.computes_for,
            service=lambda: str((node.policy_source.describe() or {"id": ""})["id"]),
            gateways=roles.find(Gateways),
            screen=node.gate.check_hop,
            release_file=node.directory / "release",
        )
        node.cleanup.callback(self.compute.close)
        self._node = node
        if node.device.name != CPU:
            self.use_gpu(node.device, with_cpu=config.device == AUTO_DEVICE)

    def start(self) -> None:
        def networks() -> set[Hashable]:
            loaded = [*(hosted.net for hosted in self._hosted.present()), *self._serving.present()]
            return {*((net.network_id, net.term) for net in loaded), *self.round_activities()}

        def is_idle() -> bool:
            return self._memory.used_bytes == self._memory.size_bytes(Use.KERNELS)

        if self._node.record.capabilities.paused:  # since before a restart
            self.drain()
            self.pause()
        super().start()
        if not self._node.config.dedicated:
            self._tasks.spawn(self._priority.keep_reviewing(lambda: self.compute.paused))
            self._tasks.spawn(freeze_heap(self._priority.is_lowered, networks, is_idle))

    def _gpu_dropped(self) -> None:
        async def announce() -> None:
            capabilities = replace(
                record.capabilities,
                device=CPU,
                workers=self.compute.workers,
                memory_bytes=self._node.device.ram_bytes,
            )
            record.change(capabilities)
            await record.measure(self._node.directory)

        super()._gpu_dropped()
        record = self._node.record
        self._tasks.spawn(self._node.bridge.to_trio(announce, timeout_s=MEASURE_TIMEOUT_S))

    def services(self) -> dict[str, Mapping[str, Method]]:
        return {**super().services(), "Control": served(self._break, timeout_s=BREAK_TIMEOUT_S)}

    def advertise(self, capabilities: Capabilities) -> Capabilities:
        return replace(
            capabilities,
            memory_used_bytes=self.usage.memory_bytes,
            vnodes=self.usage.vnodes,
            serving=self.serving,
            fingerprint=self.compute.fingerprint,
        )

    def is_in_rounds(self) -> bool:
        return bool(self.round_activities())

    def report(self, figures: FiguresReply) -> None:
        figures.hosted.extend(self.working_for())
        for network_id, activity in self.round_activities().items():
            figures.rounds.add(network_id=network_id, activity=activity)
        if (notice := self.round_notice()) is not None:
            figures.notice.CopyFrom(notice)
        for network_id, sent in self.traffic.networks.items():
            figures.sent.add(
                network_id=network_id, network=sent.network, size_bytes=sent.size_bytes
            )

    def totals(self) -> Mapping[str, float]:
        return {"steps": self.compute.steps, "computed_s": self.compute.busy_s}

    async def _break(self, request: BreakRequest, caller: Caller) -> BreakReply:
        step = 0
        if request.point == "forget-locations" and self.faults.enabled:
            self.forget_locations()
        elif request.point == "corrupt":
            self.faults.corrupt(request.vnode, request.step)
        else:
            step = await self.faults.stop_at(request.point, request.vnode, request.step)
        return BreakReply(hit=True, step=step)


class DrainRole(Draining, Role):
    """Connects `Draining` to the other roles."""

    def __init__(self, node: NodeContext, roles: Roles) -> None:
        def orchestrators() -> Iterator[str]:
            logs = roles.find(LogRole).replica.histories()
            return (log.orchestrator for log in logs if log.closing is None)

        super().__init__(
            roles.find(Peers),
            roles.find(HostRole),
            roles.find(LocalOrchestrator),
            orchestrators,
            partial(node.trio_token.run_sync_soon, node.record.hosting_changed, False),
        )
