"""Translation of real error messages of hivemind 1.1.12 and its daemon."""

from __future__ import annotations

import pytest

from p2pnet.hivemind.swarm import daemon_errors

LINES = {
    "taken": "2026/11/23 02:46:25 failed to listen on any addresses: "
    "[listen tcp4 127.0.0.1:45111: bind: address already in use]",
    "none-of-ours": "2026/11/23 02:46:25 failed to listen on any addresses: "
    "[listen tcp4 1.2.3.4:35425: bind: cannot assign requested address]",
    "privileged": "2026/11/23 02:46:25 failed to listen on any addresses: "
    "[listen tcp4 0.0.0.0:80: bind: permission denied]",
    "port-too-high": '2026/11/23 02:46:25 failed to parse multiaddr "/ip4/127.0.0.1/tcp/99999": '
    'invalid value "99999" for protocol tcp: failed to parse port addr: greater than 65536',
    "no-multiaddr": '2026/11/23 02:46:25 failed to parse multiaddr "foo": must begin with /',
    "bad-key": "2026/11/23 02:46:25 proto: cannot parse invalid wire-format data",
}


def ended(name: str, code: int = 1) -> daemon_errors.Problem:
    return daemon_errors.ended(["Control socket: /unix/x", LINES[name]], code, "/home/a/identity")


@pytest.mark.parametrize(
    ("name", "expected", "advice"),
    [
        ("taken", "another program uses 127.0.0.1:45111", "--listen"),
        ("none-of-ours", "1.2.3.4:35425 is not an address of this machine", "/ip4/0.0.0.0/tcp/0"),
        ("privileged", "no permission to listen on 0.0.0.0:80", "above 1023"),
        ("port-too-high", "the multiaddr /ip4/127.0.0.1/tcp/99999", "/ip4/203.0.113.7"),
        ("no-multiaddr", "cannot use the multiaddr foo", "must begin with /"),
        ("bad-key", "cannot read the gateway's key in /home/a/identity", "delete the file"),
    ],
)
def test_permanent_errors_are_not_retried(name: str, expected: str, advice: str) -> None:
    problem = ended(name)
    assert expected in problem.text
    assert advice in problem.text
    assert problem.tries > 0


def test_a_taken_port_is_tried_more_than_once() -> None:
    assert ended("taken").taken
    assert ended("taken").tries > 1
    assert not ended("privileged").taken


@pytest.mark.parametrize("code", [126, 127])
def test_an_unexecutable_daemon_suggests_reinstalling(code: int) -> None:
    problem = daemon_errors.ended(["/bin/sh: 1: /v/p2pd: not found"], code, "identity")
    assert "pip install" in problem.text
    assert problem.tries == 1


def test_unknown_errors_are_shown_and_retried() -> None:
    problem = daemon_errors.ended(["surprise\x1b[31m " + "x" * 1000], 1, "identity")
    assert problem.tries == 0
    assert "surprise" in problem.text
    assert "\x1b" not in problem.text
    assert len(problem.text) < 400


def test_a_killed_daemon_names_its_signal() -> None:
    assert "killed by signal 9" in daemon_errors.died([], 137).text
    assert "killed by signal 9" in daemon_errors.ended([], 137, "identity").text


def test_an_exit_is_reported_with_the_last_output() -> None:
    text = daemon_errors.died(["bye"], 3).text
    assert "code 3" in text
    assert "bye" in text


@pytest.mark.parametrize(
    ("local", "peer", "expected"),
    [
        ("1000.00000", "900.00000", "100 s ahead of"),
        ("900.00000", "1000.00000", "100 s behind"),
    ],
)
def test_clock_skew(local: str, peer: str, expected: str) -> None:
    message = f"local time must be within 3 seconds  of others(local: {local}, peer: {peer})"
    text = daemon_errors.not_joined(message, ()).text
    assert expected in text
    assert "timedatectl" in text


def test_a_machine_that_is_not_reached_from_outside() -> None:
    message = "Peer Qm1 can't access this node. Probably, libp2p has failed to bypass the firewall"
    text = daemon_errors.not_joined(message, ["/ip4/10.0.0.1/tcp/5"]).text
    assert "/ip4/10.0.0.1/tcp/5" in text
    assert "--announce" in text
    assert "--nat" in text


def test_initial_peers_that_are_not_hivemind_peers() -> None:
    message = "DHTNode bootstrap failed: none of the initial_peers responded to a ping."
    assert "--initial-peers" in daemon_errors.not_joined(message, ()).text


def test_each_peer_that_was_not_reached_has_its_reason() -> None:
    text = daemon_errors.unreached({f"/a{n}": f"reason {n}" for n in range(5)}).text
    assert "/a0: reason 0, /a1: reason 1, /a2: reason 2, 2 more" in text


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (
            "Connect failed. msg=failed to dial Qm1: all dials failed\n  * [/ip4/127.0.0.1/tcp/9] "
            "dial tcp4 127.0.0.1:9: connect: connection refused",
            "connection refused",
        ),
        (
            "Connect failed. msg=failed to dial Qm1: all dials failed\n  * [/ip4/127.0.0.1/tcp/9] "
            "failed to negotiate security protocol: peer id mismatch: expected Qm1, but remote "
            "key matches Qm2",
            "a peer with another id answers there",
        ),
        ("Connect failed. msg=context deadline exceeded", "no answer"),
        ("Connect failed. msg=never\nheard", "never heard"),
    ],
)
def test_why_a_peer_is_not_reached(message: str, expected: str) -> None:
    assert expected in daemon_errors.dial_problem(message)
