"""Builds and signs log entries, and the owner's statements that they carry.

Each entry is for the next slot of `history`. The replica set stays the same unless one is given.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from p2pnet.base import keys
from p2pnet.base.keys import KeyPair
from p2pnet.base.versions import PROTOCOL_VERSION
from p2pnet.hops.refusals import clip
from p2pnet.log import compaction
from p2pnet.log.entries import HOSTS_MAX
from p2pnet.log.history import History
from p2pnet.log.unverified_updates import with_unverified
from p2pnet.records.access import ANYONE, Access
from p2pnet.records.charter import access_of
from p2pnet.records.manifest import open_manifest
from p2pnet.records.service import Service
from p2pnet.v1 import common_pb2, log_pb2


def new_claim(
    history: History,
    key: KeyPair,
    manifest: common_pb2.Signed,
    *,
    placement: Mapping[str, str],
    standbys: Mapping[str, Sequence[str]] | None = None,
    log_replicas: Sequence[str] = (),
    reason: str = "",
    genesis: log_pb2.Genesis | None = None,
    from_step: int | None = None,
) -> common_pb2.Signed:
    """A claim by which `key` becomes the orchestrator for the next term.

    Args:
        placement: the first host of each VNode.
        standbys: the hosts of each VNode's further replicas.
        log_replicas: the acceptors of the slot after this one.
        genesis: required in a network's first claim, and only allowed there.
        from_step: the step of an earlier commit to roll back to; None: keep the last commit.
    """
    followed = {vnode: peers for vnode, peers in (standbys or {}).items() if peers}
    following = (peer for peers in followed.values() for peer in peers)
    hosts = sorted(dict.fromkeys((*placement.values(), *following)))
    index = {host: number for number, host in enumerate(hosts)}
    claim = log_pb2.Claim(
        term=history.term + 1,
        orchestrator=key.peer_id,
        manifest=manifest,
        reason=clip(reason),
        hosts=hosts,
        placement={vnode: index[placement[vnode]] for vnode in sorted(placement)},
        genesis=genesis,
        standbys={
            vnode: log_pb2.Standbys(hosts=[index[peer] for peer in followed[vnode]])
            for vnode in sorted(followed)
        },
        from_step=from_step,
    )
    named = sorted(log_replicas) or history.log_replicas or open_manifest(manifest).log_replicas
    return _sign(history, key, log_pb2.LogEntry(claim=claim), named)


def new_commit(
    history: History,
    key: KeyPair,
    step: int,
    states: Mapping[str, common_pb2.BlobRef],
    *,
    result: tuple[float, int, int] | None = None,
    log_replicas: Sequence[str] | None = None,
    feeder: str = "",
    losses: log_pb2.Losses | None = None,
    journal: common_pb2.BlobRef | None = None,
    contributions: Sequence[log_pb2.Credit] = (),
    untrained: Sequence[range] = (),
    unverified: Sequence[str] = (),
    run_start: int | None = None,
    is_owners: bool | None = None,
) -> common_pb2.Signed:
    """A commit of a snapshot, in the current term.

    Args:
        result: loss, correct predictions and samples of the snapshot's last step.
        feeder: the peer id that trained the network.
        losses, journal: records for audits.
        contributions: the peers' work in a community's round.
        untrained: the positions of the job that are left.
        unverified: the authors of the round's updates that nobody has replayed.
        run_start: the step of the commit from which its run began.
        is_owners: see `Commit`; None outside a public swarm.
    """
    loss, correct, samples = result or (0.0, 0, 0)
    commit = log_pb2.Commit(
        term=history.term,
        step=step,
        states=dict(sorted(states.items())),
        loss=loss,
        correct=correct,
        samples=samples,
        feeder=feeder,
        losses=losses,
        journal=journal,
        contributions=contributions,
        untrained=[bound for each in untrained for bound in (each.start, each.stop)],
        unverified=with_unverified(history.commit or _inherited(history), unverified, step),
        protocol_version=PROTOCOL_VERSION,
        run_start=run_start,
        is_owners=is_owners,
    )
    named = None if log_replicas is None else sorted(log_replicas)
    return _sign(history, key, log_pb2.LogEntry(commit=commit), named)


def new_closing(
    history: History, key: KeyPair, cancellation: common_pb2.Signed
) -> common_pb2.Signed:
    """The entry that closes a network, with its owner's cancellation."""
    return _sign(history, key, log_pb2.LogEntry(closing=log_pb2.Closing(cancellation=cancellation)))


