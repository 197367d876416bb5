"""Only a trusted node's fresh statement about a peer shows where that peer is."""

from __future__ import annotations

import pytest

from p2pnet.base.keys import KeyPair
from p2pnet.errors import ForgedError
from p2pnet.net.origins import observed_group, passed_on
from p2pnet.records.observed_addresses import (
    INDIRECT,
    group_of_caller,
    open_observed_address,
    sign_observed_address,
)

TRUSTED, STRANGER = (KeyPair.from_seed(bytes([seed]) * 32) for seed in (1, 2))
CHALLENGE = bytes(16)
LOCAL = "/ip4/127.0.0.1/tcp/5000"


def test_only_a_trusted_nodes_answer_to_this_challenge_counts() -> None:
    def opened(key: KeyPair = TRUSTED, peer: str = "ann", challenge: bytes = CHALLENGE) -> str:
        signed = sign_observed_address(key, peer, "9.9.9.0/24", challenge)
        return open_observed_address(signed, "ann", CHALLENGE, [TRUSTED.peer_id])

    assert opened() == "9.9.9.0/24"
    for change in ({"key": STRANGER}, {"peer": "bob"}, {"challenge": b"1" * 16}):
        with pytest.raises(ForgedError):
            opened(**change)  # type: ignore[arg-type]


@pytest.mark.parametrize("far_host", ["9.9.9.9", "8.8.8.8", "192.168.1.2", "127.0.0.1"])
def test_an_address_that_was_dialled_for_a_caller_proves_no_group(far_host: str) -> None:
    with passed_on(LOCAL, far_host):
        assert group_of_caller("ann", observed_group(LOCAL)) == INDIRECT
    assert group_of_caller("ann", observed_group("/ip4/127.0.0.1/tcp/5001")) == "ann"


def test_callers_from_one_private_address_share_a_group() -> None:
    assert group_of_caller("ann", observed_group("/ip4/172.17.0.1/tcp/5000")) == "172.17.0.1"
