"""Real members of a community refuse an outsider's calls, without storing or loading anything."""

import pytest
import trio
from dht_samples import keypair
from google.protobuf import descriptor_pool
from google.protobuf.message_factory import GetMessageClass
from swarm import Swarm

import p2pnet
from p2pnet.base.clock import wall_ms
from p2pnet.client.signed_lists import publish
from p2pnet.errors import RefusedError
from p2pnet.hops.refusals import NOT_HOSTED, NOT_IN_SERVICE
from p2pnet.net.libp2p import open_network
from p2pnet.node.community.gate import CALLS, ROUTES
from p2pnet.records.display_names import choose, list_id
from p2pnet.v1 import log_pb2, vnode_pb2

LARGE = bytes(48 << 20)


def stored(node):
    """The files in a node's folders, except for signed lists, which it may still be saving."""
    return sorted(file for file in node.data_dir.glob("*/**/*") if file.parent.name != "services")


async def is_refused(session, peer_id, name):
    method = descriptor_pool.Default().FindMethodByName(f"p2pnet.v1.{name.replace('/', '.')}")
    request, reply_type = GetMessageClass(method.input_type)(), GetMessageClass(method.output_type)
    try:
        if method.client_streaming or method.server_streaming:
            async with session.stream(peer_id, name, reply_type, timeout_s=30) as stream:
                reply = await stream.read(timeout_s=30)  # without having sent anything
        else:
            reply = await session.call(peer_id, request, timeout_s=30)
    except RefusedError as error:
        return "club" in str(error)
    return reply.refusal.code == NOT_IN_SERVICE


async def protocols_of(node):
    async with open_network(keypair(0), listen=()) as network:
        await network.identify(node.addr, timeout_s=30)
        return await network.protocols(node.peer_id, timeout_s=30)


@pytest.mark.more
def test_an_outsider_leaves_no_trace(tmp_path):
    with Swarm(tmp_path) as swarm:
        trusted = swarm.join("--memory", "100M")
        router = swarm.join(
            trusted.client.create_community("club", private=False)["link"], "--memory", "0"
        )
        swarm.wait_until_all_see_all()
        for node in (trusted, router):
            node.process.next_event("community")
            assert set(trio.run(protocols_of, node)) <= set(CALLS)
        before = [stored(trusted), stored(router)]

        with p2pnet.Client(trusted.addr, data_dir=tmp_path / "outsider") as outsider:
            run, session = outsider.run, outsider.session
            run(session.members())
            run(publish(session, choose(keypair(1), "spam", wall_ms())))
            for name, rule in CALLS.items():
                if rule.effect is not ROUTES and ":" not in name:
                    assert run(is_refused(session, router.peer_id, name)), name
            with pytest.raises(RefusedError, match="only routes and relays"):  # still
                run(session.call(router.peer_id, log_pb2.ListLogsRequest(), timeout_s=30))

            with pytest.raises(RefusedError, match="only its governors may call Blob/Put"):
                run(session.put_blob(trusted.peer_id, LARGE, network_id="a" * 32, timeout_s=30))
            request = vnode_pb2.ForwardRequest(network_id="a" * 32, term=1)
            reply, _ = run(session.hop(trusted.peer_id, request, LARGE, timeout_s=30))
            assert (reply.refusal.code, reply.refusal.detail) == (
                NOT_HOSTED,
                "this peer does not host that network",
            )
        assert [stored(trusted), stored(router)] == before
        for node in (trusted, router):
            node.leave()
            assert not (node.data_dir / "services" / list_id(keypair(1).peer_id)).exists()
            assert b"spam" not in (node.data_dir / "records").read_bytes()
