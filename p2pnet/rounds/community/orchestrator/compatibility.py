"""Which volunteers' builds are known to compute what the trusted nodes' do. Sans-I/O.

An upgrade may change results by mistake, and kinds of device draw different dropout masks. If
either excused a wrong result, a cheater could claim it whenever it is caught. So a *build* that no
trusted node has gets no work until it has passed a trial, which can be failed without blame.
"""

from __future__ import annotations

from p2pnet.base.core import keep_latest
from p2pnet.graph.attestations import STEPS_CHARS
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.rounds.community.orchestrator.results import Result
from p2pnet.verification.standings import GROUPS_MAX

Build = tuple[str, str]  # the software; with dropout, also what identifies the random numbers


class Compatibility:
    """The builds in one network.

    Attributes:
        declared: by peer, from its last reply.
        trusted: those of the trusted nodes that can verify now.
    """

    def __init__(self, graph: CompiledGraph) -> None:
        self.has_dropout = any(
            node.config.get("p" if node.type in ("Dropout", "StochasticDepth") else "dropout")
            for node in graph.nodes
        )
        self.declared: dict[str, Build] = {}
        self.trusted: frozenset[Build] = frozenset()
        self._agreeing: dict[tuple[Build, Build], None] = {}  # a volunteer's, and a trusted node's
        self._failed: dict[str, tuple[Build, frozenset[Build]]] = {}  # by peer

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        assert self._failed.keys() <= self.declared.keys()

    def build(self, software: str, fingerprint: str) -> Build:
        """The build of a machine with this software and this fingerprint."""
        return software, fingerprint[:STEPS_CHARS] if self.has_dropout else ""

    def of(self, result: Result) -> Build:
        """The build that a result states."""
        return self.build(result.software, result.fingerprint)

    def agrees(self, build: Build, trusted: Build) -> bool:
        """Whether a build is known to get the results of a trusted node's."""
        return build == trusted or (build, trusted) in self._agreeing

    def admits(self, *builds: Build) -> bool:
        """Whether one trusted node can verify all these builds; True if none is ready."""
        found = (all(self.agrees(build, each) for build in builds) for each in self.trusted)
        return any(found) or not self.trusted

    def is_admitted(self, peer: str) -> bool:
        """False if a peer has declared a build that no trusted node is known to agree with."""
        return peer not in self.declared or self.admits(self.declared[peer])

    def has_failed(self, peer: str) -> bool:
        """Whether a peer has failed a trial, and neither its build nor the trusted ones changed."""
        return self._failed.get(peer) == (self.declared.get(peer), self.trusted)

    def agreed(self, build: Build, trusted: Build) -> None:
        """Notes that a trusted node has reproduced a build's result."""
        keep_latest(self._agreeing, (build, trusted), None, GROUPS_MAX)

    def failed(self, peer: str) -> None:
        """Notes that no trusted node has reproduced a result of a peer's build."""
        if peer in self.declared:
            self._failed[peer] = self.declared[peer], self.trusted

    def forget(self, peer: str) -> None:
        """Forgets a peer that has left."""
        self.declared.pop(peer, None)
        self._failed.pop(peer, None)
