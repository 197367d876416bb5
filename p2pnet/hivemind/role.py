"""The node role to which hivemind gateways attach, through the control socket."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing

from p2pnet.hivemind.gateway_calls import AttachedGateways
from p2pnet.net.rpc.methods import Caller, served
from p2pnet.node.context import NodeContext
from p2pnet.node.roles import Role, Roles, Services
from p2pnet.v1 import control_pb2 as pb

ATTACHMENT_S = 24 * 3600.0  # after that, the gateway reconnects


class GatewayRole(AttachedGateways, Role):
    """Serves `Control.AttachGateway` and `Control.AnswerGateway`, and advertises gateways."""

    def __init__(self, node: NodeContext, roles: Roles) -> None:
        def changed(kinds: tuple[str, ...]) -> None:
            node.events.emit("neighbours", kinds=list(kinds))
            node.advertise(node.record.gateways_changed, kinds)

        super().__init__(changed)

    def services(self) -> Services:
        attach = served(self._attach_gateway, timeout_s=ATTACHMENT_S)
        return {"Control": attach | served(self._answer_gateway)}

    async def _attach_gateway(
        self, request: pb.AttachGatewayRequest, caller: Caller
    ) -> AsyncGenerator[pb.GatewayCall, None]:
        async with aclosing(self.attach(request.kind)) as calls:
            async for call in calls:
                yield call

    async def _answer_gateway(
        self, request: pb.GatewayAnswer, caller: Caller
    ) -> pb.GatewayAnswerReply:
        self.answer(request)
        return pb.GatewayAnswerReply()
