"""The gateway between a p2pnet swarm and a hivemind swarm: a separate process next to a node.

hivemind and libp2p cannot share a process, so the gateway never imports libp2p. Only `lookup` and
the modules named `*_shell` import hivemind.
"""
