"""The mDNS records that peers announce on a local network, which other libp2p programs also read.

Discovery itself is tested in a network namespace by `tests/cluster/nat`, because tests must not
send traffic into the machine's real network.
"""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from libp2p.discovery.mdns.broadcaster import PeerBroadcaster
from libp2p.discovery.mdns.listener import PeerListener
from zeroconf import ServiceInfo

from p2pnet.base.keys import KeyPair
from p2pnet.errors import MalformedError
from p2pnet.net import mdns
from p2pnet.net.mdns import MDNS_ADDRS_MAX, SERVICE_TYPE, from_text, local_addrs, to_text
from p2pnet.net.network import PeerInfo

PEER = KeyPair.from_seed(b"p" * 32).peer_id
OTHER = KeyPair.from_seed(b"o" * 32).peer_id
ADDRS = ("/ip4/192.168.1.7/tcp/4001", "/ip4/10.0.0.7/tcp/4001")


def info(text: bytes) -> ServiceInfo:
    return ServiceInfo(SERVICE_TYPE, f"some.{SERVICE_TYPE}", 4001, properties=text)


def test_only_local_networks_are_searched() -> None:
    others = ("/ip4/127.0.0.1/tcp/1", "/ip6/::1/tcp/1", "/ip4/11.0.1.2/tcp/1", "/ip6/2a00::1/tcp/1")
    assert local_addrs((*others, *ADDRS)) == ADDRS
    at_home = (*ADDRS, "/ip6/fd00::7/tcp/1", "/ip6/2a00::1/tcp/1")
    assert local_addrs(at_home) == at_home, "where IPv6 has public addresses, too"
    assert local_addrs(at_home[-1:]) == at_home[-1:], "or alone"


def test_py_libp2p_parses_our_record() -> None:
    read = PeerListener._parse_from_txt_records(SimpleNamespace(), info(to_text(PEER, ADDRS)))
    assert read[0] == PEER
    assert str(read[1][0]) == ADDRS[0]


def test_we_parse_py_libp2ps_record() -> None:
    properties = PeerBroadcaster._build_txt_properties(
        SimpleNamespace(is_suitable_for_mdns=PeerBroadcaster.is_suitable_for_mdns),
        [*ADDRS, "/ip4/10.0.0.7/udp/4001/quic-v1"], [], 0, PEER,
    )  # fmt: skip
    text = ServiceInfo(SERVICE_TYPE, f"some.{SERVICE_TYPE}", 4001, properties=properties).text
    assert text is not None
    assert from_text(text) == PeerInfo(PEER, ADDRS)


def test_record_with_no_peer_or_several_is_refused() -> None:
    assert len(from_text(to_text(PEER, ADDRS) * 9).addrs) <= MDNS_ADDRS_MAX
    for text in (
        b"",
        b"\xffdnsaddr=",
        to_text(PEER, ADDRS) + to_text(OTHER, ["/ip4/10.1.1.1/tcp/1"]),
    ):
        with pytest.raises(MalformedError):
            from_text(text)


def test_a_private_swarms_id_is_announced_beside_the_addresses() -> None:
    text = to_text(PEER, ADDRS, "a" * 32)
    assert (from_text(text), mdns.swarm_in(text)) == (PeerInfo(PEER, ADDRS), "a" * 32)
    assert mdns.swarm_in(to_text(PEER, ADDRS)) == ""


def test_peer_with_a_new_name_per_response_hides_no_other_peer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """rust-libp2p uses a new name in its response to every query on the network."""
    texts: dict[str, bytes] = {}
    known = SimpleNamespace(load_from_cache=lambda zc: True)
    monkeypatch.setattr(
        "zeroconf.ServiceInfo", lambda kind, name: SimpleNamespace(**vars(known), text=texts[name])
    )
    found: list[PeerInfo] = []
    listener = mdns._Listener(lambda peer, swarm_id: found.append(peer))
    for number in range(300):
        texts[name := f"{number}.{SERVICE_TYPE}"] = to_text(PEER, ADDRS)
        listener.add_service(None, SERVICE_TYPE, name)  # type: ignore[arg-type]
    texts["newcomer"] = to_text(OTHER, ADDRS)
    listener.add_service(None, SERVICE_TYPE, "newcomer")  # type: ignore[arg-type]
    assert found[-1] == PeerInfo(OTHER, ADDRS)
