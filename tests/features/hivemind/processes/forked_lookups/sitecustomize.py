"""Python runs this first, where a node's PYTHONPATH has it: see `World.fork_lookups`.

A node has a process of its own look for a swarm, which loads hivemind for seconds. This has
the test fork one that has loaded it already.
"""

import os
import socket
import sys

if "p2pnet.features.hivemind.swarm.lookup" in sys.orig_argv:
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as test:
        test.connect(os.environ["FORKED_LOOKUPS"])
        socket.send_fds(test, ["\0".join(sys.orig_argv).encode()], [1, 2])
        code = test.recv(1)
    os._exit(code[0])
