"""What differs between training versions.

A network keeps its training version for life, since all peers must get the same results. Code asks
`graph.rules` for the rule that it depends on, instead of comparing version numbers.
"""

from __future__ import annotations

from dataclasses import dataclass, replace


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingRules:
    """The rules of one training version.

    Attributes:
        first_release: the version of p2pnet that introduced them.
        has_muon: the optimizer may be Muon.
        scales_muon_by_batch: Muon's inner rate grows with the batches that a round's peers train
            in a step. Otherwise it grows with the peers, even if they share one batch.
        limits_adapter_rate: peers that share one batch raise an adapter's inner rate no further
            than they would raise the usual one.
        has_planned_steps: the planner may choose the inner steps of each round.
        has_gradient_rounds: in a round of one step, peers may return their gradients, to which the
            outer step applies the network's AdamW.
        clips_once: those gradients are summed, divided by the batch's targets, and then clipped,
            as on one machine. Otherwise each peer clips its own, and the sum is not divided.
        limits_by_size: the limit on a pseudo-gradient's norm allows for its samples, and those
            that are zero are left out of the limit and of the mean.
        seeds_by_position: GRPO's replies do not depend on which peer samples them.
        shrinks_rounds: where the planner chooses the steps, rounds may shrink towards a job's end,
            and the outer momentum then falls.
        defers_commits: in a community, several rounds of gradients may share a commit.
        rounds_by_bucket: a pseudo-gradient's rounding noise is drawn like a gradient's, which is
            faster than seeding it for each tensor.
        rounds_less_alone: a packed network's only trainer rounds its update to 8 bits instead of 4,
            and so does the outer step. No averaging would cancel the errors.
        has_wsd: a job may have the schedule `wsd`, which is the default of a packed network.
        shares_prefixes: in rounds, the samples of a pack compute a common prompt once.
        packs_by_prefix: samples with a common prompt go into the same pack, in whose size that
            prompt counts once. Otherwise packs are filled before anything is shared.
        shares_queries: on a CPU, attention computes a common prompt's queries once, too.
        fuses_products: in rounds, a short pack is multiplied by quantized weights in a CPU kernel
            that also dequantizes them. Its last bits differ from those of torch.
        fuses_layers: there, an adapted attention or MLP runs wholly in kernels, and Adam is fused.
        has_objectives: a job may train by DPO or GRPO.
        has_rehearsal: a job may rehearse. A small job on conversations does so by default, gets
            enough epochs to learn them, and learns only the newest reply to a question.
        mixes_rehearsal: rehearsed conversations share packs with the job's samples.
        has_small_rollouts: GRPO's defaults sample fewer and shorter replies, which suits CPUs.
        has_tiles: a packed network computes in the tiles of `p2pnet.graph.tiles`.
        records_untrained: a commit lists the samples that are left, so that a new orchestrator
            neither skips nor repeats any.
        quantizes_outer_step: the outer step's change of the weights is rounded to int8, so that a
            peer with the old weights needs only that delta.
        delta_grain: after inner loops, the delta's int8 values are stochastically rounded to
            multiples of this, so that it can be compressed.
        quantizes_mean: the mean of a round's updates is rounded to int8, so that a trusted node
            with the old states needs only that mean to repeat the outer step.
        resets_momentum: the outer momentum begins anew with each job. A resumed job keeps it.
        publishes_weights: in a community, a round starts from weights that the aggregator has
            published, which may not be committed yet. So it can overlap with the verification of
            the round before. Otherwise a round starts from a commit, with its outer momentum.
        has_trials: in a community, a newcomer gains standing by a short inner loop that does not
            count. Otherwise it does so by its first update, which a trusted node replays.
        round_bytes: about what a volunteer downloads and uploads in a round, per trained value,
            with the uncompressed deltas that it passes on. No result depends on this estimate.
    """

    first_release: str
    has_muon: bool
    scales_muon_by_batch: bool
    limits_adapter_rate: bool
    has_planned_steps: bool
    has_gradient_rounds: bool
    clips_once: bool
    limits_by_size: bool
    seeds_by_position: bool
    shrinks_rounds: bool
    defers_commits: bool
    rounds_by_bucket: bool
    rounds_less_alone: bool
    has_wsd: bool
    shares_prefixes: bool
    packs_by_prefix: bool
    shares_queries: bool
    fuses_products: bool
    fuses_layers: bool
    has_objectives: bool
    has_rehearsal: bool
    mixes_rehearsal: bool
    has_small_rollouts: bool
    has_tiles: bool
    records_untrained: bool
    quantizes_outer_step: bool
    delta_grain: int
    quantizes_mean: bool
    resets_momentum: bool
    publishes_weights: bool
    has_trials: bool
    round_bytes: int


#: By training version. Those of a released version must never change.
RULES = {
    1: TrainingRules(
        first_release="0.1.0",
        has_muon=False,
        scales_muon_by_batch=False,
        limits_adapter_rate=False,
        has_planned_steps=False,
        has_gradient_rounds=False,
        clips_once=False,
        limits_by_size=False,
        seeds_by_position=False,
        shrinks_rounds=False,
        defers_commits=False,
        rounds_by_bucket=False,
        rounds_less_alone=False,
        has_wsd=False,
        shares_prefixes=False,
        packs_by_prefix=False,
        shares_queries=False,
        fuses_products=False,
        fuses_layers=False,
        has_objectives=False,
        has_rehearsal=False,
        mixes_rehearsal=False,
        has_small_rollouts=False,
        has_tiles=False,
        records_untrained=False,
        quantizes_outer_step=False,
        delta_grain=1,
        quantizes_mean=False,
        resets_momentum=False,
        publishes_weights=False,
        has_trials=False,
        round_bytes=9,
    ),
}
RULES[2] = replace(
    RULES[1],
    first_release="0.3.0",
    has_muon=True,
    has_planned_steps=True,
    has_objectives=True,
    has_tiles=True,
    records_untrained=True,
    quantizes_outer_step=True,
    publishes_weights=True,
    has_trials=True,
    round_bytes=3,
)
RULES[3] = replace(
    RULES[2],
    first_release="0.4.0",
    scales_muon_by_batch=True,
    has_gradient_rounds=True,
    has_wsd=True,
    shares_prefixes=True,
    fuses_products=True,
    has_small_rollouts=True,
    quantizes_mean=True,
    resets_momentum=True,
)
RULES[4] = replace(
    RULES[3],
    first_release="0.5.0",
    has_rehearsal=True,
    packs_by_prefix=True,
    shares_queries=True,
    clips_once=True,
    limits_by_size=True,
    seeds_by_position=True,
    shrinks_rounds=True,
    defers_commits=True,
    rounds_by_bucket=True,
    delta_grain=9,  # its noise has a quarter of the variance of an update's
)
RULES[5] = replace(
    RULES[4],
    first_release="0.6.0",
    fuses_layers=True,
    mixes_rehearsal=True,
    rounds_less_alone=True,
    limits_adapter_rate=True,
)
