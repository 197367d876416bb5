"""The users of a simulated community: the real client, connected to a member's node."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from p2pnet.api.async_client import AsyncClient
from p2pnet.base.keys import KeyPair
from p2pnet.client.inference.prompt_choice import PromptChoice
from p2pnet.community.policies.service_policy import publish_list
from p2pnet.errors import NotFoundError
from p2pnet.hops.peers import MemberView, network_record_in
from p2pnet.log.cache import open_log
from p2pnet.records.keyspace import network_key
from p2pnet.records.policy import Policy
from p2pnet.records.service import to_json
from p2pnet.sim.community.members import MemberNode
from p2pnet.testing.environment.world import Machine
from p2pnet.testing.nodes.rpc import Dialer
from p2pnet.testing.nodes.session import NodeSession
from p2pnet.v1 import common_pb2, control_pb2


class MemberSession(NodeSession):
    """A session with a member's node. Its calls come from `dialer`, by default the node's own."""

    def __init__(self, node: MemberNode, dialer: Dialer | None = None) -> None:
        super().__init__(dialer or node.dialer, node.records, node.peer_id)
        self._local = node

    def joined(self) -> Policy:
        return self._local.policy()

    def views(self) -> Sequence[MemberView]:
        return self._local.members()

    def record_of(self, peer_id: str) -> common_pb2.Signed | None:
        member = self._local.roster.members.get(peer_id)
        return None if member is None else member.member_record.signed

    async def read_log(self, network_id: str) -> Sequence[common_pb2.Signed]:
        node = self._local
        record = network_record_in(await node.find_records(network_key(network_id), timeout_s=10.0))
        if record is None:
            raise NotFoundError(f"the DHT has no record of the log of network {network_id}")
        return await open_log(
            node, network_id, record.manifest, log_replicas=record.log_replicas
        ).read()

    async def ask_node(self, request: Any, timeout_s: float = 0.0) -> Any:
        if not isinstance(request, control_pb2.ServiceRequest):
            return await super().ask_node(request)
        node = self._local
        if not request.HasField("publish"):
            return control_pb2.ServiceReply(json=json.dumps(node.policy_source.describe()))
        published = await publish_list(node.lists, request.publish, node.policy_source)
        return control_pb2.ServiceReply(json=json.dumps(to_json(published)))


class User(AsyncClient):
    """A user's client, which calls peers from `machine`, under that machine's key.

    `node` is not its own, and so runs nothing for it: it lets the community's hosts answer.
    """

    def __init__(self, machine: Machine, node: MemberNode, data_dir: Path) -> None:
        super().__init__(data_dir=data_dir)
        self._key = machine.key
        self._session = MemberSession(node, Dialer(machine))
        self._session.prompt_choices = data_dir / "prompts"
        PromptChoice(self._session.prompt_choices, node.policy().community_id).choose(local=False)

    def owner(self) -> KeyPair:
        return self._key
