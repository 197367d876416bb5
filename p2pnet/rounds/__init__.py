"""Training in rounds over slow links, by DiLoCo (Douillard et al., 2023).

In a *round*, several peers start from the same weights, and each trains alone for some steps: its
*inner loop*. The change of its weights is its *update*, or pseudo-gradient. The *outer step*
combines the updates into new weights, which a *commit* in the network's log makes final. An inner
loop is deterministic, so another peer can verify an update by a *replay*. In a round of one step,
the update may be a plain gradient instead.

Read what all rounds share first:

1. `algorithm`: the arithmetic. Begin with `assignments`, `inner_loop` and `outer_step`.
   `update_comparison` and `precision` say how far honest machines may be apart.
2. `planning`: who trains which samples, for how long, and why the others are idle.
3. `orchestrator` polls the peers and keeps the job's ledger and timeline; `worker` and `host`
   answer the polls.

For a community, where strangers train and may cheat, continue in `community.orchestrator`:

4. `pending_round`: the phases of a round, and when an update counts.
5. `coordinator`, `round_chain` and `aggregation`: the main loop, the outer step, and what a false
   update makes it discard.
6. `trust` and `roster`: who may train, verify and referee.
7. `verification`, `verification_queue` and `verification_task`: which updates are replayed, what
   happens if a verifier vanishes, and how a dispute is settled. `screens` picks the updates of
   registered machines that look wrong.
8. `penalties` and `backoff`: what a wrong result costs, and what a missing one does.

`community.member` does the work that this orchestrator asks for; begin with its `worker`.
`swarm` has both sides for a swarm without a community; begin with its `round`.

In the protocol, an `UpdateReport` is a peer's signed statement about an inner loop. A `RoundStart`
lists the weights that a round starts from, and a `start_digest` identifies them.
`repeated` is the result of a replay, and an `Inspection` asks to fetch or to compare an update.
Throughout, `why` is the reason for which something is left out, and is empty if it is not, and
`after` is the job's step from which a round starts.
"""
