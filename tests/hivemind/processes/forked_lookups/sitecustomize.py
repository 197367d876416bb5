"""Runs at Python's startup if it is on a node's PYTHONPATH; see `World.fork_lookups`.

A node looks up a swarm in a subprocess, which takes seconds to import hivemind. This hook has the
test fork one that has already imported it.
"""

import os
import socket
import sys

if "p2pnet.hivemind.swarm.lookup" in sys.orig_argv:
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as test:
        test.connect(os.environ["FORKED_LOOKUPS"])
        socket.send_fds(test, ["\0".join(sys.orig_argv).encode()], [1, 2])
        code = test.recv(1)
    os._exit(code[0])
