"""Frozen networks (`trainable: false`) always keep the states that their first claim names.

Imported models and releases are frozen. States are addressed by SHA-256, so any peer that has read
the first log entry can verify them, regardless of what an orchestrator commits later.

The first claim is itself written by an orchestrator. A release's manifest therefore also *pins* the
states and their model digest, which makes them part of the network id that governors sign.

Sans-I/O.
"""

from __future__ import annotations

from collections.abc import Mapping

from p2pnet.base.keys import sha256
from p2pnet.log.entries import peek
from p2pnet.records.manifest import pin_of
from p2pnet.v1 import common_pb2, log_pb2, records_pb2

States = Mapping[str, common_pb2.BlobRef]


def is_community_release(manifest: records_pb2.Manifest) -> bool:
    """Whether a network was made as a release of a community."""
    return bool(manifest.community) and pin_of(manifest) is not None


def states_digest(digests: Mapping[str, bytes]) -> bytes:
    """Combines the digests of all VNodes' states into one."""
    return sha256(b"".join(sha256(vnode.encode()) + digests[vnode] for vnode in sorted(digests)))


def matches_pin(manifest: records_pb2.Manifest, genesis: log_pb2.Genesis) -> bool:
    """Whether the initial states match the manifest's pin; True if there is no pin."""
    pin = pin_of(manifest)
    digests = {vnode: ref.digest for vnode, ref in genesis.states.items()}
    return pin is None or (pin.states_digest, 0) == (states_digest(digests), genesis.step)


def is_frozen(genesis: log_pb2.Genesis) -> bool:
    """Whether the network's graph has `trainable: false`; the graph is not validated."""
    return b'"trainable":false' in genesis.graph and peek(genesis.graph, "trainable") is False


def frozen_states(genesis: log_pb2.Genesis | None) -> States:
    """The immutable states of a frozen network; empty for a trainable one."""
    return genesis.states if genesis is not None and is_frozen(genesis) else {}


def with_frozen(states: States, frozen: States) -> States:
    """Returns `states` with each missing or differing entry replaced by the frozen one.

    A reference with the right digest is kept, because its list of holders is newer.
    """
    wrong = {
        vnode: ref
        for vnode, ref in frozen.items()
        if vnode not in states or states[vnode].digest != ref.digest
    }
    return {**states, **wrong} if wrong else states
