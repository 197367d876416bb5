"""Operations on a charter: reading it, proposing, signing and objecting.

Results are the dicts that `p2pnet charter ... --json` prints, and scripts depend on their keys. The
local node stores the lists that it has seen, so they can be read while no other peer is online.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.datadir import read_whole, write_private
from p2pnet.base.keys import KeyPair, peer_id_of, sha256
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.signed_lists import find, find_all, pinned, publish
from p2pnet.community.charters import charter_actions, open_proposals
from p2pnet.community.charters.added_keys import check_fingerprints
from p2pnet.community.charters.charter_actions import SHORT, Governed, Stage
from p2pnet.community.membership.present_members import seat_present_members
from p2pnet.community.migration.handover import (
    keep_revocations,
    warn_before_handover,
    with_revocations,
)
from p2pnet.errors import NotFoundError, UsageError
from p2pnet.log.community_credits import COUNTS
from p2pnet.records import charter as charters
from p2pnet.records.charter import Changes
from p2pnet.records.charter_risks import risks
from p2pnet.records.community import Community
from p2pnet.records.list_store import ListStore
from p2pnet.records.manifest import is_network_id
from p2pnet.records.proposals import newest_per_governor, open_list_or_proposal, version_id
from p2pnet.records.release_numbers import NumberedRelease, numbered
from p2pnet.records.service import Service, missing_signatures
from p2pnet.v1 import log_pb2, records_pb2

logger = logging.getLogger(__name__)

WORDS = {  # labels for JSON keys, in text output
    "train": "may train",
    "infer": "may infer",
    "export": "may export",
    "datasets": "trained on",
    "release_key": "release key",
    "trusted": "trusted nodes",
    "check": "verified updates",
    "verifiers": "verifiers per update",
    "sample_registered": "registered machines are only sampled",
    "member_data_bytes": "data per member, outside the mix",
}
CORRECTED = "I have corrected this change of the mix"
CHARTER_FILE = "charter"  # in the data directory: the id of the user's default charter


def _file(data_dir: Path, community_id: str) -> Path:
    """A choice made in a community has its own file, so that it applies nowhere else."""
    return data_dir / (f"{CHARTER_FILE}.{community_id}" if community_id else CHARTER_FILE)


def choose(data_dir: Path, charter_id: str, community_id: str = "") -> None:
    """Makes a charter the default for commands that do not name one."""
    write_private(_file(data_dir, community_id), charter_id.encode())


async def default_id(session: Session, data_dir: Path, given: str = "") -> str:
    """Like `chosen_id`, in the session's community, if it has one."""
    return chosen_id(data_dir, given, "" if given else (await session.info()).community)


def chosen_id(data_dir: Path, given: str = "", community_id: str = "") -> str:
    """Returns the given id, or the chosen one, or else the community's; raises UsageError."""
    if given and not is_network_id(given):
        raise UsageError(f"{given[:80]!r} is not a charter's id, which has 32 hexadecimal digits")
    known = given or (read_whole(_file(data_dir, community_id), 64) or b"").decode(errors="replace")
    known = known or community_id
    if not is_network_id(known):
        raise UsageError(
            "which charter? `p2pnet charter show ID` chooses one, `p2pnet charter new` creates one"
        )
    return known


# Reading


async def find_charter(session: Session, charter_id: str) -> Governed:
    """Returns a charter and its proposals, as the local node and the DHT know them.

    Raises:
        NotFoundError: no online peer knows the charter.
        UsageError: the id is a service's.
    """
    state = await _find_list(session, charter_id)
    if _is_service(state):
        raise UsageError(f"{charter_id} is a service, not a charter: see `p2pnet service show`")
    return state


async def _find_list(session: Session, charter_id: str) -> Governed:
    state = Governed(await find(session, charter_id), charter_id)
    if not state.in_force and not state.proposals:
        raise NotFoundError(
            f"no online peer knows the charter {charter_id}: check the id, or try again when "
            "others are online"
        )
    return state


def _is_service(state: Governed) -> bool:
    return any(each.charter is None for each in state.in_force)


async def versions_of(session: Session, state: Governed) -> list[Service]:
    """Returns the versions that peers still have, newest first; raises like `Governed.current`."""
    return await find_all(session, state.lists, state.current)


async def find_releases(session: Session, charter_id: str) -> list[NumberedRelease]:
    """Returns a charter's releases, oldest first; raises like `find_charter` and `numbered`."""
    return numbered(await versions_of(session, await find_charter(session, charter_id)))


# JSON output


