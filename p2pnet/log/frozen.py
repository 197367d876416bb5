"""Frozen networks (`trainable: false`) keep the states that their first claim names. Pure.

Imported models and releases are frozen. Their states are addressed by SHA-256, so whoever has read
the first entry of the log can verify each one alone, whatever an orchestrator says later.

The first claim is itself an orchestrator's. So the manifest of a release also *pins* the states and
their model digest, and with them the network's id, which governors sign. The pin is the manifest's
nonce, as earlier versions refuse a manifest with a field that they do not know.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from p2pnet.base.keys import sha256
from p2pnet.log.entries import peek
from p2pnet.v1 import common_pb2, log_pb2, records_pb2

States = Mapping[str, common_pb2.BlobRef]

_DIGEST_BYTES = 32


class Pin(NamedTuple):
    """The `states_digest` and the `model_digest` of a release."""

    states_digest: bytes
    model_digest: str

    @property
    def nonce(self) -> bytes:
        """As it stands in a manifest; other nonces are shorter."""
        return self.states_digest + bytes.fromhex(self.model_digest)


def pin_of(manifest: records_pb2.Manifest) -> Pin | None:
    """What a manifest pins; None unless it is that of a release, made by this version or later."""
    if len(manifest.nonce) != 2 * _DIGEST_BYTES:
        return None
    return Pin(manifest.nonce[:_DIGEST_BYTES], manifest.nonce[_DIGEST_BYTES:].hex())


def states_digest(digests: Mapping[str, bytes]) -> bytes:
    """One digest over the digests of states by VNode."""
    return sha256(b"".join(sha256(vnode.encode()) + digests[vnode] for vnode in sorted(digests)))


def matches_pin(manifest: records_pb2.Manifest, genesis: log_pb2.Genesis) -> bool:
    """Whether a network begins with the states that its manifest pins, if it pins any."""
    pin = pin_of(manifest)
    digests = {vnode: ref.digest for vnode, ref in genesis.states.items()}
    return pin is None or (pin.states_digest, 0) == (states_digest(digests), genesis.step)


def is_frozen(genesis: log_pb2.Genesis) -> bool:
    """Whether nobody can train a network, by its compiled graph, without checking the rest."""
    return b'"trainable":false' in genesis.graph and peek(genesis.graph, "trainable") is False


def frozen_states(genesis: log_pb2.Genesis | None) -> States:
    """The states that never change; none if the network can be trained."""
    return genesis.states if genesis is not None and is_frozen(genesis) else {}


def with_frozen(states: States, frozen: States) -> States:
    """The states, with the frozen one for each that is missing or differs from it.

    One with the right digest stays, since it names newer holders.
    """
    wrong = {
        vnode: ref
        for vnode, ref in frozen.items()
        if vnode not in states or states[vnode].digest != ref.digest
    }
    return {**states, **wrong} if wrong else states
