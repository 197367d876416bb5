"""Deterministic simulation of thousands of nodes in virtual time (docs/design/simulator.md).

    world = World(seed=7, links=Links(loss=0.01))      # all times in virtual seconds
    peer = add_peer(world)                             # set `peer.bootstrap`, then `join()`
    peers = converged_swarm(world, 1000, gossip=False)   # or start with full routing tables
    world.run_for(30.0)
    took_s = world.run(lambda: ..., limit_s=30.0, every_s=0.02)        # None on timeout

    nodes = peers[3].dht.ask(lambda op: FindNode(op, peer_id, 10.0))   # runs until it is done
    peers[3].dht.start(lambda op: Get(op, key, 10.0), then)            # calls then(result) later
    peers[5].machine.kill()                            # or vanish, pause, resume, starve
    peers[5].machine.restart(keep_disk=False)          # the new process rejoins
    world.links.cut(a.machine, b.machine)              # or split(groups), heal(), loss = 0.05
    peers[0].gossip.watchers.append(lambda node, change: ...)          # each MemberChanged

    world.wire.bytes, machine.sent_bytes               # traffic counters
    world.trace, world.events                          # the digest and number of all events

For training, `training_swarm` runs the production shells (`nodes.pnode`) over simulated gRPC
(`nodes.rpc`). Each module in `scenarios` takes a node count, a seed and options, and fills a
`Report`.
"""
