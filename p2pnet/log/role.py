"""The node role that stores replicas of networks' logs, and reads whole logs for the user."""

from __future__ import annotations

from p2pnet.base.units import format_size
from p2pnet.errors import NotFoundError, ResourceError
from p2pnet.hops.peers import Peers, network_record_in
from p2pnet.log.cache import open_log
from p2pnet.log.replication.replica_shell import LogReplicaService
from p2pnet.log.timings import LOG_BYTES_MAX, WHOLE_LOG_TIMEOUT_S
from p2pnet.net.rpc.methods import Caller, served
from p2pnet.node.context import NodeContext
from p2pnet.node.roles import Role, Roles, Services
from p2pnet.records.keyspace import network_key
from p2pnet.records.manifest import check_network_id
from p2pnet.v1.control_pb2 import LogReply, LogRequest


class LogRole(Role):
    """Serves the gRPC service `LogReplica`, and `Control.ReadLog`."""

    def __init__(self, node: NodeContext, roles: Roles) -> None:
        self._node, self._swarm = node, roles.find(Peers)
        self.replica = LogReplicaService(node.keypair, node.directory / "keeper", node.events.emit)
        self.replica.policy = node.policy

    def services(self) -> Services:
        return {
            **self.replica.services(),
            "Control": served(self._read_log, timeout_s=WHOLE_LOG_TIMEOUT_S),
        }

    async def _read_log(self, request: LogRequest, caller: Caller) -> LogReply:
        network_id = request.network_id
        check_network_id(network_id)
        found = await self._node.on_trio(self._node.discovery.get, network_key(network_id))
        record = network_record_in(found)
        if record is None:
            raise NotFoundError(
                f"the DHT has no record of the log of network {network_id}: these records "
                "expire some time after its last orchestrator is gone"
            )
        log = open_log(self._swarm, network_id, record.manifest, log_replicas=record.log_replicas)
        reply = LogReply(entries=await log.read())
        if reply.ByteSize() > LOG_BYTES_MAX:
            raise ResourceError(f"the log is too large to show: {format_size(reply.ByteSize())}")
        return reply