def charter_json(state: Governed) -> dict[str, Any]:
    """Returns the terms in force, as `p2pnet charter show --json` prints them."""
    last, clash = state.current, state.newest.clash
    return {
        "id": state.charter_id,
        "name": last.name,
        **_decision_json(last),
        **charters.shown(records_pb2.ServiceManifest.FromString(last.payload)),
        "contradiction": None if clash is None else _decision_json(clash),
        "warnings": risks(last),
        **_names_json(last),
    }


def _names_json(*versions: Service | None) -> dict[str, Any]:
    """Returns a community's `names` by peer id, as the last of these versions that has each."""
    found = [each.terms.names for each in map(Community.of, versions) if each is not None]
    return {"names": {key: names[key] for names in found for key in sorted(names)}} if found else {}


def _decision_json(service: Service) -> dict[str, Any]:
    charter = service.charter
    assert charter is not None
    return {
        "decision": version_id(service.payload),
        "proposed_at_ms": service.version,
        "proposer": peer_id_of(charter.proposer),
        "why": charter.why,
        "signatures": [peer_id_of(key) for key in service.signers],
    }


def changes_json(was: Service | None, service: Service) -> dict[str, Any]:
    """Returns {"is", "would_be"} for each term that differs between two versions."""
    found = charters.differences(None if was is None else was.payload, service.payload)
    return {key: {"is": before, "would_be": after} for key, (before, after) in found.items()}


def release_json(found: NumberedRelease) -> dict[str, Any]:
    """Returns a release as in `p2pnet charter show`, with its number and its first decision."""
    assert found.decision.charter is not None
    decided = {"proposed_at_ms": found.decision.version, "why": found.decision.charter.why}
    numbers = {"number": found.number, "current": found.is_current}
    return numbers | charters.release_shown(found.release) | decided


def history_json(lists: Sequence[Service]) -> list[dict[str, Any]]:
    """Returns all decisions, oldest first, as `p2pnet charter history --json` prints them."""
    earlier = [*lists[1:], None]
    rows = [
        {"name": new.name, **_decision_json(new), "changes": changes_json(was, new)}
        | _names_json(new, was)
        for new, was in zip(lists, earlier, strict=True)
    ]
    return rows[::-1]


def proposal_json(state: Governed, proposal: Service) -> dict[str, Any]:
    """Returns a proposal as `p2pnet proposals --json` prints it."""
    charter = proposal.charter
    assert charter is not None
    was = state.newest.service
    return {
        "id": version_id(proposal.payload)[:SHORT],
        "charter": state.charter_id,
        "name": proposal.name,
        **_decision_json(proposal),
        "stage": str(state.stage_of(proposal, wall_ms())),
        "lapses_at_ms": charter.lapses_at_ms,
        "missing": missing_signatures(proposal),
        "objections": {peer_id_of(key): why for key, why in proposal.objections.items()},
        "changes": changes_json(was, proposal),
        "warnings": risks(proposal, was),
        **_names_json(proposal, was),
        **_migrates_json(was, proposal),
        **_relations_json(state, proposal),
    }


def _title(state: Governed, proposal: Service) -> str:
    return f"{version_id(proposal.payload)[:SHORT]} ({open_proposals.summary_of(state, proposal)})"


def _relations_json(state: Governed, proposal: Service) -> dict[str, Any]:
    now_ms = wall_ms()
    counts = state.stage_of(proposal, now_ms) in (Stage.OPEN, Stage.DECIDED)
    displaced = open_proposals.displaced_by(state, proposal, now_ms) if counts else []
    return {
        "title": _title(state, proposal),
        "displaces": [_title(state, each) for each in displaced],
        "accumulates_for": [
            peer_id_of(signer)
            for signer in proposal.signers
            if open_proposals.accumulating(state, signer, now_ms) == proposal
        ],
    }


def _migrates_json(was: Service | None, proposal: Service) -> dict[str, bool]:
    before, after = Community.of(was), Community.of(proposal)
    if before is None or after is None:
        return {}
    return {"migrates": before.generation != after.generation}


def proposals_json(state: Governed, *, whole: bool = False) -> list[dict[str, Any]]:
    """Lists the proposals to decide; with `whole`, also closed ones and those that have grown."""
    listed = state.proposals if whole else open_proposals.undecided(state, wall_ms())
    return [proposal_json(state, proposal) for proposal in listed]


