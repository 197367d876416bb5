"""How a charter's open proposals relate to each other. Sans-I/O.

Each one succeeds the list in force, so deciding it displaces all others. A governor's changes of a
community's mix therefore accumulate in one proposal. It is signed anew each time, so that a
signature never covers more than its governor has seen.
"""

from __future__ import annotations

from collections.abc import Mapping

from p2pnet.base.text import counted
from p2pnet.community.charters.charter_actions import Governed
from p2pnet.records.charter import MIX_TERMS, differences, mix_of
from p2pnet.records.service import Service

Mix = Mapping[str, float]  # the weight of each dataset, by id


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


def accumulating(state: Governed, governor: bytes, now_ms: int) -> Service | None:
    """The open proposal that a governor's next change of the mix includes, if any."""
    for each in state.open_proposals(now_ms):
        if governor in each.signers and not each.objections and _changes_only_mix(state, each):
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
