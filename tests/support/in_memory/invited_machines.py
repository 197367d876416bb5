"""Invites machines to a community in memory, and claims their seats."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import PendingCall, keypair_of

from p2pnet.bootstrap.link import parse_link
from p2pnet.community.membership import bans, invitations
from p2pnet.errors import RemoteError, UnreachableError
from p2pnet.node.community.seat_claim import claim_seat
from p2pnet.records.invitations import sign_proof
from p2pnet.v1.invitations_pb2 import ClaimSeatReply, ClaimSeatRequest

OWNER = keypair_of("owner")


async def invite(swarm: MemorySwarm, machines: int, name: str = "lab", valid_s: float = 1e5) -> str:
    """Returns the secret of a new invitation."""
    row = await invitations.create(MemorySession(swarm, "owner"), OWNER, machines, name, valid_s)
    return parse_link(row["link"]).secret


async def revoke(swarm: MemorySwarm, name: str = "lab") -> bool:
    session = MemorySession(swarm, "owner")
    return (await invitations.revoke(session, OWNER, swarm.directory / "owner", name))["changed"]


async def ban(swarm: MemorySwarm, machine: str, *, lift: bool = False) -> dict[str, Any]:
    session = MemorySession(swarm, "owner")
    return await bans.ban(session, OWNER, swarm.directory / "owner", machine, lift)


async def claim(swarm: MemorySwarm, secret: str, machine: str, at: str = "") -> str:
    """Claims a seat at one trusted node, or else as a node does. Returns the outcome."""
    request = ClaimSeatRequest(proof=sign_proof(secret, keypair_of(machine).peer_id))
    if not at:
        reply = await claim_seat(MemorySession(swarm, machine), swarm.community, request)
    else:
        try:
            reply = await swarm.ask(at, request, by=machine)
        except RemoteError:
            return "UNDECIDED"
    return ClaimSeatReply.Outcome.Name(reply.outcome)


def isolate(swarm: MemorySwarm, side: Iterable[str]) -> None:
    """Separates some nodes from the others. Machines and governors still reach all."""
    inside = {swarm[name].peer_id for name in side}

    def cut(call: PendingCall) -> None:
        if call.source in swarm.nodes and (call.source in inside) != (call.to in inside):
            raise UnreachableError("the network is partitioned")

    swarm.before[:] = [cut]
