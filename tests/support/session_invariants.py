"""The invariants of a gRPC server's table of sessions."""

from p2pnet.net.rpc.authentication import SessionTable


def check_sessions(table: SessionTable) -> None:
    """Raises AssertionError if an invariant does not hold."""
    assert len(table._nonces) <= table.nonces_max
    assert len(table._sessions) <= table.sessions_max
    held = [(token, peer_id) for peer_id, tokens in table._tokens.items() for token in tokens]
    assert sorted(held) == sorted((t, s.peer_ids[0]) for t, s in table._sessions.items())
    for tokens in table._tokens.values():
        assert 0 < len(tokens) <= table.sessions_per_peer_max
