"""Drives a host's `Tenancy` core, with local logs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from claims import Log
from memory_wire import keypair_of
from small_network import small_graph

from p2pnet.errors import RefusedError
from p2pnet.graph.memory import vnode_bytes
from p2pnet.v1 import common_pb2, log_pb2, pnode_pb2
from p2pnet.vnode.hosting.admission import Limits
from p2pnet.vnode.hosting.tenancy import Tenancy
from p2pnet.vnode.hosting.tenancy_events import (
    Asked,
    Effect,
    Event,
    LogRead,
    Persist,
    ReadLog,
    Reply,
)

GRAPH = small_graph()
VNODES = GRAPH.vnodes()
ME = "host"
WALL_MS = 1_000_000
SIZE_BYTES = sum(vnode_bytes(GRAPH, vnode) for vnode in VNODES)


def limits(**changes: Any) -> Limits:
    fields: dict[str, Any] = {"me": keypair_of(ME).peer_id, "memory_bytes": 2 * SIZE_BYTES}
    return Limits(**(fields | changes))


def request_for(log: Log, claim: common_pb2.Signed, /, **changes: Any) -> pnode_pb2.AllocateRequest:
    entry = log_pb2.LogEntry.FromString(claim.payload)
    hosts, placement = list(entry.claim.hosts), entry.claim.placement
    me = keypair_of(ME).peer_id
    fields: dict[str, Any] = {
        "network_id": log.network_id,
        "term": entry.claim.term,
        "manifest": log.manifest,
        "graph": log.graph.to_json(),
        "vnodes": [vnode for vnode in log.graph.vnodes() if hosts[placement[vnode]] == me],
        "lease_s": 10,
        "claim": claim,
    }
    return pnode_pb2.AllocateRequest(**(fields | changes))


def dump(core: Tenancy) -> dict[str, bytes]:
    """The records that should be on disk, by network id."""
    return {id_: net.kept.seal(net.log.claim) for id_, net in core._networks.items() if net.kept}


class Rig:
    """A `Tenancy` whose log reads are answered from local logs when the test chooses."""

    def __init__(self, *logs: Log, **changes: Any) -> None:
        self.limits = limits(**changes)
        self.core = Tenancy(self.limits)
        self.logs = {log.network_id: log for log in logs}
        self.now = 100.0
        self.disk: dict[str, bytes] = {}
        self.reads: list[ReadLog] = []
        self.replies: dict[int, RefusedError | None] = {}
        self.effects: list[Effect] = []
        self._asks = 0

    def do(self, event: Event) -> list[Effect]:
        effects = self.core.handle(event, self.now)
        self.core.check()
        for effect in effects:
            if isinstance(effect, Persist):
                if effect.data is None:
                    self.disk.pop(effect.network_id)
                else:
                    self.disk[effect.network_id] = effect.data
            elif isinstance(effect, ReadLog):
                self.reads.append(effect)
            elif isinstance(effect, Reply):
                assert effect.ask not in self.replies, "answered twice"
                self.replies[effect.ask] = effect.refused
        assert dump(self.core) == self.disk
        self.effects += effects
        return effects

    def answer_reads(self) -> None:
        while self.reads:
            read = self.reads.pop(0)
            entries = self.logs[read.network_id].entries[read.from_slot - 1 :]
            self.do(LogRead(read.network_id, entries))

    def ask(self, make: Callable[[int], Event]) -> int:
        self._asks += 1
        self.do(make(self._asks))
        return self._asks

    def allocate(
        self, log: Log, claim: common_pb2.Signed, /, by: str = "boss", **changes: Any
    ) -> int:
        request = request_for(log, claim, **changes)
        return self.ask(lambda ask: Asked(ask, keypair_of(by).peer_id, request, WALL_MS))

    def code(self, ask: int) -> str:
        """The refusal's code; "" if the call was accepted."""
        self.answer_reads()
        refusal = self.replies[ask]
        if refusal is None:
            return ""
        assert str(refusal)
        return common_pb2.RefusalCode.Name(refusal.code).removeprefix("REFUSAL_CODE_")

    def restart(self) -> None:
        self.core = Tenancy.load(self.limits, self.disk)
        self.reads.clear()
        self.core.check()

    def hosted(self) -> list[tuple[str, int]]:
        return [(tenant.claimant, tenant.term) for tenant in self.core.tenants()]
