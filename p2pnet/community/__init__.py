"""Communities: charters, proposals, releases, members and services.

A *charter* names the governors, and how many of them must sign a *proposal* to change it. Most of
this package runs in a governor's client, from `p2pnet.api.community`. The records that every peer
validates are in `p2pnet.records`, and what a member's node enforces is in `p2pnet.node.community`.

1. `charters`: proposing, signing and objecting. `charter_actions` decides, `charters` publishes,
   and `governed_networks` writes the decisions to the networks' logs.
2. `releases`: freezing a commit as a release, listing and pruning them. Begin with `releases`.
3. `membership`: founding a community, invitations, bans and credits. Begin with `communities`.
4. `migration`: a change of the trusted nodes, or a fork. `succession` decides; `migration` acts.
5. `policies`: how a node follows a charter or a service. Begin with `service_policy`.
"""