def awaits(state: Governed, governor: KeyPair) -> bool:
    """Whether a charter has an open proposal that a governor has not signed or objected to."""
    me = governor.public_key
    return any(
        me in state.current.governors and me not in (*proposal.signers, *proposal.objections)
        for proposal in open_proposals.undecided(state, wall_ms())
    )


async def forked_from(session: Session, state: Governed) -> Governed | None:
    """Returns the charter that this one was forked from, or None if there is none to be found."""
    for each in await versions_of(session, state) if state.in_force else ():
        if each.charter is not None and (left := each.charter.origin.charter_id):
            found = Governed(await find(session, left), left)
            return found if found.in_force else None
    return None


async def dashboard_json(session: Session, data_dir: Path) -> dict[str, Any] | None:
    """Returns the dashboard's view of the user's default charter, or else of the node's charter.

    "holds" and "proposals" are as `p2pnet charter show` and `p2pnet proposals` print them, and
    "words" has labels for their keys. Returns None if there is no charter.
    """
    try:
        charter_id = await default_id(session, data_dir)
    except UsageError:
        served = await pinned(session)
        if served is None:
            return None
        charter_id = served["id"]
    if _is_service(state := await _find_list(session, charter_id)):
        return None
    holds = charter_json(state) if state.in_force else None
    return {"holds": holds, "proposals": proposals_json(state), "words": WORDS}


# Deciding


async def begin(
    session: Session,
    founder: KeyPair,
    name: str,
    governors: Sequence[bytes],
    threshold: int,
    **more: Any,
) -> dict[str, Any]:
    """Proposes a new charter, and returns its first version as a proposal.

    For `more`, see `p2pnet.community.charters.charter_actions.begin`.
    """
    signed = charter_actions.begin(name, governors, threshold, founder, wall_ms(), **more)
    lists = ListStore()
    lists.add(signed)
    first = open_list_or_proposal(signed)
    await publish(session, signed)
    state = Governed(lists, first.service_id)
    as_new = {"changes": changes_json(None, first), "warnings": risks(first)}  # even if in force
    return proposal_json(state, first) | as_new


async def propose(
    session: Session,
    governor: KeyPair,
    charter_id: str,
    changes: Changes,
    *,
    why: str = "",
    lapse_ms: int = charters.LAPSE_MS,
    mix_changes: open_proposals.MixRequest | None = None,
) -> dict[str, Any]:
    """Proposes a change and signs it. Returns the proposal.

    The governor withdraws from the open proposals that `mix_changes` corrects. If nothing is left
    to propose, the newest of those is returned.

    Args:
        mix_changes: applied to the newest mix, which may have changed since the caller read it.
    """
    state = await find_charter(session, charter_id)
    of_mix, named = mix_changes or ({}, {})
    corrected = open_proposals.corrected(state, governor.public_key, named, wall_ms())
    if of_mix:
        weights = open_proposals.changed_mix(charters.mix_of(state.terms), of_mix)
        changes = replace(changes, datasets=tuple(weights), weights=weights)
    if corrected and not state.is_changed_by(changes):
        return await _object(session, governor, state, corrected, why or CORRECTED)
    if state.community is not None:
        changes = await with_revocations(session, state.community, changes)
    signed = state.propose(governor, changes, wall_ms(), why=why, lapse_ms=lapse_ms)
    if corrected:  # first, so that no failure leaves both open
        await _object(session, governor, state, corrected, CORRECTED)
        state = Governed(state.lists, charter_id)
    return await _publish_signature(session, governor, state, signed)


async def _publish_signature(
    session: Session, governor: KeyPair, state: Governed, signed: records_pb2.SignedService
) -> dict[str, Any]:
    """Publishes a proposal that this governor has just signed, and returns it."""
    proposal = open_list_or_proposal(signed)
    row = proposal_json(state, proposal)
    if (after := Community.of(proposal)) and (before := state.community):
        await warn_before_handover(session, governor.peer_id, before, after)
        await keep_revocations(session, governor, before, after)
        if after.is_private and not before.is_private:
            await seat_present_members(session, governor, before, after)
    _warn_of_displaced(state, proposal)
    await publish(session, signed)
    return row


def _warn_of_displaced(state: Governed, proposal: Service) -> None:
    others = (each for each in state.proposals if each.payload != proposal.payload)
    kept = newest_per_governor([proposal, *others]) if missing_signatures(proposal) else []
    for each in open_proposals.displaced_by(state, proposal, wall_ms()):
        if each in kept:
            text = "%s is open too: when one is decided, the other must be proposed again"
        else:
            text = "this displaces %s, which must be proposed again"
        logger.warning(text, _title(state, each))


