"""`p2pnet.net.libp2p` defers libp2p's `__init__` files; these tests fail if that becomes unsafe."""

from __future__ import annotations

import ast
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from p2pnet.net.libp2p import DEFERRED

IN_A_FRESH_PROCESS = """
import sys
import p2pnet.node.pnode

for unwanted in (
    "libp2p.host.basic_host", "libp2p.kad_dht", "libp2p.rcmgr", "httpx", "zeroconf", "fastecdsa",
    "dns", "prometheus_client", "trio_websocket", "numpy",
):
    assert unwanted not in sys.modules, f"{unwanted} is loaded by every node"
from libp2p import new_host  # runs the deferred __init__

assert callable(new_host) and "libp2p.host.basic_host" in sys.modules
assert sys.modules["libp2p"].peer.id.ID
assert sys.modules["libp2p"].transport.TransportUpgrader and new_host().get_id()
"""


@pytest.mark.parametrize("package", DEFERRED)
def test_a_deferred_init_has_no_unknown_side_effects(package: str) -> None:
    spec = find_spec(package)
    assert spec is not None
    assert spec.origin is not None
    inert = (ast.Import, ast.ImportFrom, ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
    calls = [
        ast.unparse(node.func)
        for statement in ast.parse(Path(spec.origin).read_text()).body
        if not isinstance(statement, inert)
        for node in ast.walk(statement)
        if isinstance(node, ast.Call)
    ]
    known = ["setup_logging", "logging.getLogger", "__version"] if package == "libp2p" else []
    assert calls == known


@pytest.mark.more
def test_heavy_modules_stay_unloaded_and_the_whole_package_still_loads() -> None:
    done = subprocess.run(
        [sys.executable, "-c", IN_A_FRESH_PROCESS], capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 0, done.stderr