def new_access_entry(history: History, key: KeyPair, terms: common_pb2.Signed) -> common_pb2.Signed:
    """The entry that records new access terms."""
    return _sign(history, key, log_pb2.LogEntry(access=log_pb2.Access(terms=terms)))


def new_job_entry(history: History, key: KeyPair, terms: common_pb2.Signed) -> common_pb2.Signed:
    """The entry that records a job statement."""
    return _sign(history, key, log_pb2.LogEntry(job=log_pb2.Job(terms=terms)))


def new_verdict(history: History, key: KeyPair, verdict: log_pb2.Verdict) -> common_pb2.Signed:
    """The entry that records a verdict against a faulty host."""
    return _sign(history, key, log_pb2.LogEntry(verdict=verdict))


def new_checkpoint(history: History, key: KeyPair, now_ms: int) -> common_pb2.Signed | None:
    """The entry with `History.checkpoint`; None if there is none now, or it is too large."""
    checkpoint = history.checkpoint(now_ms)
    if checkpoint is None or checkpoint.ByteSize() > compaction.WRITTEN_BYTES_MAX:
        return None
    if len(checkpoint.entries) > HOSTS_MAX:
        return None
    return _sign(history, key, log_pb2.LogEntry(checkpoint=checkpoint))


def new_access(
    owner: KeyPair,
    network_id: str,
    access: Access,
    issued_at_ms: int,
    pardoned: Sequence[str] = (),
    revert_to: int | None = None,
    charter: Sequence[bytes] = (),
) -> common_pb2.Signed:
    """Signs access terms, with which an owner can also pardon hosts or revert to a commit.

    `charter`: the lists of the charter to delegate access control to (`p2pnet.log.governed`).
    """
    body = log_pb2.AccessTerms(
        network_id=network_id,
        issued_at_ms=issued_at_ms,
        train=access.train,
        infer=access.infer,
        export="" if access.export == ANYONE else access.export,
        pardoned=pardoned,
        revert_to=revert_to,
        revoked=dict(access.revoked),
        charter=charter,
    )
    return owner.sign(keys.ACCESS, body.SerializeToString(deterministic=True))


def first_access(owner: KeyPair, network_id: str, charter: Service) -> common_pb2.Signed:
    """Signs the access terms that put a new network under a charter, in its genesis."""
    assert charter.charter is not None
    lists = [charter.signed.SerializeToString(deterministic=True)]
    return new_access(owner, network_id, access_of(charter.charter), charter.version, charter=lists)


def new_cancellation(
    owner: KeyPair, network_id: str, reason: str, issued_at_ms: int
) -> common_pb2.Signed:
    """Signs the statement by which an owner closes a network."""
    body = log_pb2.Cancellation(
        network_id=network_id, reason=clip(reason), issued_at_ms=issued_at_ms
    )
    return owner.sign(keys.CANCELLATION, body.SerializeToString(deterministic=True))


def _sign(
    history: History, key: KeyPair, entry: log_pb2.LogEntry, replicas: Sequence[str] | None = None
) -> common_pb2.Signed:
    entry.log_replicas.extend(history.log_replicas if replicas is None else replicas)
    entry.network_id = history.network_id
    entry.slot = history.next_slot
    entry.previous = history.previous
    return key.sign(keys.LOG_ENTRY, entry.SerializeToString(deterministic=True))


def _inherited(history: History) -> log_pb2.Commit:
    """Stands in for the commit before a network's first. Its weights may be a release's."""
    genesis = history.genesis or log_pb2.Genesis()
    return log_pb2.Commit(unverified=genesis.inherited.unverified)
