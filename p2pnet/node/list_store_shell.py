"""Persists the signed lists that this node knows, and republishes those with too few copies.

A signed list is a service's manifest, a version of a charter, a proposal or a revocation list. DHT
records expire, but a list must stay available after its publisher has left.

In a community, the trusted nodes are extra holders of all records (`p2pnet.dht.extra_holders`), and
the records that they sign are pinned and stored only by them. Anyone may sign a record that carries
a list, so lists are protected differently: every member answers reads of the community's lists from
its list store, and so none needs to republish them.
"""

from __future__ import annotations

import logging
import math
import random
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import trio

from p2pnet.base import clock
from p2pnet.base.core import keep_latest
from p2pnet.base.datadir import finished_files, read_whole, write_whole
from p2pnet.base.keys import KeyPair
from p2pnet.base.versioned_files import HEAD_BYTES, seal, unseal, unusable
from p2pnet.dht.dht_shell import DHT_TIMEOUT_S, Dht
from p2pnet.dht.extra_holders import ExtraHolders
from p2pnet.dht.lookup import QUORUM
from p2pnet.dht.snapshot import StoreSnapshot
from p2pnet.dht.store import PINNED
from p2pnet.dht.wire import KAD_PROTOCOL
from p2pnet.errors import (
    LocalError,
    P2PNetError,
    RemoteError,
    ResourceError,
    UnreachableError,
    UsageError,
)
from p2pnet.gossip.statements import Capabilities
from p2pnet.net.network import Network, PeerInfo
from p2pnet.records import proposals
from p2pnet.records.keyspace import service_key
from p2pnet.records.list_store import ListStore
from p2pnet.records.manifest import TRUSTED_MAX, community_of
from p2pnet.records.policy import SWARM_POLICY, Policy
from p2pnet.records.proposals import ranks_by_key
from p2pnet.records.record import AUTHORS_MAX, SERVICE, OpenRecord, OwnRecords
from p2pnet.records.service import (
    SIGNED_BYTES_MAX,
    Service,
    missing_signatures,
    open_draft,
    parse_signed,
)
from p2pnet.records.validators import open_record
from p2pnet.v1 import common_pb2, records_pb2

# Nodes that know a list republish it in the DHT, but only as many nodes as needed. The others check
# often enough to notice that a publisher has left before its record expires.
LIST_REPLICAS_MIN = 4
LIST_REPLICAS_MAX = 12
KEPT_TTL_S = 3600  # for the records of a republished list
PUBLISHED_TTL_S = 24 * 3600  # for those of its original publisher
ANSWER_TTL_S = 60  # for those that answer a read in a community; too short to count as copies
CHECK_S = 300.0  # plus up to 50 % jitter
PAST_CHECKS = 12  # this many times less often: a charter's historical lists, and all in a community
SEARCHED_PER_S = 1000  # members, in search of a community's hosts
_SAVE_S = 2.0
_ANSWERS_MAX = 256

_KIND = b"serv"
_VERSION = 1
_LIST_BYTES_MAX = SIGNED_BYTES_MAX + HEAD_BYTES

logger = logging.getLogger(__name__)


