"""A community's volunteers all download the same weights from its trusted nodes (R31).

They run the production `BlobService` on links of limited bandwidth, most of them behind NAT. Faulty
ones claim to have every chunk and then send wrong ones or none, or vanish. Some honest ones are
killed halfway, and restart.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence

from p2pnet.base.keys import sha256
from p2pnet.base.tasks import for_each
from p2pnet.errors import RemoteError
from p2pnet.net.rpc.methods import Caller, method_for
from p2pnet.records.community import Community
from p2pnet.sim.scenario import Report, Scenario, Simulation, quantile
from p2pnet.storage import transfers
from p2pnet.storage.blob_service import BlobService
from p2pnet.storage.chunk_file import chunk_count
from p2pnet.storage.chunk_picker import from_bitmap, indexes, to_bitmap
from p2pnet.testing.environment.nat import connect_to_relays, put_behind_nat
from p2pnet.testing.environment.world import Machine, World
from p2pnet.testing.nodes.disk import Disk
from p2pnet.testing.nodes.pnode import Process
from p2pnet.testing.nodes.rpc import clocks_of, scaled_blobs
from p2pnet.v1 import common_pb2
from p2pnet.v1.vnode_pb2 import BlobChunk, ChunksRequest

SCALE = 8192  # a chunk has 64 bytes
FAULTS = ("forges", "stalls", "vanishes")
SENT_RATIO_MAX, TIMES_MAX, REPEATED_BYTES_MAX = 3.0, 4.0, 32 << 20
TIMED_MAX = 64  # volunteers; with more, a chunk needs more hops to reach all
_NETWORK = "0" * 32
_FETCH_RETRY_S = 2.0
# Llama 3 8B in 5.7 GB: each layer's seven projections, and the embedding and the head.
BLOCKS, _LAYER_MBYTES, _ENDS_MBYTES = 32, (10.2, 2.6, 2.6, 10.2, 35.9, 35.9, 35.9), (1051, 383)


class _Community(Community):
    """Only the trusted nodes, which is all that transfers need of a charter."""

    trusted: tuple[str, ...] = ()

    def __init__(self, trusted: Sequence[str]) -> None:
        super().__init__("simulated")
        object.__setattr__(self, "trusted", tuple(sorted(trusted)))


class _Member(Process):
    """A node that fetches the scenario's blobs in order, in each of its processes."""

    def __init__(self, machine: Machine, run: Distribution, fault: str = "") -> None:
        super().__init__(machine)
        self._run, self.fault, self.joined = run, fault, run.community
        self.done_s: float | None = None
        self.boot()

    def _boot(self) -> None:
        self.store = Disk(self.machine.disk).blobs()
        self.blobs = BlobService(self.store, self)
        self.blobs.networks.note(_NETWORK)  # it has no log
        self._serve(self.blobs)
        self.begin(self._adopt())
        if self.fault in FAULTS[:2]:
            self.server.methods["Blob/Chunks"] = method_for(self._chunks)
        if self.peer_id not in self._run.community.trusted:
            self.machine.after(0.0, self._start)

    async def _adopt(self) -> None:
        """Marks the blobs on this disk as the network's, as a real node's files do."""
        for ref in self._run.refs:
            await self.blobs.adopt(ref, _NETWORK)

    def _start(self) -> None:
        world = self.machine.world
        for trusted in self._run.community.trusted:  # it has been polled, so it is connected
            world.wire.link(self.machine, world.by_id[trusted])
        self.begin(self._download())

    async def _download(self) -> None:
        async def fetch(ref: common_pb2.BlobRef) -> None:
            while not self.store.has(ref.digest.hex()):
                try:
                    await self.blobs.hold(ref, _NETWORK)
                except RemoteError:
                    await asyncio.sleep(_FETCH_RETRY_S)

        await for_each(self._run.refs, fetch, self._run.at_once)
        self.done_s = self.machine.world.now

    async def _chunks(
        self, requests: AsyncIterator[ChunksRequest], caller: Caller
    ) -> AsyncGenerator[BlobChunk, None]:
        count = chunk_count(max(ref.size_bytes for ref in self._run.refs))
        have = to_bitmap((1 << count) - 1)
        async for request in requests:
            if not request.chunks:
                yield BlobChunk(have=have)
            elif self.fault == "stalls":
                await asyncio.Event().wait()
            for _ in indexes(from_bitmap(request.chunks, count)):
                yield BlobChunk(have=have, data=self._run.rng.randbytes(transfers.CHUNK_BYTES))


