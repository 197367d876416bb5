"""Governance: charters, proposals, releases and services.

A *charter* names the governors, and how many of them must sign a *proposal* to change it. Most of
this package runs in a governor's client, from `commands` and `client`. The records that every peer
validates are in `p2pnet.records`.

1. `charters`: proposing, signing and objecting. `charter_actions` decides, `charters` publishes,
   and `governed_networks` writes the decisions to the networks' logs.
2. `releases`: freezing a commit, and comparing it with the current release. Begin with `releases`.
3. `membership`: founding a community, invitations, bans and credits. Begin with `communities`.
4. `migration`: a change of the trusted nodes, or a fork. `succession` decides; `migration` acts.
5. `policies`: how a node follows a charter or a service. Begin with `service_policy`.
"""
