"""What users do with a charter: look, propose, sign, object.

Results are the dicts that `p2pnet charter ... --json` prints; scripts depend on their keys. The
local node knows what it has seen, so all of it can be read while nobody else is there.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.datadir import read_whole, write_whole
from p2pnet.base.keys import KeyPair, peer_id_of, sha256
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.signed_lists import find, find_all, pinned, publish
from p2pnet.errors import NotFoundError, UsageError
from p2pnet.features.governance import charter_actions
from p2pnet.features.governance.charter_actions import SHORT, Governed, Stage
from p2pnet.features.governance.releases import check_proposed
from p2pnet.records import charter as charters
from p2pnet.records.charter import Changes
from p2pnet.records.list_store import Lists
from p2pnet.records.manifest import is_network_id
from p2pnet.records.proposals import open_any, version_id
from p2pnet.records.service import Service, missing
from p2pnet.v1 import log_pb2, records_pb2

WORDS = {  # where people say it otherwise than JSON
    "train": "may train",
    "infer": "may ask",
    "export": "may have weights",
    "datasets": "trained on",
    "release_key": "release key",
}
FILE = "charter"  # in the data dir: the id of the charter that this user takes part in


def choose(data_dir: Path, charter_id: str) -> None:
    """Verbs that name no charter mean this one from now on."""
    data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_whole(data_dir / FILE, charter_id.encode())


def chosen_id(data_dir: Path, given: str = "") -> str:
    """The charter that a user means; raises UsageError."""
    if given and not is_network_id(given):
        raise UsageError(f"{given[:80]!r} is no charter's id, which has 32 hexadecimal digits")
    known = given or (read_whole(data_dir / FILE, 64) or b"").decode(errors="replace")
    if not is_network_id(known):
        raise UsageError(
            "which charter? `p2pnet charter show ID` chooses one, `p2pnet charter new` begins one"
        )
    return known


# Looking


async def find_charter(session: Session, charter_id: str) -> tuple[Lists, Governed]:
    """A charter and its proposals, as the local node and the DHT know them.

    Raises:
        NotFoundError: nobody knows it.
    """
    lists = await find(session, charter_id)
    seen = Governed(lists, charter_id)
    if not seen.standing and not seen.proposals:
        raise NotFoundError(
            f"nobody who is here knows the charter {charter_id}: check the id, or try again when "
            "others are there"
        )
    return lists, seen


def standing_list(seen: Governed) -> Service:
    """The list that holds; raises NotFoundError if the charter has not begun."""
    if not seen.standing:
        raise NotFoundError(
            f"the charter {seen.charter_id} has not begun: enough of its governors must sign its "
            "first list, see `p2pnet proposals`"
        )
    return seen.standing[0]


# As JSON


def charter_json(seen: Governed) -> dict[str, Any]:
    """What holds, as `p2pnet charter show --json` prints it."""
    last, clash = standing_list(seen), seen.newest.clash
    return {
        "id": seen.charter_id,
        "name": last.name,
        **_decision_json(last),
        **charters.shown(records_pb2.ServiceManifest.FromString(last.payload)),
        "contradiction": None if clash is None else _decision_json(clash),
    }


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
    """By what it changes: {"is", "would_be"}."""
    found = charters.differences(None if was is None else was.payload, service.payload)
    return {key: {"is": before, "would_be": after} for key, (before, after) in found.items()}


def history_json(lists: Sequence[Service]) -> list[dict[str, Any]]:
    """All decisions, the first one first, as `p2pnet charter history --json` prints them."""
    earlier = [*lists[1:], None]
    rows = [
        {"name": it.name, **_decision_json(it), "changes": changes_json(was, it)}
        for it, was in zip(lists, earlier, strict=True)
    ]
    return rows[::-1]


def proposal_json(seen: Governed, proposal: Service) -> dict[str, Any]:
    """As `p2pnet proposals --json` prints it."""
    charter = proposal.charter
    assert charter is not None
    was = seen.standing[0] if seen.standing else None
    return {
        "id": version_id(proposal.payload)[:SHORT],
        "charter": seen.charter_id,
        "name": proposal.name,
        **_decision_json(proposal),
        "stage": str(seen.stage_of(proposal, wall_ms())),
        "lapses_at_ms": charter.lapses_at_ms,
        "missing": missing(proposal),
        "objections": {peer_id_of(key): why for key, why in proposal.objections.items()},
        "changes": changes_json(was, proposal),
    }


def proposals_json(seen: Governed, *, whole: bool = False) -> list[dict[str, Any]]:
    """What governors can sign; `whole`: and what can no longer be decided."""
    rows = [proposal_json(seen, it) for it in seen.proposals]
    return [row for row in rows if whole or row["stage"] == Stage.OPEN]


def awaits(seen: Governed, governor: KeyPair) -> bool:
    """Whether a charter has an open proposal that a governor has not signed or objected to."""
    me = governor.public_key
    return any(
        me in standing_list(seen).governors
        and me not in (*proposal.signers, *proposal.objections)
        and seen.stage_of(proposal, wall_ms()) is Stage.OPEN
        for proposal in seen.proposals
    )


async def left_by_fork(session: Session, lists: Lists, seen: Governed) -> Governed | None:
    """The charter that this one was forked from; None if there is none, or nobody knows it."""
    for each in await find_all(session, lists, seen.standing[0]) if seen.standing else ():
        if each.charter is not None and (left := each.charter.origin.charter_id):
            found = Governed(await find(session, left), left)
            return found if found.standing else None
    return None


async def whole_json(session: Session, data_dir: Path) -> dict[str, Any] | None:
    """What the dashboard shows of the charter that this user takes part in, or else its node.

    {"holds", "proposals", "words"}: as `p2pnet charter show` and `p2pnet proposals` print them, and
    what people call their keys; None: there is no charter.
    """
    try:
        charter_id = chosen_id(data_dir)
    except UsageError:
        served = await pinned(session)
        if served is None:
            return None
        charter_id = served["id"]
    _, seen = await find_charter(session, charter_id)
    if seen.standing and seen.standing[0].charter is None:
        return None  # a service whose governors never change
    holds = charter_json(seen) if seen.standing else None
    return {"holds": holds, "proposals": proposals_json(seen), "words": WORDS}


# Deciding


async def begin(
    session: Session,
    founder: KeyPair,
    name: str,
    governors: Sequence[bytes],
    threshold: int,
    **more: Any,
) -> dict[str, Any]:
    """Proposes a new charter; returns its first list, as a proposal.

    `more`: see `p2pnet.features.governance.charter_actions.begin`.
    """
    signed = charter_actions.begin(name, governors, threshold, founder, wall_ms(), **more)
    lists = Lists()
    lists.add(signed)
    first = open_any(signed)
    await publish(session, signed)
    seen = Governed(lists, first.service_id)
    return proposal_json(seen, first) | {"changes": changes_json(None, first)}  # if it holds, too


async def propose(
    session: Session,
    governor: KeyPair,
    charter_id: str,
    changes: Changes,
    *,
    why: str = "",
    lapse_ms: int = charters.LAPSE_MS,
) -> dict[str, Any]:
    """Proposes a change, and signs it; returns the proposal."""
    _, seen = await find_charter(session, charter_id)
    signed = seen.propose(governor, changes, wall_ms(), why=why, lapse_ms=lapse_ms)
    await publish(session, signed)
    return proposal_json(seen, open_any(signed))


async def sign(
    session: Session, governor: KeyPair, charter_id: str, proposal: str
) -> dict[str, Any]:
    """Signs a proposal, whose id begins so; returns it as it is then.

    Raises:
        ForgedError: it releases other weights than it says; nothing is signed.
    """
    _, seen = await find_charter(session, charter_id)
    found = seen.find(proposal)
    signed = seen.sign(found.signed, governor, wall_ms())
    release = _new_release(seen, found)
    if release is not None and governor.public_key not in found.signers:
        await check_proposed(session, release)
    await publish(session, signed)
    return proposal_json(seen, open_any(signed))


def _new_release(seen: Governed, proposal: Service) -> records_pb2.Release | None:
    """What a proposal releases, unless that holds already."""
    assert proposal.charter is not None
    release = proposal.charter.release
    holds = any(
        version.charter is not None and version.charter.release == release
        for version in seen.standing
    )
    return release if proposal.charter.HasField("release") and not holds else None


async def oppose(
    session: Session, governor: KeyPair, charter_id: str, proposal: str, why: str
) -> dict[str, Any]:
    """Says why a proposal should not be signed; returns it as it is then."""
    _, seen = await find_charter(session, charter_id)
    signed = charter_actions.oppose(seen.find(proposal).signed, governor, why)
    await publish(session, signed)
    return proposal_json(seen, open_any(signed))


async def begin_fork(
    session: Session,
    founder: KeyPair,
    left: Governed,
    network: NetworkInfo,
    origin: records_pb2.Origin,
) -> dict[str, Any]:
    """Begins a charter for a copy of a network, as `begin`.

    Args:
        left: the charter that it was under, whose terms stay.
        origin: where it comes from.
    """
    last = standing_list(left)
    assert last.charter is not None
    changes = Changes(
        access=access_terms(left),
        datasets=tuple(last.charter.datasets),
        networks=(network.network_id,),
    )
    return await begin(
        session, founder, network.name, [founder.public_key], 1, why=f"fork of {last.name}",
        changes=changes, origin=origin, previous=sha256(last.payload),
    )  # fmt: skip


def origin_of(
    charter_id: str, network: NetworkInfo, step: int, credits: Sequence[Mapping[str, Any]]
) -> records_pb2.Origin:
    """What a fork says of where it comes from; `credits`: as `p2pnet credits`, the most first."""
    most = sorted(credits[: charters.CREDITS_MAX], key=lambda it: str(it["peer_id"]))
    names = ("peer_id", "steps", "flops_per_sample", "stored_bytes")
    return records_pb2.Origin(
        charter_id=charter_id,
        network_id=network.network_id,
        step=step,
        credits=[log_pb2.Credit(**{name: row[name] for name in names}) for row in most],
    )


# Releases


def governed_network(seen: Governed) -> str:
    """The id of the network that a charter is about; raises UsageError if it does not say it."""
    last = standing_list(seen)
    assert last.charter is not None
    if last.charter.HasField("release"):
        return last.charter.release.of
    if len(last.networks) == 1:
        return last.networks[0]
    raise UsageError(f"which network of {last.name}? Name it with --of NETWORK")


def access_terms(seen: Governed) -> Mapping[str, str | list[str]]:
    """Who may use the model, as in a spec."""
    charter = standing_list(seen).charter
    assert charter is not None
    return charters.access_of(charter).shown()
