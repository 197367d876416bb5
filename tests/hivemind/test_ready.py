"""A gateway's startup message shows its addresses and how to join through it."""

from __future__ import annotations

import shlex
from types import SimpleNamespace
from typing import Any

import pytest

from p2pnet.cli.gateway import _introduction

ADDRS = ("/ip4/127.0.0.1/tcp/1/p2p/Qm", "/ip4/192.0.2.7/tcp/1/p2p/Qm")


@pytest.mark.parametrize(("name", "ending"), [("main", ""), ("ours", "#ours")])
def test_startup_message_has_the_join_command(name: str, ending: str) -> None:
    info: Any = SimpleNamespace(addrs=ADDRS, peer_id="Qm", node="12D3", is_private=False)
    messages = list(_introduction(info, name, ()))
    assert [line.strip() for line in messages if line.strip() in ADDRS] == list(ADDRS)
    source = shlex.quote(f"hivemind:{ADDRS[1]}{ending}")
    assert f"    p2pnet join --bootstrap {source}" in messages


def test_a_private_swarms_gateway_says_that_it_offers_nothing() -> None:
    info: Any = SimpleNamespace(addrs=ADDRS, peer_id="Qm", node="12D3", is_private=True)
    text = "\n".join(_introduction(info, "main", ()))
    assert "only the networks that you name with --network" in text
    assert "p2pnet join" not in text
