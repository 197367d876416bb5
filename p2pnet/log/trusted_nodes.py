"""Keeps the log and the states of a community's network on its trusted nodes. Sans-I/O.

The manifest names those nodes, so every peer can check these rules from the log alone. All of them
replicate the log, and that never changes: the set does not shrink as they leave, so any majority
can continue after a shutdown, and governors can revive the network from those that are left.
"""

from __future__ import annotations

from collections.abc import Mapping

from p2pnet.log.entries import inherited_commits
from p2pnet.v1 import common_pb2, log_pb2, records_pb2

#: The holders of each state. Every majority of up to nine trusted nodes then includes one.
TRUSTED_HOLDERS = 5


def trusted_nodes(manifest: records_pb2.Manifest) -> tuple[str, ...]:
    """A network's trusted nodes; empty unless it belongs to a community."""
    return tuple(manifest.orchestrators) if manifest.community else ()


def why_untrusted(entry: log_pb2.LogEntry, manifest: records_pb2.Manifest) -> str:
    """Why an entry would make a community's network depend on an untrusted node; "" if not."""
    trusted = set(trusted_nodes(manifest))
    if not trusted:
        return ""
    if not set(entry.log_replicas) <= trusted:
        return "only trusted nodes may replicate the log of a community's network"
    refs = [*entry.claim.genesis.states.values(), *entry.commit.states.values()]
    for commit in inherited_commits(entry.claim.genesis.inherited):
        refs += commit.states.values()
    if entry.commit.HasField("journal"):
        refs.append(entry.commit.journal)
    if not all(ref.holders and set(ref.holders) <= trusted for ref in refs):
        return "the states of a community's network must be on its trusted nodes, and only there"
    return ""


def on_trusted_nodes(
    states: Mapping[str, common_pb2.BlobRef], manifest: records_pb2.Manifest
) -> Mapping[str, common_pb2.BlobRef]:
    """The states without their untrusted holders, whose copies are only caches."""
    trusted = trusted_nodes(manifest)
    if not trusted:
        return states
    return {
        vnode: common_pb2.BlobRef(
            digest=ref.digest,
            size_bytes=ref.size_bytes,
            holders=[holder for holder in ref.holders if holder in trusted],
        )
        for vnode, ref in states.items()
    }
