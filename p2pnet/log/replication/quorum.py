"""Chooses the keepers of a log, and proves that they decided an entry."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from p2pnet.base import keys
from p2pnet.base.keys import KeyPair, sha256, short
from p2pnet.errors import ForgedError, MalformedError
from p2pnet.log.compaction import handovers
from p2pnet.log.entries import parse_entry
from p2pnet.log.history import History, check_entry, log_replicas_of_next
from p2pnet.records.keyspace import name_key, network_key, peer_position, position
from p2pnet.v1 import common_pb2, log_pb2

LOG_REPLICAS = 9
LOG_REPLICAS_MIN = 3


def first_log_replicas(
    name: str, alive: Sequence[str], granted: Sequence[str] = (), relayed: Collection[str] = ()
) -> tuple[str, ...]:
    """The keepers of the first slot, sorted: those closest to the network's name.

    The id cannot be used, as it depends on them. `granted`, `relayed` as for `next_keepers`.
    """
    return _choose(name_key(name), (), alive, granted, relayed)


def next_log_replicas(
    network_id: str,
    present: Sequence[str],
    alive: Sequence[str],
    granted: Sequence[str] = (),
    relayed: Collection[str] = (),
) -> tuple[str, ...]:
    """The keepers of the slot after the next one, sorted; `alive` is not empty.

    Living keepers stay, dead ones are replaced by the members closest to the network.
    `granted`: peers that may orchestrate the network, if not all may. They come first, since
    only a peer that knows a network can take it over. `relayed`: peers that nobody can dial, which
    come last.
    """
    return _choose(network_key(network_id), present, alive, granted, relayed)


def _choose(
    key: bytes,
    present: Sequence[str],
    alive: Sequence[str],
    granted: Sequence[str],
    relayed: Collection[str],
) -> tuple[str, ...]:
    """An odd number, at most KEEPERS: an even one would tolerate no more failures.

    So up to nine machines keep the log together, and any majority of them can go on after a night.
    A node may know too few members, so three keepers never become fewer; dead ones fill up.
    """
    target = position(key)
    may, stay = dict.fromkeys(granted), dict.fromkeys(present)
    closest = sorted(
        dict.fromkeys(alive),
        key=lambda peer: (
            peer not in may,
            peer not in stay,
            peer in relayed,
            peer_position(peer) ^ target,
        ),
    )
    away = sorted(
        (peer for peer in stay if peer not in closest),
        key=lambda peer: peer_position(peer) ^ target,
    )
    least = min(LOG_REPLICAS_MIN, _odd(len(stay)))
    wanted = max(least, _odd(min(LOG_REPLICAS, len(closest))))
    return tuple(sorted((closest + away)[:wanted]))


def _odd(number: int) -> int:
    """The next odd number that is not above this one; 1 at least."""
    return max(1, number - 1 + number % 2)


# Proofs that an entry was decided
#
# A keeper signs what it accepts. The votes of a majority of a slot's keepers under one ballot are
# what Paxos calls chosen, so they prove the decision even to a node that trusts none of the peers
# that report it. The manifest, whose digest is the network's id, names the keepers of the first
# slot, and every entry those of the next. So a log can be verified from the network's id alone:
# neither a lying keeper nor an orchestrator can append to it alone, and former keepers need not
# be asked about the slots that they decided. A proof does not tell whether more has been decided
# since: see `reader`.
#
# Among the keepers themselves the assumption is that of Paxos: they may crash, pause and return,
# but forget nothing and do not lie to a proposer. One that hides what it has accepted while two
# orchestrators race for a slot could split that slot; tolerating that takes 3f+1 keepers and
# larger quorums (Castro and Liskov 1999).

BallotKey = tuple[int, str]


def majority(replicas: Sequence[str]) -> int:
    """The quorum: how many of a slot's keepers must accept."""
    return len(replicas) // 2 + 1


def describe_failures(reasons: Mapping[str, str]) -> str:
    """Formats why each replica did not count towards a quorum."""
    return "; ".join(f"{short(replica)}: {why}" for replica, why in sorted(reasons.items()))


def vote(replica: KeyPair, ballot: log_pb2.Ballot, signed: common_pb2.Signed) -> bytes:
    """A keeper's signature that it has accepted an entry under a ballot."""
    return replica.sign(keys.VOTE, _payload(ballot, signed)).signature


def check_vote(
    replica: str, signature: bytes, ballot: log_pb2.Ballot, signed: common_pb2.Signed
) -> None:
    """Raises ForgedError or MalformedError unless the vote is that keeper's."""
    _check(replica, signature, _payload(ballot, signed))


def prove(ballot: log_pb2.Ballot, votes: Mapping[str, bytes]) -> log_pb2.Proof:
    """Combines votes into a proof."""
    return log_pb2.Proof(ballot=ballot, votes=dict(sorted(votes.items())))


def check_proof(proof: log_pb2.Proof, signed: common_pb2.Signed, replicas: Sequence[str]) -> None:
    """Checks that `keepers`, those of the entry's slot, have decided it.

    Raises:
        ForgedError, MalformedError: the proof does not show it.
    """
    if len(proof.votes) > len(replicas) or not majority(replicas) <= len(proof.votes):
        raise ForgedError(
            f"a log entry has {len(proof.votes)} votes, but {len(replicas)} keepers decide"
        )
    payload = _payload(proof.ballot, signed)
    for replica in sorted(proof.votes):
        if replica not in replicas:
            raise ForgedError(f"a log entry has a vote of {replica[:64]}, which is not a keeper")
        _check(replica, proof.votes[replica], payload)


def check_decided(
    signed: common_pb2.Signed, proof: log_pb2.Proof, history: History
) -> log_pb2.LogEntry:
    """Checks that an entry is the next of `history` and decided by its keepers; returns it.

    Raises:
        MalformedError, ForgedError: it would not count, or is not proved.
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
    history.add(signed)  # refuses entries that would not count


def add_proof(
    proofs: dict[int, log_pb2.Proof], signed: common_pb2.Signed, proof: log_pb2.Proof
) -> None:
    """Adds an entry's proof to those of its log, by slot; forgets what a checkpoint stands for."""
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
    """The proof that `signed`, the next entry, was decided, for peers that know no other entry.

    Raises:
        ForgedError: `proofs`, those of the history's entries, are not complete.
    """
    entry = parse_entry(signed)
    if entry.HasField("checkpoint"):
        assert history.charter is not None
        for slot, _, _ in handovers(entry.checkpoint, history.charter.keepers):
            if slot not in proofs:
                raise ForgedError(f"nobody can prove any more who decided slot {slot}")
            proof.handovers[slot].CopyFrom(proofs[slot])
    return proof


def _check_handovers(proof: log_pb2.Proof, entry: log_pb2.LogEntry, history: History) -> None:
    """Checks that each set of keepers was named by the one before it, from the manifest's on."""
    first = () if history.charter is None else history.charter.keepers
    changes = list(handovers(entry.checkpoint, first))
    if sorted(proof.handovers) != [slot for slot, _, _ in changes]:
        raise ForgedError("a log entry does not prove who its keepers are")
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
