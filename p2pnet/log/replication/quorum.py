"""Chooses a log's replicas, and builds and verifies quorum certificates for decided entries."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from p2pnet.base import keys
from p2pnet.base.keys import KeyPair, sha256, short
from p2pnet.errors import ForgedError, MalformedError
from p2pnet.log.compaction import handovers
from p2pnet.log.entries import parse_entry
from p2pnet.log.history import History, check_entry, log_replicas_of_next
from p2pnet.records.keyspace import by_distance, name_key, network_key
from p2pnet.v1 import common_pb2, log_pb2

LOG_REPLICAS = 9
LOG_REPLICAS_MIN = 3


def first_log_replicas(
    name: str, alive: Sequence[str], granted: Sequence[str] = (), relayed: Collection[str] = ()
) -> tuple[str, ...]:
    """The replicas of the first slot, sorted: the peers closest to the network's name.

    The network id cannot be used, because it depends on this choice. For `granted` and `relayed`,
    see `next_log_replicas`.
    """
    return _choose(name_key(name), (), alive, granted, relayed)


def next_log_replicas(
    network_id: str,
    present: Sequence[str],
    alive: Sequence[str],
    granted: Sequence[str] = (),
    relayed: Collection[str] = (),
) -> tuple[str, ...]:
    """Reconfiguration: the replicas of the slot after the next one, sorted.

    Live replicas stay, and dead ones are replaced by the members closest to the network's id.

    Args:
        alive: the live members; not empty.
        granted: the peers that may orchestrate the network, if that is restricted. They are
            preferred, since only a peer that knows a network can take it over.
        relayed: peers that cannot be dialled directly; they are chosen last.
    """
    return _choose(network_key(network_id), present, alive, granted, relayed)


def _choose(
    key: bytes,
    present: Sequence[str],
    alive: Sequence[str],
    granted: Sequence[str],
    relayed: Collection[str],
) -> tuple[str, ...]:
    """Chooses an odd number of replicas: an even one would tolerate no more failures.

    With up to LOG_REPLICAS machines, any majority of them can continue after a shutdown overnight.
    A node may know too few members, so a set of three never shrinks; dead replicas fill it up.
    """
    may, stay = dict.fromkeys(granted), dict.fromkeys(present)
    closest = by_distance(key, dict.fromkeys(alive))
    closest.sort(key=lambda peer: (peer not in may, peer not in stay, peer in relayed))
    away = by_distance(key, (peer for peer in stay if peer not in closest))
    least = min(LOG_REPLICAS_MIN, _odd(len(stay)))
    wanted = max(least, _odd(min(LOG_REPLICAS, len(closest))))
    return tuple(sorted((closest + away)[:wanted]))


def _odd(number: int) -> int:
    """The largest odd number not above `number`, and at least 1."""
    return max(1, number - 1 + number % 2)


# Quorum certificates: proofs that an entry was decided
#
# An acceptor signs what it accepts. Votes from a majority of a slot's acceptors under one ballot
# mean that the entry is chosen, and prove it even to a node that trusts none of the peers that
# report it. The manifest, whose digest is the network id, names the acceptors of the first slot,
# and every entry names those of the next. A log can therefore be verified from the network id
# alone: neither a faulty replica nor an orchestrator can append on its own, and former replicas
# need not be asked about their slots. A proof does not show whether more entries have been decided
# since: see `reader`.
#
# Among the acceptors, Paxos' failure model applies: they may crash, pause and restart, but they
# forget nothing and report truthfully to proposers. One that hides what it has accepted while two
# orchestrators race for a slot could split that slot; tolerating this takes 3f+1 replicas and
# larger quorums (Castro and Liskov 1999).

BallotKey = tuple[int, str]


def majority(replicas: Sequence[str]) -> int:
    """The quorum size: how many of a slot's acceptors must accept."""
    return len(replicas) // 2 + 1


def describe_failures(reasons: Mapping[str, str]) -> str:
    """Formats why each replica did not count towards a quorum."""
    return "; ".join(f"{short(replica)}: {why}" for replica, why in sorted(reasons.items()))


def vote(replica: KeyPair, ballot: log_pb2.Ballot, signed: common_pb2.Signed) -> bytes:
    """An acceptor's signature that it has accepted an entry under a ballot."""
    return replica.sign(keys.VOTE, _payload(ballot, signed)).signature


def check_vote(
    replica: str, signature: bytes, ballot: log_pb2.Ballot, signed: common_pb2.Signed
) -> None:
    """Raises ForgedError or MalformedError unless that replica signed the vote."""
    _check(replica, signature, _payload(ballot, signed))


