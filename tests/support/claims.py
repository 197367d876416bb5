"""Hand-built logs: a manifest, its network's claims and commits, and their proofs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from memory_wire import keypair_of

from p2pnet.base import keys
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.log.history import History
from p2pnet.log.new_entries import new_cancellation, new_claim, new_closing, new_commit
from p2pnet.log.replication.quorum import prove, vote
from p2pnet.records.manifest import network_id_of
from p2pnet.v1 import common_pb2, log_pb2, records_pb2

OWNER = "owner"


def manifest_for(
    graph: CompiledGraph,
    granted: Sequence[str] | None = None,
    *,
    log_replicas: Sequence[str] = (),
    **fields: Any,
) -> common_pb2.Signed:
    """A manifest signed by `OWNER`. Peers are given by name; without `granted`, any may
    orchestrate.
    """
    owner = keypair_of(OWNER)
    body = records_pb2.Manifest(
        owner=owner.public_key,
        name=graph.name,
        spec_digest=graph.digest,
        any_orchestrator=granted is None,
        orchestrators=[keypair_of(name).peer_id for name in granted or ()],
        log_replicas=sorted(keypair_of(name).peer_id for name in log_replicas),
        **fields,
    )
    return owner.sign(keys.MANIFEST, body.SerializeToString(deterministic=True))


class Log:
    """A network's log without replication: every entry added is decided."""

    def __init__(
        self, graph: CompiledGraph, granted: Sequence[str] | None = None, **fields: Any
    ) -> None:
        self.graph = graph
        self.manifest = manifest_for(graph, granted, **fields)
        self.network_id = network_id_of(self.manifest)
        self.history = History(self.network_id)
        self._log_replicas = tuple(fields.get("log_replicas", ()))

    @classmethod
    def of(cls, graph: CompiledGraph, history: History, log_replicas: Sequence[str]) -> Log:
        """Continues an existing history."""
        self = cls.__new__(cls)
        assert history.manifest is not None
        self.graph, self.manifest, self.history = graph, history.manifest, history
        self.network_id = history.network_id
        self._log_replicas = tuple(log_replicas)
        return self

    @property
    def entries(self) -> tuple[common_pb2.Signed, ...]:
        return tuple(self.history.entries)

    @property
    def proofs(self) -> list[log_pb2.Proof]:
        """One proof per entry. The replica set never changes here."""
        ballot = log_pb2.Ballot(round=1, proposer=keypair_of(OWNER).peer_id)
        log_replicas = [keypair_of(name) for name in self._log_replicas]
        return [
            prove(
                ballot,
                {
                    log_replica.peer_id: vote(log_replica, ballot, entry)
                    for log_replica in log_replicas
                },
            )
            for entry in self.history.entries
        ]

    def proposal(
        self, by: str, placement: Mapping[str, str], *, reason: str = "a test"
    ) -> common_pb2.Signed:
        """An undecided claim for the next term. `placement` maps VNodes to host names."""
        genesis = None if self.history.claims else log_pb2.Genesis(graph=self.graph.to_json())
        return new_claim(
            self.history,
            keypair_of(by),
            self.manifest,
            placement={vnode: keypair_of(name).peer_id for vnode, name in placement.items()},
            reason=reason,
            genesis=genesis,
        )

    def add(self, entry: common_pb2.Signed) -> common_pb2.Signed:
        assert self.history.add(entry) == ""
        return entry

    def claim(self, by: str, placement: Mapping[str, str]) -> common_pb2.Signed:
        """Adds a claim for the next term."""
        return self.add(self.proposal(by, placement))

    def claim_until(self, term: int, by: str, placement: Mapping[str, str]) -> common_pb2.Signed:
        """Adds claims up to `term`; returns that term's claim."""
        while self.history.term < term:
            entry = self.claim(by, placement)
        return entry

    def commit(self, by: str, step: int) -> common_pb2.Signed:
        states = {vnode: common_pb2.BlobRef(digest=bytes(32)) for vnode in self.graph.vnodes()}
        return self.add(new_commit(self.history, keypair_of(by), step, states))

    def close(self, by: str) -> common_pb2.Signed:
        """Adds the owner's cancellation, written by `by`."""
        cancellation = new_cancellation(keypair_of(OWNER), self.network_id, "enough", 1)
        return self.add(new_closing(self.history, keypair_of(by), cancellation))
