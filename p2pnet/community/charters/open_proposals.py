"""How a charter's open proposals relate to each other. Sans-I/O.

Each one succeeds the list in force, so deciding it displaces all others. A governor's changes of a
community's mix therefore accumulate in one proposal. It is signed anew each time, so that a
signature never covers more than its governor has seen. A governor who corrects a change withdraws
from every proposal that has it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from p2pnet.base.text import counted
from p2pnet.community.charters.charter_actions import Governed
from p2pnet.records.charter import MIX_TERMS, differences, mix_of
from p2pnet.records.service import Service

Mix = Mapping[str, float]  # the weight of each dataset, by id


class MixRequest(NamedTuple):
    """What a governor wants of the mix. Both have weights, with 0 for a dataset outside it.

    Attributes:
        changes: the new proposal's `mix_changes`, with those that it accumulates.
        named: every dataset that the governor has just added, removed or replaced.
    """

    changes: Mix
    named: Mix


def mix_changes(before: Mix, after: Mix) -> dict[str, float]:
    """The new weights that differ; 0 for a dataset that is removed."""
    changed = (name for name in (*before, *after) if before.get(name) != after.get(name))
    return {name: after.get(name, 0.0) for name in changed}


def changed_mix(mix: Mix, changes: Mix) -> dict[str, float]:
    """The inverse of `mix_changes`."""
    return {name: weight for name, weight in {**mix, **changes}.items() if weight}


def proposed_mix_changes(state: Governed, proposal: Service) -> dict[str, float]:
    """The `mix_changes` of an open proposal."""
    assert proposal.charter is not None
    return mix_changes(mix_of(state.terms), mix_of(proposal.charter))


def _changes_only_mix(state: Governed, proposal: Service) -> bool:
    if state.community is None:
        return False
    return differences(state.current.payload, proposal.payload).keys() <= MIX_TERMS


def signed_by(state: Governed, governor: bytes, now_ms: int) -> list[Service]:
    """The open proposals that have a governor's signature, newest first."""
    return [each for each in state.open_proposals(now_ms) if governor in each.signers]


def corrected(state: Governed, governor: bytes, named: Mix, now_ms: int) -> list[Service]:
    """The open proposals in which a governor has signed other changes of these datasets."""

    def differs(proposal: Service) -> bool:
        changes = proposed_mix_changes(state, proposal)
        return any(changes.get(name, weight) != weight for name, weight in named.items())

    return list(filter(differs, signed_by(state, governor, now_ms))) if named else []


def versions_of(state: Governed, governor: bytes, proposal: Service, now_ms: int) -> list[Service]:
    """A governor's other open proposals that one has grown from, or into."""
    return [
        each
        for each in signed_by(state, governor, now_ms)
        if each != proposal
        if _includes(state, proposal, each) or _includes(state, each, proposal)
    ]


def accumulating(state: Governed, governor: bytes, now_ms: int) -> Service | None:
    """The open proposal that a governor's next change of the mix includes, if any."""
    for each in signed_by(state, governor, now_ms):
        if not each.objections and _changes_only_mix(state, each):
            return each
    return None


def _includes(state: Governed, proposal: Service, other: Service) -> bool:
    """Whether deciding a proposal also does everything that another one would."""
    if not _changes_only_mix(state, other):
        return not differences(other.payload, proposal.payload)
    own, others = (proposed_mix_changes(state, each) for each in (proposal, other))
    return others.items() <= own.items()


def undecided(state: Governed, now_ms: int) -> list[Service]:
    """The open proposals, without those that all their signers have since added more data to."""
    found: list[Service] = []
    for each in state.open_proposals(now_ms):
        newer = [accumulating(state, signer, now_ms) for signer in each.signers]
        if not all(other and other in found and _includes(state, other, each) for other in newer):
            found.append(each)
    return found


def displaced_by(state: Governed, proposal: Service, now_ms: int) -> list[Service]:
    """The proposals that would have to be made again after this one is decided."""
    return [each for each in undecided(state, now_ms) if not _includes(state, proposal, each)]


def summary_of(state: Governed, proposal: Service) -> str:
    """What a proposal is about, in a few words."""
    if not state.in_force:
        return "the first version"
    if proposal.release is not None and proposal.release != state.release:
        return f"the release {proposal.release.name}"
    if _changes_only_mix(state, proposal):
        return f"{counted(len(proposed_mix_changes(state, proposal)), 'change')} of the mix"
    return f"a change of {', '.join(differences(state.current.payload, proposal.payload))}"