class NodeDht(Dht):
    """The DHT as a node runs it: with p2pnet's validators, and lists that outlive their records.

    `directory` is where the lists are persisted; None keeps them in memory only.

    Attributes:
        policy: returns the node's current policy.
        addrs_of: returns a live member's addresses, or None.
        community_of: returns the id of the community that a peer says it has joined, or "".
        offers: returns the capabilities of all live members, by peer id.
        first_peers: stand in for the trusted nodes while none of those is known to be online.
        has_credentials: whether the node shows any, with which it may be a community's host.
    """

    def __init__(
        self,
        network: Network,
        *,
        rng: random.Random,
        keypair: KeyPair,
        directory: Path | None = None,
        server: bool = True,
        protocol: str = KAD_PROTOCOL,
        now: Callable[[], float] = clock.now,
        wall_ms: Callable[[], int] = clock.wall_ms,
    ) -> None:
        super().__init__(
            network, _open_record, rng=rng, keypair=keypair, server=server, protocol=protocol,
            now=now, wall_ms=wall_ms,
        )  # fmt: skip
        self.policy: Callable[[], Policy] = lambda: SWARM_POLICY
        self.addrs_of: Callable[[str], tuple[str, ...] | None] = lambda peer_id: None
        self.offers: Callable[[], Mapping[str, Capabilities]] = dict
        self._visited: Sequence[str] = ()
        self._visited_until, self._time = -math.inf, now
        self.first_peers: Sequence[PeerInfo] = ()
        self.has_credentials = False
        self.lists = ListStoreShell(self, keypair, directory, rng, wall_ms)
        self._core.local.on_stored = self.lists.known.add_found
        self._core.local.extra = ExtraHolders(
            self.extra_holders, self._is_by_trusted_node, self._received, self._reply_with,
            lambda record: record.kind != SERVICE,
        )  # fmt: skip
        self.spawn(self.lists.run)

    async def get(
        self, key: bytes, timeout_s: float = DHT_TIMEOUT_S, *, quorum: int = QUORUM
    ) -> list[OpenRecord]:
        """Like `Dht.get`, but adds the lists that this node knows and the DHT has lost."""
        found: list[OpenRecord] = []
        try:
            found = await super().get(key, timeout_s, quorum=quorum)
        except UnreachableError:
            if not self.lists.missing_from(key, ()):
                raise
        self.lists.known.add_found(found)
        if not self.policy().serves_strangers:
            found = [r for r in self.lists.complete(key, found) if not self.lists.is_spam(r)]
        return found + self.lists.missing_from(key, found)

    def is_volunteer(self) -> bool:
        """Whether the node is a community's member that can host none of its networks."""
        policy = self.policy()
        return not (self.has_credentials or policy.may_compute(self._network.peer_id, (), 0))

    def extra_holders(self) -> Sequence[PeerInfo]:
        """The peers that get all of this node's reads and writes: in a community, trusted nodes."""
        is_member = not self.policy().serves_strangers
        holders = self.policy().trusted if is_member else self._visited_hosts()
        found = ((peer_id, self.addrs_of(peer_id)) for peer_id in holders)
        online = [PeerInfo(peer_id, addrs) for peer_id, addrs in found if addrs is not None]
        return online or self.first_peers[: TRUSTED_MAX * is_member]

    def _visited_hosts(self) -> Sequence[str]:
        """Without a link, the probable trusted nodes of a community that most members are in."""
        if self._time() >= self._visited_until:
            offers = self.offers()
            counts = Counter(offer.community for offer in offers.values())
            most = max(counts, key=counts.__getitem__, default="")
            hosts = [p for p, each in offers.items() if each.community == most and each.vnodes]
            hosts.sort(key=lambda peer: -offers[peer].vnodes)
            self._visited = hosts[:TRUSTED_MAX] if most else ()
            self._visited_until = self._time() + len(offers) / SEARCHED_PER_S
        return self._visited

    def _is_by_trusted_node(self, record: OpenRecord) -> bool:
        return record.author in self.policy().trusted

    def _reply_with(self, key: bytes, records: list[OpenRecord]) -> list[OpenRecord]:
        return self.lists.complete(key, [each for each in records if not self._is_earlier(each)])

    def _is_earlier(self, record: OpenRecord) -> bool:
        """Whether a record is about a network that a trusted node ran before the community."""
        if not isinstance(record.content, records_pb2.NetworkRecord | records_pb2.Allocation):
            return False
        is_ours = community_of(record.content.manifest) == self.policy().community_id
        return self._is_by_trusted_node(record) and not is_ours

    def _received(self, records: Sequence[OpenRecord]) -> None:
        if not self.policy().serves_strangers:
            self.lists.known.add_found(records, "others")

    def held(self) -> StoreSnapshot:
        """Like `Dht.held`, but a community's member writes only pinned records to its disk."""
        held = super().held()
        if self.policy().serves_strangers:
            return held
        records = [(record, source) for record, source in held.records if source == PINNED]
        return StoreSnapshot(records, [mark for mark in held.marks if mark.source == PINNED])

    def restore(self, held: StoreSnapshot) -> None:
        """Like `Dht.restore`, but also recovers the lists in records, including expired ones."""
        super().restore(held)
        self.lists.known.add_found([record for record, _ in held.records], "restored")
        for signed, source in held.stale:
            self.lists.known.add_stale(signed, source or "restored")