async def sign(
    session: Session,
    governor: KeyPair,
    charter_id: str,
    proposal: str,
    fingerprints: Sequence[str] = (),
    review: Callable[[Governed, records_pb2.Release], Awaitable[dict[str, Any]]] | None = None,
) -> dict[str, Any]:
    """Signs a proposal, given a prefix of its id or else the only open one. Returns it.

    `review` is called with a new release after it is verified, and returns more keys of the result.

    Raises:
        UnconfirmedError: `fingerprints` lacks a key that a community's proposal adds.
        ForgedError: its release has other weights than it states. Nothing is signed.
    """
    state = await find_charter(session, charter_id)
    found = state.find(proposal) if proposal else state.only_open(wall_ms())
    signed, more = state.sign(found.signed, governor, wall_ms()), dict[str, Any]()
    if governor.public_key not in found.signers:
        await check_fingerprints(session, governor, state.community, found, fingerprints)
        release = found.release
        if release is not None and all(each.release != release for each in state.in_force):
            await _check_release(session, state, release)
            more = {} if review is None else await review(state, release)
    return await _publish_signature(session, governor, state, signed) | more


async def _check_release(session: Session, state: Governed, release: records_pb2.Release) -> None:
    """A rollback's origin was verified when it was first decided, and may be gone by now."""
    from p2pnet.community.releases.releases import check_kept, check_proposed

    earlier: list[NumberedRelease] = []
    with suppress(NotFoundError):
        earlier = await find_releases(session, state.charter_id)
    if same := [each.number for each in earlier if each.release == release]:
        await check_kept(session, state.charter_id, same[0])
    else:
        await check_proposed(session, release, state.community)


async def oppose(
    session: Session, governor: KeyPair, charter_id: str, proposal: str, why: str
) -> dict[str, Any]:
    """Publishes an objection to a proposal. Returns the updated proposal.

    A signer withdraws from it, and from its other versions, which would otherwise take its place.
    """
    state, me = await find_charter(session, charter_id), governor.public_key
    found = state.find(proposal)
    is_signed = found in open_proposals.signed_by(state, me, wall_ms())
    others = open_proposals.versions_of(state, me, found, wall_ms()) if is_signed else []
    return await _object(session, governor, state, [found, *others], why)


async def _object(
    session: Session, governor: KeyPair, state: Governed, proposals: Sequence[Service], why: str
) -> dict[str, Any]:
    """Objects to proposals, also in `state.lists`. Returns the first one, updated."""
    updated = [charter_actions.oppose(each.signed, governor, why) for each in proposals]
    for each, signed in reversed(list(zip(proposals, updated, strict=True))):
        await publish(session, signed)
        state.lists.add(signed)
        if governor.public_key in each.signers:
            logger.warning("you have withdrawn your signature of %s", _title(state, each))
    return proposal_json(Governed(state.lists, state.charter_id), open_list_or_proposal(updated[0]))


async def begin_fork(
    session: Session,
    founder: KeyPair,
    left: Governed,
    network: NetworkInfo,
    origin: records_pb2.Origin,
) -> dict[str, Any]:
    """Like `begin`, for the copy of a network.

    Args:
        left: the original's charter, whose terms are kept.
        origin: the fork's provenance.
    """
    last, datasets = left.current, tuple(left.terms.datasets)
    changes = Changes(access=left.access, datasets=datasets, networks=(network.network_id,))
    return await begin(
        session, founder, network.name, [founder.public_key], 1, why=f"fork of {last.name}",
        changes=changes, origin=origin, previous=sha256(last.payload),
    )  # fmt: skip


def origin_of(
    charter_id: str, network: NetworkInfo, step: int, credits: Sequence[Mapping[str, Any]]
) -> records_pb2.Origin:
    """Builds a fork's provenance. `credits` are as from `p2pnet credits`, largest first."""
    most = sorted(credits[: charters.CREDITS_MAX], key=lambda row: str(row["peer_id"]))
    names = ("peer_id", *COUNTS)
    return records_pb2.Origin(
        charter_id=charter_id,
        network_id=network.network_id,
        step=step,
        credits=[log_pb2.Credit(**{name: row[name] for name in names}) for row in most],
    )


def governed_network(state: Governed) -> str:
    """Returns the id of a charter's main network; raises UsageError if that is ambiguous."""
    if state.release is not None:
        return state.release.of
    if len(state.current.networks) == 1:
        return state.current.networks[0]
    raise UsageError(f"which network of {state.current.name}? Name it with --of NETWORK")
