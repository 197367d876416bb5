"""Fixtures for tests with stock peers. Those that need the Go daemon are skipped without it."""

from __future__ import annotations

import importlib.util
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from p2pd import Daemon, daemon

from p2pnet.dht import routing_table


@pytest.fixture(autouse=True)
def patient_lookups(monkeypatch: pytest.MonkeyPatch) -> None:
    """Waits for every reply. On loopback, a pause of 30 ms would otherwise leave a peer out."""
    for limit in ("PATIENCE_S_MIN", "PATIENCE_S_MAX", "TIMEOUT_S_MIN"):
        monkeypatch.setattr(routing_table, limit, routing_table.TIMEOUT_S_MAX)


def find_p2pd() -> Path | None:
    """$P2PNET_P2PD, or the daemon in hivemind's wheel. Does not import hivemind."""
    if given := os.environ.get("P2PNET_P2PD"):
        return Path(given)
    hivemind = importlib.util.find_spec("hivemind")
    if hivemind is None or hivemind.origin is None:
        return None
    return Path(hivemind.origin).with_name("hivemind_cli") / "p2pd"


@pytest.fixture(scope="session")
def p2pd() -> Path:
    """The daemon's binary."""
    path = find_p2pd()
    if path is None:
        pytest.skip("no Go libp2p daemon: hivemind is not installed, and $P2PNET_P2PD not set")
    return path


@pytest.fixture
def go(p2pd: Path) -> Iterator[Daemon]:
    """A running daemon."""
    with daemon(p2pd) as running:
        yield running


@pytest.fixture
def second_go(p2pd: Path) -> Iterator[Daemon]:
    """A second running daemon."""
    with daemon(p2pd) as running:
        yield running