def prove(ballot: log_pb2.Ballot, votes: Mapping[str, bytes]) -> log_pb2.Proof:
    """Combines votes into a proof."""
    return log_pb2.Proof(ballot=ballot, votes=dict(sorted(votes.items())))


def check_proof(proof: log_pb2.Proof, signed: common_pb2.Signed, replicas: Sequence[str]) -> None:
    """Checks that a quorum of `replicas`, the acceptors of the entry's slot, decided the entry.

    Raises:
        ForgedError, MalformedError: the proof is invalid.
    """
    if len(proof.votes) > len(replicas) or not majority(replicas) <= len(proof.votes):
        raise ForgedError(
            f"a log entry has {len(proof.votes)} votes, but {len(replicas)} replicas decide"
        )
    payload = _payload(proof.ballot, signed)
    for replica in sorted(proof.votes):
        if replica not in replicas:
            raise ForgedError(f"a log entry has a vote of {replica[:64]}, which is not a replica")
        _check(replica, proof.votes[replica], payload)


def check_decided(
    signed: common_pb2.Signed, proof: log_pb2.Proof, history: History
) -> log_pb2.LogEntry:
    """Checks that an entry is the next of `history` and was decided; returns it parsed.

    Raises:
        MalformedError, ForgedError: the entry or its proof is invalid.
    """
    entry = parse_entry(signed)
    if history.lacks_entries_before(entry):
        history = history.before_checkpoint(signed)
    else:
        check_entry(signed, history)
    check_proof(proof, signed, log_replicas_of_next(history, signed))
    _check_handovers(proof, entry, history)
    return entry


def add_decided(signed: common_pb2.Signed, proof: log_pb2.Proof, history: History) -> None:
    """Adds the next entry to `history`; raises as `check_decided`, and then adds nothing."""
    if history.next_slot == 1 or parse_entry(signed).HasField("checkpoint"):
        check_decided(signed, proof, history)
    else:
        check_proof(proof, signed, log_replicas_of_next(history, signed))
    history.add(signed)  # refuses invalid entries


def add_proof(
    proofs: dict[int, log_pb2.Proof], signed: common_pb2.Signed, proof: log_pb2.Proof
) -> None:
    """Stores an entry's proof by slot; a checkpoint drops the proofs of compacted entries."""
    entry = parse_entry(signed)
    if entry.HasField("checkpoint"):
        proofs.clear()
        proofs.update(proof.handovers)
    proofs[entry.slot] = proof


def with_handovers(
    proof: log_pb2.Proof,
    signed: common_pb2.Signed,
    history: History,
    proofs: Mapping[int, log_pb2.Proof],
) -> log_pb2.Proof:
    """Extends a checkpoint's proof with those of all reconfigurations, so that it stands alone.

    Raises:
        ForgedError: `proofs`, those of the history's entries, lacks one of them.
    """
    entry = parse_entry(signed)
    if entry.HasField("checkpoint"):
        for slot, _, _ in handovers(entry.checkpoint, history.first_replicas):
            if slot not in proofs:
                raise ForgedError(f"the proof of the reconfiguration in slot {slot} is lost")
            proof.handovers[slot].CopyFrom(proofs[slot])
    return proof


def _check_handovers(proof: log_pb2.Proof, entry: log_pb2.LogEntry, history: History) -> None:
    """Checks that each replica set was named by the previous one, starting from the manifest."""
    changes = list(handovers(entry.checkpoint, history.first_replicas))
    if sorted(proof.handovers) != [slot for slot, _, _ in changes]:
        raise ForgedError("a log entry does not prove its replica set")
    for slot, signed, replicas in changes:
        if proof.handovers[slot].handovers:
            raise ForgedError("a log entry has a proof within a proof")
        check_proof(proof.handovers[slot], signed, replicas)


def _payload(ballot: log_pb2.Ballot, signed: common_pb2.Signed) -> bytes:
    entry = parse_entry(signed)
    return log_pb2.Vote(
        network_id=entry.network_id,
        slot=entry.slot,
        ballot=ballot,
        digest=sha256(signed.payload),
    ).SerializeToString(deterministic=True)


def _check(replica: str, signature: bytes, payload: bytes) -> None:
    statement = common_pb2.Signed(
        payload=payload, public_key=keys.public_key_of(replica), signature=signature
    )
    try:
        keys.verify(keys.VOTE, statement)
    except MalformedError:
        raise ForgedError(f"the vote of {replica} has an invalid signature") from None
