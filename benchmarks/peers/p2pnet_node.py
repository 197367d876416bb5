"""A p2pnet node that advertises a proxy's port as its gRPC address.

python -m benchmarks.peers.p2pnet_node ADVERTISED_PORT JOIN_OPTIONS...
"""

from __future__ import annotations

import sys
from unittest.mock import patch

from p2pnet.cli import main

if __name__ == "__main__":
    advertised = (f"127.0.0.1:{sys.argv.pop(1)}",)
    sys.argv.insert(1, "join")
    # There is no option for this.
    with patch("p2pnet.node.local_record.grpc_targets", lambda addrs, grpc: advertised):
        main()
