"""Lists this machine's addresses that other peers can dial, in order of preference.

The default route's address comes first, because it is on the network that peers share with this
machine. Bridges to containers and virtual machines are omitted: they are unreachable from outside,
and have the same addresses on every machine.
"""

from __future__ import annotations

import ipaddress
import re
import socket
from collections.abc import Iterable, Iterator

import psutil

from p2pnet.net.multiaddr import is_loopback, of_socket, parse
from p2pnet.platforms.routes import default_route, transient_ip6

IPAddress = ipaddress.IPv4Address | ipaddress.IPv6Address

_FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}

# The interface names of Docker, Podman, Kubernetes, LXC, libvirt, VMware and VirtualBox; then
# those of virtual machines and WSL on macOS and Windows.
_INTERNAL = re.compile(
    r"docker\d+|docker_gwbridge|br-[0-9a-f]{12}|podman\d+|cni[\d-].*|flannel.*|cali.*|kube-.*"
    r"|(lxc|lxd|inc?us|vir)br\d+|veth.*|vnet\d+|vmnet\d+|vboxnet\d+"
    r"|bridge1\d\d|vEthernet \((WSL.*|Default Switch)\)|VirtualBox Host-Only.*|VMware Network .*"
)


def wildcard_addrs() -> tuple[str, ...]:
    """The multiaddrs for listening on all of this machine's addresses, on a free port."""
    try:
        socket.socket(socket.AF_INET6).close()
    except OSError:  # a kernel without IPv6
        return ("/ip4/0.0.0.0/tcp/0",)
    return ("/ip4/0.0.0.0/tcp/0", "/ip6/::/tcp/0")


def reachable_addrs(bound: Iterable[tuple[str, int]]) -> tuple[str, ...]:
    """The multiaddrs at which peers may reach the bound (host, port) pairs, best first.

    A wildcard (0.0.0.0 or ::) expands to the machine's addresses. Loopback is included only if
    there is no other, and link-local addresses never, since they need an interface name.
    """
    given = [(ipaddress.ip_address(host), port) for host, port in bound]
    exact = [(ip, port) for ip, port in given if not ip.is_unspecified]
    wild = [(ip, port) for ip, port in given if ip.is_unspecified]
    found = [
        (ip, port)
        for ip in machine_ips()
        for wildcard, port in wild
        if wildcard.version == ip.version
    ]
    if wild and not found:
        any_ip, port = wild[0]
        found = [(ipaddress.ip_address("127.0.0.1" if any_ip.version == 4 else "::1"), port)]
    return tuple(dict.fromkeys(of_socket(str(ip), port) for ip, port in (*exact, *found)))


def machine_ips() -> list[IPAddress]:
    """This machine's externally usable IP addresses, those of the default routes first."""
    default_interfaces = {version: default_route(version).interface for version in (4, 6)}
    transient = transient_ip6()
    first: list[IPAddress] = []
    others: list[IPAddress] = []
    for name, ip in sorted(_all_ips(), key=lambda entry: entry[0]):
        if ip.is_loopback or ip.is_link_local or ip in transient:
            continue
        if name == default_interfaces[ip.version]:
            first.append(ip)
        elif not _INTERNAL.fullmatch(name):
            others.append(ip)
    return sorted(first, key=lambda ip: ip.version) + others


def in_our_networks(host: str) -> bool:
    """Whether an IP address is in one of this machine's subnets, excluding loopback."""
    ip = ipaddress.ip_address(host)
    if ip.is_loopback:
        return False
    for entries in psutil.net_if_addrs().values():
        for entry in entries:
            mask = entry.netmask
            if ip.version == 6 and ":" not in (mask or ""):
                mask = "ffff:ffff:ffff:ffff::"  # psutil has none on Windows, or that of IPv4
            if entry.family == _FAMILIES[ip.version] and mask:
                ours = ipaddress.ip_address(entry.address.partition("%")[0])
                if not (int(ip) ^ int(ours)) & int(ipaddress.ip_address(mask)):
                    return True
    return False


def is_our_host(host: str) -> bool:
    """Whether an address is one of this machine's own."""
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:  # a name
        return False
    return ip.is_loopback or any(ip == ours for _, ours in _all_ips())


def is_offline(addrs: Iterable[str]) -> bool:
    """Whether all of these multiaddrs are loopback addresses."""
    return all(is_loopback(parse(addr).host) for addr in addrs)


def _all_ips() -> Iterator[tuple[str, IPAddress]]:
    for name, entries in psutil.net_if_addrs().items():
        for entry in entries:
            if entry.family in _FAMILIES.values():
                yield name, ipaddress.ip_address(entry.address.partition("%")[0])