class ListStoreShell:
    """Saves and republishes the lists in a list store. Runs on trio.

    A service's newest list is in `<directory>/<service id>`. Older lists that must be kept too are
    in `<service id>.1` and so on.
    """

    def __init__(
        self,
        dht: NodeDht,
        keypair: KeyPair,
        directory: Path | None,
        rng: random.Random,
        wall_ms: Callable[[], int],
    ) -> None:
        """Loads the files. An unreadable file is left untouched and recorded in `unreadable`."""
        self._dht = dht
        self.known = lists = ListStore(lambda: dht.policy().community_id)
        self._keypair = keypair
        self._directory = directory
        self._rng = rng
        self._wall_ms = wall_ms
        self._records = OwnRecords(keypair)
        self._republished: dict[str, bytes] = {}  # the lists' payloads, by service id
        self._signers: list[OwnRecords] = []
        self._answers: dict[tuple[bytes, int], OpenRecord] = {}  # by key and number
        self._last_error = ""
        self._saving = trio.Lock()  # two writes of one list would share a temporary file
        self.unreadable: dict[str, LocalError] = {}  # by service id
        for file in () if directory is None else finished_files(directory):
            service_id = file.name.partition(".")[0]
            try:
                lists.add_at(service_id, read_list(file))
            except (LocalError, RemoteError) as error:
                advice = (
                    "restore it from a backup, or move it away while another member is online, "
                    "which sends its copy"
                )
                why = unusable(file, error, f"cannot use {file}: {error}; {advice}")
                self.unreadable[service_id] = why
                logger.warning("%s", why)
        lists.changed.clear()

    async def run(self) -> None:
        """Saves changes and republishes lists with too few copies, until cancelled."""
        checks: dict[str, float] = {}
        while True:
            self.known.forget_lapsed(self._wall_ms())
            await self.save()
            known = dict.fromkeys(self.known.services())
            for gone in [service_id for service_id in self._republished if service_id not in known]:
                self._stop_republishing(gone)
            checks = {service_id: checks.get(service_id, 0.0) for service_id in known}
            for service_id in known:
                if checks[service_id] <= trio.current_time():
                    wait_s = CHECK_S * self._rng.uniform(1, 1.5)
                    is_rare = self.known.is_past(service_id) or self._dht.policy().community_id
                    wait_s *= PAST_CHECKS if is_rare else 1
                    checks[service_id] = trio.current_time() + wait_s
                    await self._check(service_id)
            await trio.sleep(_SAVE_S)

    def missing_from(self, key: bytes, found: Sequence[OpenRecord]) -> list[OpenRecord]:
        """The known lists under a key that are missing from `found`, as this node's records."""
        payloads = list(map(_payload, found))
        known = [service for service in self.known.under(key) if service.payload not in payloads]
        return [
            _open_record(self.sign(key, service, KEPT_TTL_S), key, self._wall_ms(), is_ours=True)
            for service in known
        ]

    def complete(self, key: bytes, records: list[OpenRecord]) -> list[OpenRecord]:
        """Adds a pinned record for each of the community's lists, with all known signatures."""
        ours = filter(self.known.is_of_community, self.known.under(key)[:AUTHORS_MAX])
        by_author = {record.author: record for record in records}
        for number, known in enumerate(ours):
            copies = (record for record in records if record.content == known.signed)
            record = next(copies, None) or self._answer(key, known, number)
            by_author[record.author] = replace(record, pinned=True)
        return list(by_author.values())

    def _answer(self, key: bytes, known: Service, number: int) -> OpenRecord:
        """A fresh record of a key's list number `number`. An author has only one record per key."""
        body, now_ms = known.signed.SerializeToString(deterministic=True), self._wall_ms()
        while len(self._signers) <= number:
            self._signers.append(OwnRecords(KeyPair.from_seed(self._rng.randbytes(32))))
        record = self._answers.get((key, number))
        is_fresh = record and 0 <= now_ms - record.issued_at_ms < ANSWER_TTL_S * 500
        if record is None or record.body != body or not is_fresh:
            signed = self._signers[number].sign(
                key, SERVICE, term=ranks_by_key(known)[key], ttl_s=ANSWER_TTL_S, now_ms=now_ms,
                body=body,
            )  # fmt: skip
            record = _open_record(signed, key, now_ms, is_ours=True)
            keep_latest(self._answers, (key, number), record, _ANSWERS_MAX)
        return record

    def is_spam(self, record: OpenRecord) -> bool:
        signed = record.content
        return isinstance(signed, records_pb2.SignedService) and self.known.is_spam(
            open_draft(signed)
        )

    def sign(
        self, key: bytes, known: Service, ttl_s: int, author: OwnRecords | None = None
    ) -> common_pb2.Signed:
        """Signs a DHT record that carries a list with all its known signatures."""
        ranks, copy = ranks_by_key(known), self.known.copy_of(known)
        if key in (of_copy := ranks_by_key(copy)):  # a decided proposal has different keys
            ranks, known = of_copy, copy
        body = known.signed.SerializeToString(deterministic=True)
        return (author or self._records).sign(
            key, SERVICE, term=ranks[key], ttl_s=ttl_s, now_ms=self._wall_ms(), body=body
        )

    # Republishing

    async def publish(self, signed: records_pb2.SignedService) -> None:
        """Publishes a new list in the DHT, and keeps renewing it even if this attempt fails.

        Raises:
            UnreachableError: no peer has stored it yet.
            UsageError: it is a charter's decision, and this node has published a later one.
        """
        self.known.add(signed)
        known = self.known.copy_of(proposals.open_list_or_proposal(signed))
        await self.save()
        for list_id, rank in proposals.ranks_by_id(known).items():
            key = service_key(list_id)
            if not self._is_outranked(list_id, rank):
                self._republished[list_id] = known.payload
                try:
                    await self._dht.publish(key, partial(self.sign, key, known, PUBLISHED_TTL_S))
                    continue
                except UnreachableError:
                    if not self._is_outranked(list_id, rank):
                        raise
            if not missing_signatures(known):
                raise UsageError(
                    f"a later decision of {known.name} has overtaken this one: see `p2pnet charter "
                    "show`, and propose again what it lacks"
                )
            author = OwnRecords(KeyPair.from_seed(self._rng.randbytes(32)))
            await self._dht.put(self.sign(key, known, PUBLISHED_TTL_S, author))

    def _is_outranked(self, list_id: str, rank: int) -> bool:
        """Whether this node's one record under an id carries a later list of a charter."""
        return any(
            proposals.ranks_by_id(each).get(list_id, 0) > rank
            for each in self.known.of(list_id)
            if each.charter is not None and each.payload == self._republished.get(list_id)
        )

    async def _check(self, service_id: str) -> None:
        key = service_key(service_id)
        if self._is_answered(service_id):
            self.renew(service_id, ())
            return
        try:
            found = await Dht.get(self._dht, key, DHT_TIMEOUT_S)  # without the lists stored here
        except P2PNetError as error:
            logger.info("the lookup of service %s failed: %s", service_id, error)
            found = []
        self.known.add_found(found, "others")
        self.renew(service_id, found)

    def _is_answered(self, service_id: str) -> bool:
        """Whether all members of the community answer reads of the lists under this id."""
        return all(map(self.known.is_of_community, self.known.of(service_id)))

    def renew(self, service_id: str, found: Sequence[OpenRecord]) -> None:
        """Starts or stops republishing a list, depending on how many other peers do."""
        key, me = service_key(service_id), self._keypair.peer_id
        others = [
            _payload(record)
            for record in found
            if record.author != me and record.expires_in_s > KEPT_TTL_S / 2
        ]
        known = self.known.of(service_id)
        rarest = min(known, key=lambda service: others.count(service.payload), default=None)
        if rarest is None:
            return
        current = self._republished.get(service_id)
        if current and all(service.payload != current for service in known):
            self._stop_republishing(service_id)  # the list was replaced, or the proposal decided
        if self._is_answered(service_id):
            return
        copies, kept = others.count(rarest.payload), self._republished.get(service_id)
        if copies < LIST_REPLICAS_MIN and kept != rarest.payload:
            self._dht.keep(key, lambda: self.sign(key, rarest, KEPT_TTL_S))
            self._republished[service_id] = rarest.payload
        elif copies > LIST_REPLICAS_MAX and kept is not None:
            self._stop_republishing(service_id)

    def _stop_republishing(self, service_id: str) -> None:
        self._dht.stop_renewing(service_key(service_id))
        del self._republished[service_id]

    # Persistence

    async def save(self) -> None:
        """Writes the changed lists to disk. The next call retries failed writes."""
        if self._directory is None:
            return
        for service_id in [key for key in self.known.changed if key not in self.unreadable]:
            known = self.known.of(service_id)
            try:
                async with self._saving:
                    await trio.to_thread.run_sync(self._write, self._directory, service_id, known)
            except (OSError, ResourceError) as error:
                if self._last_error != str(error):
                    logger.warning("the list of a service could not be stored: %s", error)
                self._last_error = str(error)
                return
            if self.known.of(service_id) == known:
                self.known.changed.pop(service_id, None)

    def _write(self, directory: Path, service_id: str, known: Sequence[Service]) -> None:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        names = [f"{service_id}.{n}" if n else service_id for n in range(len(known))]
        for name, service in zip(names, known, strict=True):
            data = service.signed.SerializeToString(deterministic=True)
            write_whole(directory / name, seal(_KIND, _VERSION, data))
        for file in directory.glob(f"{service_id}*"):
            if file.name not in names:
                file.unlink()


def read_list(file: Path) -> Service:
    """Reads and verifies a list that a node has saved; raises LocalError or RemoteError."""
    data = read_whole(file, _LIST_BYTES_MAX) or b""
    return proposals.open_list_or_proposal(parse_signed(unseal(_KIND, _VERSION, data)))


def _payload(record: OpenRecord) -> bytes:
    """The signed payload of the list in a record; b"" for other kinds of record."""
    content = record.content
    return content.payload if isinstance(content, records_pb2.SignedService) else b""


def _open_record(
    signed: common_pb2.Signed, key: bytes, wall_ms: int, *, is_ours: bool = False
) -> OpenRecord:
    """Calls `validators.open_record`, which a node loads only with its first record."""
    return open_record(signed, key, wall_ms, is_ours=is_ours)
