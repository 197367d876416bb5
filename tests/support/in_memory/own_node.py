"""Asks through a member's own node, and says what that node has loaded and stored."""

from __future__ import annotations

from community_answers import Club, graph_of, router_of
from memory_client import MemorySession

from p2pnet.client.inference.routing import InferenceRouter
from p2pnet.graph.memory import host_bytes

SIZE_BYTES = host_bytes(graph_of("model-1"))


def session_of(club: Club, member: str) -> MemorySession:
    """One of the programs of a member's user, which share a data dir."""
    session = MemorySession(club.swarm, member)
    session.prompt_choices = club.swarm.directory / f"user of {member}" / "prompts"
    return session


async def asking(club: Club, member: str, name: str = "club") -> InferenceRouter:
    session = session_of(club, member)
    return router_of(session, await session.find(name))


def loaded(club: Club, member: str) -> list[str]:
    return sorted(row.name for row in club.swarm[member].host.working_for())


def stored(club: Club, member: str) -> int:
    return len(club.swarm[member].blobs.local.store.written_at())
