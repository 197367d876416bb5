"""A p2pnet node that advertises a proxy's port as its gRPC address.

python -m benchmarks.peers.p2pnet_node ADVERTISED_PORT JOIN_OPTIONS...
"""

from __future__ import annotations

import sys
from unittest.mock import patch

from p2pnet.cli import main
from p2pnet.gossip.gossip_shell import Gossip

if __name__ == "__main__":
    advertised = (f"127.0.0.1:{sys.argv.pop(1)}",)
    sys.argv.insert(1, "join")
    # There is no option for this.
    update = Gossip.update_grpc_targets
    with patch.object(Gossip, "update_grpc_targets", lambda self, _: update(self, advertised)):
        main()
