"""Tells a community's networks from whatever else a member's disk has.

A node may have been in a swarm before, and caches the shards of jobs. So members get a state only
if a log shows that its network is the community's. A trusted node has those logs itself, and other
nodes ask one.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from contextlib import suppress

from p2pnet.base.core import keep_latest
from p2pnet.errors import RefusedError, RemoteError
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import BUSY, NO_ACCESS, STATE_LOST
from p2pnet.log.entries import peek
from p2pnet.log.history import History
from p2pnet.net.rpc.methods import Caller
from p2pnet.records.readers import may_read_network, reads_everything, who_reads_network
from p2pnet.storage.referenced_states import needed_states
from p2pnet.v1.log_pb2 import ListLogsRequest

KNOWN_NETWORKS_MAX = 4096
ASK_TRUSTED_S = 5.0


class CommunityNetworks:
    """The networks of this node's community. Lives on the gRPC thread.

    Attributes:
        local_logs: returns the logs of which this node is a replica.
    """

    def __init__(self, swarm: Peers) -> None:
        self._swarm = swarm
        self.local_logs: Callable[[], Iterable[History]] = tuple
        self._communities: dict[str, str] = {}  # by network id
        self._tokenizers: dict[str, object] = {}  # likewise; a graph may be megabytes long

    def note(self, network_id: str) -> None:
        """Records that a network belongs to this node's present community."""
        community_id = self._swarm.policy().community_id
        keep_latest(self._communities, network_id, community_id, KNOWN_NETWORKS_MAX)

    def logs(self) -> dict[str, History]:
        """This node's replicas of the community's logs, by network id."""
        community_id = self._swarm.policy().community_id
        return {
            log.network_id: log
            for log in self.local_logs()
            if log.parsed_manifest is not None and log.parsed_manifest.community == community_id
        }

    def has_tokenizer(self, dataset_id: str) -> bool:
        """Whether one of `logs` names a dataset as its model's text files."""
        known = self._tokenizers
        self._tokenizers = {
            name: known[name] if name in known else peek(log.genesis.graph, "tokenizer")
            for name, log in self.logs().items()
            if log.genesis is not None
        }
        return dataset_id in self._tokenizers.values()

    def is_unrestricted(self, caller: Caller) -> bool:
        """Whether a caller may read any network here: outside a community, all may."""
        policy, proven = self._swarm.policy(), caller.peer_ids
        is_own_user = self._swarm.keypair.peer_id in proven
        return policy.serves_strangers or is_own_user or reads_everything(policy, proven)

    async def check_state(self, digest: bytes, owners: Collection[str], caller: Caller) -> None:
        """Raises RefusedError unless a caller may read one of the networks that have a state.

        `owners` are those for which it is stored. They may be incomplete after a crash.
        """
        if self.is_unrestricted(caller) or any(map(self._is_known, owners)):
            return
        policy = self._swarm.policy()
        for log in self._readable_logs(caller):
            if log.network_id in owners or _has_state(log, digest):
                return
        if not owners:
            raise RefusedError("this peer does not have that blob", code=STATE_LOST)
        for network_id in owners:
            if await self._is_listed(network_id):
                return
        raise RefusedError(who_reads_network(policy), code=NO_ACCESS)

    async def may_read(self, network_id: str, caller: Caller) -> bool:
        """Whether a caller may know what a network has done. Raises RefusedError (BUSY)."""
        return (
            self.is_unrestricted(caller)
            or self._is_known(network_id)
            or any(log.network_id == network_id for log in self._readable_logs(caller))
            or await self._is_listed(network_id)
        )

    def _is_known(self, network_id: str) -> bool:
        return self._communities.get(network_id) == self._swarm.policy().community_id

    def _readable_logs(self, caller: Caller) -> list[History]:
        policy = self._swarm.policy()
        return [
            log
            for log in self.local_logs()
            if (manifest := log.parsed_manifest) is not None
            and may_read_network(policy, manifest, caller.peer_ids)
        ]

    async def _is_listed(self, network_id: str) -> bool:
        """Asks the other trusted nodes. Raises RefusedError (BUSY) if no trusted node can tell."""
        policy, me = self._swarm.policy(), self._swarm.keypair.peer_id
        alive = {member.peer_id for member in self._swarm.members() if member.alive}
        request, has_answer = ListLogsRequest(name=network_id), me in policy.trusted
        for peer_id in policy.trusted:
            if peer_id == me or peer_id not in alive:
                continue
            with suppress(RemoteError):
                reply = await self._swarm.call(peer_id, request, timeout_s=ASK_TRUSTED_S)
                listed = ((log.network_id, log.community) for log in reply.logs)
                if (network_id, policy.community_id) in listed:
                    self.note(network_id)
                    return True
                has_answer = True
        if not has_answer:
            raise RefusedError("this peer cannot ask a trusted node who may read that", code=BUSY)
        return False


def _has_state(log: History, digest: bytes) -> bool:
    steps = (log.states, *needed_states(log).values())
    states = (ref for step in steps for ref in step.values())
    return any(ref.digest == digest for ref in (*states, *log.journals))
