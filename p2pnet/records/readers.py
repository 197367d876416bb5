"""Who may read a dataset, and a network that is not the community's. Sans-I/O.

These rules need only the policy and a signed description. `p2pnet.storage.dataset_access` adds the
machines that train on a dataset or store it, and the files that belong to a model.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from p2pnet.base.keys import peer_id_of

if TYPE_CHECKING:
    from p2pnet.records.datasets import OpenDataset
    from p2pnet.records.policy import Policy
    from p2pnet.v1.records_pb2 import Manifest


def reads_everything(policy: Policy, peer_ids: Sequence[str]) -> bool:
    """Whether a caller is one of a community's governors or trusted nodes."""
    trusted, governors = policy.trusted, policy.governors
    return any(peer_id in trusted or peer_id in governors for peer_id in peer_ids)


def may_read_dataset(policy: Policy, dataset: OpenDataset, peer_ids: Sequence[str]) -> bool:
    """Whether a caller that may connect at all may also read a dataset's samples."""
    authors = peer_id_of(dataset.about.owner), dataset.about.records.excerpt_of.author
    if any(author in peer_ids for author in filter(None, authors)):
        return True
    if policy.serves_strangers:
        return policy.is_private
    return dataset.dataset_id in policy.mix or reads_everything(policy, peer_ids)


def who_reads_dataset(policy: Policy, dataset: OpenDataset) -> str:
    """The refusal for a caller that `may_read_dataset` excludes."""
    name = dataset.about.name or dataset.dataset_id
    if policy.serves_strangers:
        return (
            f"in a public swarm, only the owner of the dataset {name} may read it, and the "
            "machines that store it or train on it: ask the owner for the file"
        )
    return (
        f"the dataset {name} is not in the training mix of {policy.name}, so only its author, the "
        "governors, the trusted nodes and the machines that train on it may read it"
    )


def readers_of_new_dataset(policy: Policy) -> str:
    """Tells its author who will be able to read a dataset."""
    if policy.serves_strangers:
        if policy.is_private:
            return "Every present and future member of this swarm can read this data."
        return "Strangers' machines can read this data if they store it or train on it."
    members = "every present and future member" if policy.is_private else "anybody who reaches it"
    return (
        f"The governors and trusted nodes of {policy.name} can read this data. Once it is in the "
        f"training mix, so can {members}."
    )


def may_read_network(policy: Policy, manifest: Manifest, peer_ids: Sequence[str]) -> bool:
    """Whether a caller may read a network's log, and its weights as far as `export` allows.

    A community's node may still have the networks of the swarm that it was in before.
    """
    if policy.serves_strangers or manifest.community == policy.community_id:
        return True
    return peer_id_of(manifest.owner) in peer_ids or reads_everything(policy, peer_ids)


def who_reads_network(policy: Policy) -> str:
    """The refusal for a caller that `may_read_network` excludes."""
    return (
        f"this does not belong to a network of {policy.name}, so only its owner, the governors and "
        "the trusted nodes may read it"
    )
