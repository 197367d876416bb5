"""Joins a swarm as a PNode, looks up a VNode, and watches it until it moves.

    python examples/watch_vnode.py LINK|FILE digits fc1

To make it move, stop its host, or run `p2pnet drain` there.
"""

import sys

import p2pnet

bootstrap, network, vnode = sys.argv[1:]

with p2pnet.Node(bootstrap, memory="1GiB") as node, p2pnet.Client() as client:
    print(f"joined as {node.peer_id}")
    for event in client.watch(network):
        match event:
            case p2pnet.Snapshot(members, hosts):
                print(f"{len(members)} members; {vnode} is on {hosts[network][vnode]}")
            case p2pnet.MemberLeft(peer_id) | p2pnet.MemberFailed(peer_id):
                print(f"{peer_id} is gone")
            case p2pnet.VNodeMoved() if event.vnode == vnode:
                print(f"{vnode} moved to {event.to_host}: {event.reason}")
                break
