"""R40, between peers: with default flags, callers get only what the manual's table gives them.

Marks are planted in a real node's data, weights, names and prompts, in a private and a public swarm
and community. Then each kind of caller makes every gRPC call, hop and libp2p request. The marks in
all replies must be exactly those that it is entitled to, and no model may change. At full size a
community also has a volunteer, which has trained the job and is called too.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from dataclasses import dataclass
from importlib import import_module
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import swarm as swarms
import trio
from dht_samples import keypair
from google.protobuf import descriptor_pool
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from peer_requests import CONTEXT, FIRST_LAYER, HOPS, INPUT, METHODS, PAYLOAD, PROTOCOLS, Target
from scale import SCALE
from swarm import START_S, Figure, Node, Swarm, cached_speed_measurement, until

from p2pnet.base.keys import KeyPair, sha256
from p2pnet.bootstrap.link import parse_any_link
from p2pnet.client import datasets
from p2pnet.client.connection import raise_refusal
from p2pnet.client.log_reading import history_of
from p2pnet.client.tickets import own_keys
from p2pnet.data.arrays import Samples
from p2pnet.data.shards import encode_shards
from p2pnet.errors import P2PNetError
from p2pnet.hops.hops_shell import Hops
from p2pnet.log.history import History
from p2pnet.net.libp2p import open_network
from p2pnet.net.multiaddr import parse
from p2pnet.net.rpc.dialer import PeerContact, TcpDialer
from p2pnet.node.community.gate import CALLS, READS, ROUTES
from p2pnet.node.hardware import CACHE_NAME
from p2pnet.node.private_swarm import new_key, write_key
from p2pnet.records.invitations import invitation_key, sign_proof
from p2pnet.storage import transfers
from p2pnet.v1 import data_pb2, vnode_pb2
from p2pnet.v1.invitations_pb2 import PrivateMembership

ROOT = Path(__file__).parents[2]
ANSWER_S = 30.0  # only reached if something hangs
HOP_S = 2.0  # some hops wait for a step that never comes
AT_ONCE = 24

PRIVATE_SWARM, PUBLIC_SWARM = "private swarm", "public swarm"
PRIVATE_COMMUNITY, PUBLIC_COMMUNITY = "private community", "public community"
NEIGHBOUR, OUTSIDER, MEMBER, AUTHOR, BANNED = "neighbour", "outsider", "member", "author", "banned"
OWNER = "owner"  # of the node, and the governor of its community

# Each of these texts is planted as its `mark`.
NAMES = {"machine", "model", "dataset"}
DATA = {"registered", "job", "validation"}
OF_COMMUNITY = {"community", "mix"}
EARLIER = {"earlier model", "earlier data"}
MEMBERS_IN_COMMUNITY = {*NAMES, *OF_COMMUNITY, "weights"}
GOVERNORS = {*MEMBERS_IN_COMMUNITY, *DATA, *EARLIER, "offered"}
TEXTS = sorted({*GOVERNORS, "prompt"} - {"weights"})

# Who gets what. No reply has a prompt, or the secret of a link.
ENTITLED: dict[str, dict[str, set[str]]] = {
    PRIVATE_SWARM: {
        NEIGHBOUR: set(),
        OUTSIDER: set(),
        BANNED: set(),  # it has the link that was replaced
        MEMBER: {*NAMES, *DATA, "offered", "weights"},
    },
    PUBLIC_SWARM: {
        OUTSIDER: NAMES,
        AUTHOR: {*NAMES, "offered"},
        OWNER: {*NAMES, *DATA, "offered", "weights"},  # the node stores the author's data
    },
    PRIVATE_COMMUNITY: {
        NEIGHBOUR: set(),  # it was in the founder's swarm
        OUTSIDER: set(),
        BANNED: set(),
        MEMBER: MEMBERS_IN_COMMUNITY,
        AUTHOR: {*MEMBERS_IN_COMMUNITY, "offered"},
        OWNER: GOVERNORS,
    },
    PUBLIC_COMMUNITY: {
        OUTSIDER: MEMBERS_IN_COMMUNITY,
        BANNED: MEMBERS_IN_COMMUNITY,
        AUTHOR: {*MEMBERS_IN_COMMUNITY, "offered"},
        OWNER: GOVERNORS,
    },
}


def mark(text: str) -> str:
    """A valid name, with a character for each token of a sample."""
    return "m" + sha256(text.encode()).hex()[: CONTEXT - 1]


def tokens(text: str) -> np.ndarray:
    """Samples that spell a mark; they are enough to be compressed."""
    return np.tile(np.frombuffer(mark(text).encode(), np.uint8), (64, 1)).astype(np.int64)


def samples(text: str) -> tuple[np.ndarray, np.ndarray]:
    return tokens(text), np.roll(tokens(text), -1, axis=1)


def encodings(text: str) -> list[bytes]:
    """A mark as text, and as tokens of any type."""
    return [tokens(text)[0].astype(kind).tobytes() for kind in ("u1", "u2", "i4", "i8", "f4")]


def spec(name: str) -> dict[str, Any]:
    embedding = {"num_embeddings": 128, "embedding_dim": 4}
    return {
        "name": mark(name),
        "seed": len(name),
        "inputs": {INPUT: {"shape": [CONTEXT], "dtype": "int64"}},
        "nodes": [
            {"id": FIRST_LAYER, "type": "Embedding", "config": embedding},
            {"id": "head", "type": "Linear", "config": {"in_features": 4, "out_features": 128}},
        ],
        "loss": {"id": "loss", "type": "CrossEntropyLoss", "config": {"class_dim": -1}},
        "optimizer": {"type": "SGD"},
    }


@dataclass
class Shown:
    """A `MembershipCheck` that shows this, and accepts whatever the node shows."""

    membership: PrivateMembership

    def own_membership(self) -> bytes:
        return self.membership.SerializeToString()

    async def check_membership(self, peer_id: str, shown: bytes) -> str:
        return ""

    def refused_by(self, peer_id: str, why: str) -> None:
        pass


class Caller(transfers.Transfers):
    """A program that is given the nodes' addresses. It keeps its gRPC sessions, even if banned.

    Args:
        also: further keys that it proves.
        shown: what it shows in libp2p's handshake.
    """

    def __init__(self, key: KeyPair, also: Sequence[KeyPair] = (), **shown: Any) -> None:
        self.key, self.dialer = key, TcpDialer(key, also=also)
        self.shown = Shown(PrivateMembership(**shown))
        self.contacts: dict[str, PeerContact] = {}

    def stream(
        self, peer_id: str, method: str, reply_type: Any, *, timeout_s: float = ANSWER_S
    ) -> AbstractAsyncContextManager[Any]:
        return self.dialer.stream(self.contacts[peer_id], method, reply_type, timeout_s=timeout_s)

    async def call(self, peer_id: str, name: str, request: Message) -> list[Message]:
        """All replies to one request."""
        method = descriptor_pool.Default().FindMethodByName(f"p2pnet.v1.{name.replace('/', '.')}")
        assert request.DESCRIPTOR is method.input_type, name
        kind, contact = GetMessageClass(method.output_type), self.contacts[peer_id]
        if not (method.client_streaming or method.server_streaming):
            return [await self.dialer.call(contact, name, request, kind, timeout_s=ANSWER_S)]
        async with self.stream(peer_id, name, kind) as stream:
            reading = asyncio.ensure_future(read_all(stream))
            with suppress(P2PNetError):  # it was refused already
                await stream.write(request)
                await stream.done_writing()
            return await reading

    async def grpc(self, to: Target, *, only_reads: bool) -> dict[str, bytes]:
        """The replies and errors of all methods and hops. Reads come last, to show all effects."""
        received, room, hops = dict[str, bytes](), asyncio.Semaphore(AT_ONCE), Hops(self.dialer)

        async def ask(name: str, request: Any) -> None:
            try:
                async with room:
                    if name in METHODS:
                        data = b"".join(map(content_of, await self.call(to.node, name, request)))
                    else:
                        payload = (
                            PAYLOAD if name.endswith(("forward", "train", "subgraph")) else None
                        )
                        contact = self.contacts[to.node]
                        reply, tensor = await hops.hop(contact, request, payload, timeout_s=HOP_S)
                        data = content_of(reply) + bytes(tensor or b"")
            except P2PNetError as error:
                data = str(error).encode()
            received[name] = received.get(name, b"") + data

        rows = METHODS | {f"VNode/Hops:{kind}": row for kind, row in HOPS.items()}
        reads = [name for name in rows if CALLS[name].effect in (ROUTES, READS)]
        others = [] if only_reads else [name for name in rows if name not in reads]
        for names in (others, reads):
            await asyncio.gather(*(ask(name, each) for name in names for each in rows[name](to)))
        await hops.close()
        return received

    async def libp2p(self, addr: str, to: Target | None) -> dict[str, bytes]:
        """Connects. With a target, returns the replies and errors of all protocols."""
        received, end = dict[str, bytes](), parse(addr)

        async def ask(protocol: str, request: Message) -> None:
            try:
                message = request.SerializeToString()
                data = await network.request(end.peer_id, protocol, message, timeout_s=ANSWER_S)
            except P2PNetError as error:
                data = str(error).encode()
            received[protocol] = received.get(protocol, b"") + data

        async with open_network(self.key, listen=(), membership=self.shown) as network:
            try:
                await network.connect(end.peer_id, [end.where], timeout_s=ANSWER_S)
            except P2PNetError as error:
                return {"the handshake": str(error).encode()}
            served = await network.protocols(end.peer_id, timeout_s=ANSWER_S)
            assert set(served) <= set(PROTOCOLS), "add the new protocol to PROTOCOLS"
            for protocol, row in PROTOCOLS.items():
                for request in row(to) if to else ():
                    await ask(protocol, request)
        return received


async def read_all(stream: Any) -> list[Message]:
    return [reply async for reply in stream]


def content_of(reply: Message) -> bytes:
    """A reply's bytes, and those of a blob's chunk after decompression."""
    is_chunk = isinstance(reply, vnode_pb2.BlobChunk)
    return reply.SerializeToString() + (bytes(transfers.data_of(reply)) if is_chunk else b"")


def start_node(swarm: Swarm, *, is_public: bool) -> Node:
    """A private node has an absent member from before links, or it would serve a protocol less."""
    if is_public:
        return swarm.join("--name", mark("machine"), "--public")
    data_dir = swarm.directory / "founder"
    data_dir.mkdir(mode=0o700)
    (data_dir / CACHE_NAME).write_bytes(cached_speed_measurement())
    key = new_key(data_dir)
    key.known_members.append(keypair(9).peer_id)
    write_key(data_dir, key)
    return swarm.join("--name", mark("machine"), data_dir=data_dir)


class Site:
    """A node with all marks in one setting, and its callers."""

    def __init__(self, swarm: Swarm, setting: str) -> None:
        self.setting, self._swarm = setting, swarm
        self.node = start_node(swarm, is_public=setting == PUBLIC_SWARM)
        self.nodes, self._client = [self.node], self.node.client
        self._run, self._session = self._client.run, self._client.session
        self._session.allows_strangers = True  # so that the job's machines have the marks
        self._marks = {text: encodings(text) for text in TEXTS}
        self._community_id = ""
        self._logs: list[History] = []
        self.callers = {
            OUTSIDER: Caller(keypair(1)),
            OWNER: Caller(keypair(2), own_keys(self.node.data_dir)),
        }

    def plant(self) -> None:
        if self.setting == PUBLIC_SWARM:
            self.callers[AUTHOR] = Caller(keypair(3))
        elif self.setting == PRIVATE_SWARM:
            self._replace_link()
        else:
            self._found()
        self._client.register_data(mark("dataset"), samples("registered"))
        author = self.callers.get(AUTHOR) or self.callers[MEMBER]
        self._connect(author)
        self._run(self._contribute(author))
        rounds = {"rounds": {"steps": 1}} if self._community_id else {}
        network = self._client.submit(spec("model") | rounds)
        network.begin_job(samples("job"), batch_size=32, validation=samples("validation"))
        until(lambda: network.job()["state"] == "done", START_S, "the job is done")
        network(tokens("prompt")[:1])
        self._note_log(network)
        state = self._run(self._session.fetch(self._logs[-1].states[FIRST_LAYER], ""))
        self._marks["weights"] = [state[len(state) // 2 :][:32]]
        self._datasets = [each for each, _ in self._run(datasets.kept(self._session)).values()]
        trained, _ = self._run(datasets.existing(self._session, self._logs[-1].job.begin.dataset))
        for node in self.nodes:  # also a volunteer
            assert (node.data_dir / "blobs" / trained.about.shards[0].hex()).exists()

    def _holder_of(self, link: str, number: int) -> Caller:
        """A member of the private swarm with this link."""
        key, found = keypair(number), parse_any_link(link)
        self._marks[f"secret {len(self._marks)}"] = [found.secret.encode()]
        proof = sign_proof(found.secret, key.peer_id)
        return Caller(key, [invitation_key(found.secret)], swarm=found.swarm_id, proof=proof)

    def _replace_link(self) -> None:
        self.callers[BANNED] = self._holder_of(self.node.link, 4)
        self._connect(self.callers[BANNED])
        done = self._swarm.cli("invite", "--replace", "--json", node=self.node)
        self.callers[MEMBER] = self._holder_of(done.json["link"], 5)
        # mDNS tells a neighbour the swarm's id.
        key, swarm_id = keypair(6), parse_any_link(self.node.link).swarm_id
        proof = sign_proof("0" * 32, key.peer_id)
        self.callers[NEIGHBOUR] = Caller(
            key, [invitation_key("0" * 32)], swarm=swarm_id, proof=proof
        )

    def _found(self) -> None:
        client, is_private = self._client, self.setting == PRIVATE_COMMUNITY
        client.register_data("staff", samples("earlier data"))
        earlier = client.submit(spec("earlier model"))
        self._note_log(earlier)
        earlier.cancel()  # as a founder must; its log stays
        self.node.wait_until_nothing_is_hosted()
        self.callers[NEIGHBOUR] = self._holder_of(self.node.link, 6)
        self._connect(self.callers[NEIGHBOUR])
        link = client.create_community(mark("community"), private=is_private)["link"]
        invitation = parse_any_link(link if is_private else client.invite(machines=4)["link"])
        self._community_id = invitation.community_id
        self._marks["secret"] = [invitation.secret.encode()]
        for number, role in enumerate((AUTHOR, BANNED, MEMBER), 3):
            key = keypair(number)
            proof = sign_proof(invitation.secret, key.peer_id)
            self.callers[role] = Caller(key, community=self._community_id, proof=proof)
            self._connect(self.callers[role])
        client.ban(self.callers[BANNED].key.peer_id)
        self.callers[OWNER].shown = self.callers[MEMBER].shown
        client.propose(add_data=client.register_data("facts", samples("mix"))["dataset_id"])
        if SCALE.as_written:
            self.nodes.append(self._swarm.join(link))
            self._swarm.wait_until_all_see_all()

    def _connect(self, caller: Caller) -> None:
        """Has a caller take its seat, if it needs one, and open a session."""
        trio.run(caller.libp2p, self.node.addr, None)
        caller.contacts[self.node.peer_id] = self._run(self._session.contact(self.node.peer_id))
        self._run(caller.call(self.node.peer_id, "Data/List", data_pb2.ListDatasetsRequest()))

    async def _contribute(self, author: Caller) -> None:
        (x, y), node = samples("offered"), self.node.peer_id
        dataset = await datasets.sign(author.key, "offered", Samples(x, y), "")
        (shard,) = encode_shards(x, y, len(x))
        await author.put_shard(node, dataset.signed, shard, sha256(shard))
        keep = data_pb2.StoreDatasetRequest(dataset=dataset.signed)
        raise_refusal(*await author.call(node, "Data/StoreDataset", keep))

    def _note_log(self, network: Any) -> None:
        self._run(self._session.commit(network.info))
        self._logs.append(self._run(history_of(self._session, network.info)))

    def marks_received(self, roles: Sequence[str]) -> dict[str, dict[str, str]]:
        """Has these callers make all calls at once. By caller: its marks, each with such a call."""
        record = self._run(self._session.members())[0].member_record
        asks = []
        for role, node, log in product(roles, self.nodes, self._logs):
            caller = self.callers[role]
            caller.contacts[node.peer_id] = self._run(self._session.contact(node.peer_id))
            to = Target(caller.key, node.peer_id, record, self._community_id, log, self._datasets)
            asks.append((role, node, to))

        async def by_grpc() -> list[dict[str, bytes]]:
            calls = (self.callers[role].grpc(to, only_reads=role == OWNER) for role, _, to in asks)
            return await asyncio.gather(*calls)

        found: dict[str, dict[str, str]] = {role: {} for role in roles}
        for (role, node, to), received in zip(asks, self._run(by_grpc()), strict=True):
            received |= trio.run(self.callers[role].libp2p, node.addr, to)
            for (call, data), (name, forms) in product(received.items(), self._marks.items()):
                if any(form in data for form in forms):
                    found[role].setdefault(name, call)
        return found

    def state(self) -> list[Any]:
        """The model, who may use it, and the datasets."""
        network = self._client.network(mark("model"))
        log = self._run(history_of(self._session, network.info))
        held = self._run(datasets.kept(self._session))
        return [
            (network.digest(), np.asarray(network(tokens("prompt")[:1])).tobytes()),
            (log.commit.step, log.access, log.job.signed, log.closing),
            [each.dataset_id in held for each in self._datasets],
            self._client.bans() if self._community_id else None,
        ]

    def close(self) -> None:
        for caller in self.callers.values():
            self._run(caller.dialer.close())


@contextmanager
def planted(directory: Path, setting: str) -> Iterator[Site]:
    with Swarm(directory) as swarm:
        site = Site(swarm, setting)
        try:
            site.plant()
            yield site
        finally:
            site.close()


def check_callers(site: Site, roles: Sequence[str]) -> None:
    before = site.state()
    for role, found in site.marks_received(roles).items():
        entitled = ENTITLED[site.setting][role]
        leaked = {name: call for name, call in found.items() if name not in entitled}
        assert not leaked, f"a mark has leaked to the {role}: {leaked}"
        assert found.keys() == entitled, f"the test does not see all marks of the {role}"
    assert site.state() == before, "a caller has changed something"


def test_every_call_has_a_row() -> None:
    protos = (ROOT / "proto/p2pnet/v1").glob("*.proto")
    files = [import_module(f"p2pnet.v1.{file.stem}_pb2").DESCRIPTOR for file in protos]
    assert set(METHODS) == {
        f"{name}/{method.name}"
        for file in files
        for name, service in file.services_by_name.items()
        for method in service.methods
        if name != "Control"  # a socket that only the node's user can open
    }
    heads = vnode_pb2.HopFrame.DESCRIPTOR.oneofs_by_name["head"].fields
    assert set(HOPS) == {head.name for head in heads} - {"reply"}
    assert set(CALLS) <= {*METHODS, *PROTOCOLS, *(f"VNode/Hops:{kind}" for kind in HOPS)}
    source = "".join(file.read_text("utf-8") for file in (ROOT / "p2pnet").rglob("*.py"))
    assert set(re.findall(r'"(/p2pnet/\w+/[\d.]+)"', source)) <= set(PROTOCOLS)


@pytest.mark.parametrize("setting", ENTITLED)
def test_callers_get_exactly_their_marks(tmp_path: Path, setting: str, figure: Figure) -> None:
    with planted(tmp_path, setting) as site:
        check_callers(site, list(ENTITLED[setting]))
    figure(f"{len(METHODS)} methods, {len(HOPS)} kinds of hops, {len(PROTOCOLS)} protocols")


@pytest.mark.parametrize(
    ("defence", "answer", "setting", "role", "failure"),
    [
        pytest.param(
            "storage.dataset_access:may_read_dataset", True,
            PUBLIC_COMMUNITY, OUTSIDER, "leaked.*offered", id="readers",
        ),
        pytest.param(
            "log.replication.replica_shell:may_read_network", True,
            PUBLIC_COMMUNITY, OUTSIDER, "leaked.*earlier model", id="earlier logs",
        ),
        pytest.param(
            "storage.blob_access:BlobAccess._is_only_shard", False,
            PUBLIC_SWARM, OUTSIDER, "leaked.*job", id="shards as states",
        ),
        pytest.param(
            "storage.shard_store:is_public_swarm", False,
            PUBLIC_SWARM, OUTSIDER, "leaked.*job", id="copied descriptors",
        ),
        pytest.param(
            "records.swarm_key:LinkHolders.admits", True,
            PRIVATE_SWARM, OUTSIDER, "leaked.*job", id="links",
        ),
        pytest.param(
            "node.community.privacy:Privacy.admits", True,
            PRIVATE_COMMUNITY, BANNED, "leaked.*mix", id="seats",
        ),
        pytest.param(
            "records.access:Access.allows", True,
            PRIVATE_SWARM, MEMBER, "changed something", id="access lists",
        ),
    ],
)  # fmt: skip
def test_mutant(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    defence: str,
    answer: bool,
    setting: str,
    role: str,
    failure: str,
) -> None:
    """In these nodes, one function always gives the same answer."""
    module, function = defence.split(":")
    patch = f"import p2pnet.{module} as module; module.{function} = lambda *_: {answer}"
    code = f"{patch}; from p2pnet import cli; cli.main()"
    monkeypatch.setattr(swarms, "COMMAND", (swarms.PYTHON, "-c", code))
    with planted(tmp_path, setting) as site, pytest.raises(AssertionError, match=failure):
        check_callers(site, [role])
