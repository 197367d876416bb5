"""Decides who trains which samples in a round. Sans-I/O.

Planning is a pure function. Frozen views go in, with a source of randomness for the draws. Out
comes a plan or a reason to wait, and a reason for every machine that gets no samples.

    JobView, CommunityView ─► plan_community_round ─► RoundPlan or Wait
    JobView, speeds        ─► plan_round           ─► RoundPlan            (in a swarm)

**To see why a machine is idle**, follow `community_planner.plan_community_round` from its top. It
narrows down the `Candidates`, and every step that drops one names an `Idle` reason.

1. `job_view` and `community_view` are the input, and `round_plan` is the output.
2. `community_planner` chooses a community's trainers, with `speed_estimates` and `trainer_slots`.
3. `round_planner` gives the trainers their samples, with `sample_shares`.
4. `round_sizes` is the cost model that says how many trainers and inner steps end a job soonest.
   `round_times` and `step_cost` measure its input, and `forecast` applies it for `p2pnet plan`.

Language models are *packed* networks: their samples differ in length, and each is assigned to one
trainer. `graph.rounds` is the number of inner steps in a round, unless the user has left that to
the planner (`graph.plans_steps`). In a *round of gradients*, trainers share one batch and return
its gradient. That needs AdamW, and either `rounds=1` or an adapter.

In a community, a *trusted node's* update counts at once, and a *volunteer's* is verified by a
*replay* on another machine. The *aggregator* is the trusted node that combines the updates. A
*trial* is a short inner loop by which a stranger earns the right to train. Replays and trials are
not planned here, so a machine that is idle in a round may still be doing those.

The orchestrator asks for a plan whenever a round could begin: its starting weights exist, and few
enough rounds wait for their commits. After a `Wait`, it asks again at the next event.
"""
