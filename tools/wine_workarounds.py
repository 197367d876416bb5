"""Makes up for what Wine 8 lacks. wine.sh has its Windows Python import this at start-up."""

import socket
import sys

# Wine aborts in WMI queries. Without the module, `platform` asks the registry.
sys.modules["_wmi"] = None

_KEEPALIVE = (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)


def _setsockopt(self, level, option, *value, original=socket.socket.setsockopt):
    """Skips the keepalive timings, which Windows has had since 2017."""
    if level != socket.IPPROTO_TCP or option not in _KEEPALIVE:
        original(self, level, option, *value)


socket.socket.setsockopt = _setsockopt


class _Trio:
    """Has trio ask for SIO_BASE_HANDLE in place of SIO_BSP_HANDLE_SELECT, which Wine lacks."""

    def find_spec(self, name, path, target=None):
        if name == "trio._core._generated_run":  # follows _io_windows, and precedes any run
            module = sys.modules["trio._core._io_windows"]
            original = module._get_underlying_socket
            module._get_underlying_socket = lambda sock, which=None: original(sock)


sys.meta_path.insert(0, _Trio())
