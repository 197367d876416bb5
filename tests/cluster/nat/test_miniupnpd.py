"""Port mapping by PCP, NAT-PMP and UPnP against a real router daemon, miniupnpd.

Needs `apt install miniupnpd-nftables`, or its binary's path in P2PNET_TEST_MINIUPNPD.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from swarm import START_S, until

from p2pnet.demo.virtual_internet import Internet, missing_requirement

DAEMON = os.environ.get("P2PNET_TEST_MINIUPNPD") or shutil.which("miniupnpd")
pytestmark = [
    pytest.mark.skipif(bool(missing_requirement()), reason=missing_requirement()),
    pytest.mark.skipif(DAEMON is None, reason="miniupnpd is not installed"),
]

CHAINS = """
table inet filter {
  chain miniupnpd {}
  chain prerouting_miniupnpd {}
  chain postrouting_miniupnpd {}
  chain forward { type filter hook forward priority 0; jump miniupnpd; }
  chain prerouting { type nat hook prerouting priority -100; jump prerouting_miniupnpd; }
  chain postrouting { type nat hook postrouting priority 100; jump postrouting_miniupnpd; }
}
"""
CONFIG = """
ext_ifname=out
listening_ip=in
enable_natpmp={natpmp}
enable_upnp={upnp}
secure_mode=yes
uuid=11111111-2222-3333-4444-555555555555
lease_file={directory}/leases
allow 1024-65535 192.168.0.0/16 1024-65535
deny 0-65535 0.0.0.0/0 0-65535
"""
# Runs behind the router: maps ports, accepts one connection, and releases the ports.
HOME = """
import socket, sys
import trio
from p2pnet.net.nat import port_requests
from p2pnet.net.nat.port_mapping import Router

if sys.argv[2] == "NAT-PMP":  # as a router answers that has never heard of PCP
    port_requests.ask_pcp = lambda *_: port_requests.PMP_ADDRESS

async def main():
    door = socket.create_server(("0.0.0.0", 4001))
    router = Router(lambda: [f"/ip4/{sys.argv[1]}/tcp/4001"])
    await router.map([4001, 4002])
    mapped = await router.map([4001, 4002])
    print(mapped.host, *mapped.ports, flush=True)
    door.accept()
    await router.close()

trio.run(main)
"""
CALL = "import socket, sys; socket.create_connection((sys.argv[1], int(sys.argv[2])), 5)"


@pytest.mark.parametrize("protocol", ["PCP", "NAT-PMP", "UPnP"])
@pytest.mark.more
def test_mapped_ports_are_reachable(protocol: str, tmp_path: Path) -> None:
    assert DAEMON is not None
    upnp = protocol == "UPnP"
    config = tmp_path / "miniupnpd.conf"
    yes = {True: "yes", False: "no"}
    config.write_text(CONFIG.format(natpmp=yes[not upnp], upnp=yes[upnp], directory=tmp_path))
    with Internet() as internet:
        public, home = internet.public(), internet.home()
        inside, address, outside = internet.router(home)
        subprocess.run([*inside, "nft", "-f", "-"], input=CHAINS, text=True, check=True)
        command = [*inside, DAEMON, "-d", "-f", str(config), "-P", str(tmp_path / "pid")]
        with (tmp_path / "log").open("wb") as log:
            daemon = subprocess.Popen(command, stdout=log, stderr=log)
        try:
            log_file = tmp_path / "log"
            until(lambda: "listening" in log_file.read_text().lower(), START_S, "it listens")
            here = f"{address.rpartition('.')[0]}.2"
            with subprocess.Popen(
                internet.command(home, sys.executable, "-c", HOME, here, protocol),
                stdout=subprocess.PIPE, text=True,
            ) as asking:  # fmt: skip
                assert asking.stdout is not None
                host, first, second = asking.stdout.readline().split()
                assert (host, first, second) == (outside, "4001", "4002")
                call = internet.command(public, sys.executable, "-c", CALL, host, first)
                subprocess.run(call, check=True, timeout=START_S)
                assert asking.wait(START_S) == 0
            left = subprocess.run(
                [*inside, "nft", "list", "chain", "inet", "filter", "prerouting_miniupnpd"],
                check=True, capture_output=True, text=True,
            )  # fmt: skip
            assert "dnat" not in left.stdout, "it has given them back"
        finally:
            daemon.kill()
            daemon.wait()