class Distribution(Simulation):
    """`nodes` volunteers, and the trusted nodes besides."""

    def __init__(self, nodes: int, seed: int, options: Mapping[str, float]) -> None:
        self.world = world = World(seed)
        self.rng, self._options = world.rng_of("distribution"), options
        count = int(options["trusted"])
        machines = [world.machine() for _ in range(count + nodes)]
        up, down = (options[name] * 1e6 / 8 for name in ("up_mbit_s", "down_mbit_s"))
        for machine in machines:
            machine.limit_bandwidth(up, down)
        put_behind_nat(machines, options["homes"] * nodes / len(machines), stay=range(count))
        self.community = _Community([machine.peer_id for machine in machines[:count]])
        mbytes = [options["mbytes"]]
        if layers := int(options["layers"]):
            embedding, head = (each * layers / BLOCKS for each in _ENDS_MBYTES)
            mbytes = [embedding, *_LAYER_MBYTES * layers, head]
        sizes = (round(each * 1e6 / SCALE) for each in mbytes)
        self.blobs = {sha256(data).hex(): data for data in map(self.rng.randbytes, sizes)}
        self.refs = [
            common_pb2.BlobRef(
                digest=bytes.fromhex(digest), size_bytes=len(data), holders=self.community.trusted
            )
            for digest, data in self.blobs.items()
        ]
        self.at_once = int(options["at_once"])
        self._size_bytes = SCALE * sum(map(len, self.blobs.values()))
        self._copy_s = self._size_bytes / up
        for machine in machines[:count]:
            machine.disk.setdefault("blobs", {}).update(self.blobs)
        self._trusted = [_Member(machine, self) for machine in machines[:count]]
        faults = [FAULTS[turn % 3] for turn in range(round(options["faulty"] * nodes))]
        faults += [""] * (nodes - len(faults))
        self.rng.shuffle(faults)
        self._members = [_Member(m, self, f) for m, f in zip(machines[count:], faults, strict=True)]
        self._honest = [member for member in self._members if not member.fault]
        connect_to_relays(world)

    def _restart(self, member: _Member) -> None:
        machine = member.machine
        if member.done_s is None:
            machine.kill()
            self.world.after(_FETCH_RETRY_S, machine.restart)

    def play(self, report: Report) -> None:
        world, copy_s = self.world, self._copy_s
        for member in self._members:
            if member.fault == "vanishes":
                world.after(self.rng.uniform(0, copy_s), member.machine.vanish)
        killed = self._honest[: round(self._options["killed"] * len(self._members))]
        for member in killed:
            world.after(self.rng.uniform(0.8, 1.1) * copy_s, self._restart, member)
        with clocks_of(world), scaled_blobs(world, SCALE), report.catching(world):
            limit_s = 60 + 3 * TIMES_MAX * copy_s
            world.run(lambda: all(m.done_s for m in self._honest), limit_s, every_s=1.0)
            world.power_off()
        self._evaluate(report, killed)

    def _evaluate(self, report: Report, killed: Sequence[_Member]) -> None:
        times_s = [member.done_s or float("inf") for member in self._honest]
        for member, time_s in zip(self._honest, times_s, strict=True):
            self.world.note(member.machine.number, 0, str(time_s).encode())
        links = [member.machine.uplink for member in self._trusted]
        copies = sum(link.carried_bytes for link in links if link) / self._size_bytes
        links = [member.machine.downlink for member in killed]
        repeated = max((link.carried_bytes - self._size_bytes for link in links if link), default=0)
        most_s = quantile(times_s, 0.95)
        report.series["seconds until a volunteer has it"] = times_s
        report.figures = {
            "one copy s": self._copy_s,
            "p50 s": quantile(times_s, 0.5),
            "p95 s": most_s,
            "last s": max(times_s),
            "copies from trusted nodes": copies,
            "MiB repeated by a restart": repeated / (1 << 20),
        }
        wrong = sum(member.machine.disk["blobs"] != self.blobs for member in self._honest)
        report.expect(not wrong, f"{wrong} honest volunteers lack the right blobs")
        report.expect(copies <= SENT_RATIO_MAX, f"the trusted nodes sent {copies:.1f} copies")
        times = most_s / self._copy_s
        is_timely = times <= TIMES_MAX or len(self._members) > TIMED_MAX
        report.expect(is_timely, f"95 % have it after {times:.1f} times one copy's time")
        report.expect(repeated <= REPEATED_BYTES_MAX, f"a restart repeated {repeated >> 20} MiB")
        errors = [error for member in self._trusted + self._members for error in member.errors]
        report.failures += errors[:5]


SCENARIO = Scenario(
    "distribution",
    "volunteers download the same weights: how long does it take, and who sends them?",
    Distribution.run,
    nodes=64,
    nodes_min=1,
    nodes_max=2000,
    options={
        "trusted": 1,
        "mbytes": 100.0,  # of the one blob
        "layers": 0,  # instead, this many 32nds of an 8B model, with a blob for each matrix
        "at_once": 1,  # blobs that a volunteer fetches at a time
        "up_mbit_s": 20.0,
        "down_mbit_s": 100.0,
        "homes": 0.8,  # the share of volunteers behind NAT
        "faulty": 0.2,
        "killed": 0.05,
    },
)
