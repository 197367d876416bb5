"""The parts of the view model that describe a member's community. Sans-I/O.

The scripts in `static/` depend on these keys.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from typing import Any

from p2pnet.community.charters.charter_text import changes_text
from p2pnet.community.membership.credits import shares_of
from p2pnet.dashboard.local_view import pick
from p2pnet.data.dataset_json import count_of
from p2pnet.platforms.terminal import command_line
from p2pnet.records.community import Community
from p2pnet.records.member_keys import user_of
from p2pnet.records.release_numbers import numbered
from p2pnet.records.service import Service
from p2pnet.training.quality.comparison_text import QUESTION_KINDS, verdict_of
from p2pnet.v1.gossip_pb2 import MemberRecord

CONTRIBUTORS_MAX = 100

_SHELL_WORD = re.compile(r"\w[\w.-]*")

Row = Mapping[str, Any]


def summary_of(
    community: Community, live: Sequence[MemberRecord], me: str, now_ms: int
) -> dict[str, Any]:
    """Describes a community whose charter is known, given the live members' records."""
    assert community.charter is not None
    names, offers = community.names, {each.peer_id: each.capabilities for each in live}
    return {
        "found": True,
        "name_in_commands": name_in_commands(community),
        "governors": [{"id": key, "name": names.get(key, "")} for key in community.governors],
        "governors_machines": [
            peer
            for peer in sorted(offers)
            if user_of(peer, offers[peer].user) in community.governors
        ],
        "threshold": community.charter.threshold,
        "trusted": [{"id": peer, "name": names.get(peer, "")} for peer in community.trusted],
        **pick(community.access.shown(), "infer export"),
        "mix": list(community.mix.items()),
        "members": sum(each.community == community.community_id for each in offers.values()),
        "may_host": me in offers and community.may_compute(me, offers[me].credentials, now_ms),
    }


def name_in_commands(community: Community) -> str:
    """Returns the community's name, or its id if a shell would interpret the name."""
    return community.name if _SHELL_WORD.fullmatch(community.name) else community.community_id


def join_command(invitation: Row) -> str:
    """The one command that a new member runs, given the result of `p2pnet invite --json`."""
    return command_line("p2pnet", "join", invitation["link"], *invitation["flags"], "--dashboard")


def has_new_data(versions: Sequence[Service]) -> bool:
    """Whether the mix has gained a dataset since the last trained release; newest version first."""
    trained = [each.decision for each in numbered(versions) if each.release.step]
    now, then = Community.of(versions[0]), Community.of(trained[-1] if trained else None)
    return now is not None and any(then is None or each not in then.mix for each in now.mix)


def counts_of(comparison: Row) -> dict[str, Any]:
    """How many questions of each kind two models got right, and whether the new one is worse."""
    rows = [
        pick(comparison[kind], "asked before after") | {"title": title}
        for kind, title in QUESTION_KINDS.items()
        if comparison[kind]["asked"]
    ]
    verdict = verdict_of(comparison) if comparison["worse"] else None
    return {"against": comparison["against"], "rows": rows, "verdict": verdict}


def release_of(release: Row) -> dict[str, Any]:
    """Flattens a release's score. JSON has no infinity, which governors could sign."""
    score = release.get("score") or {"loss": math.nan, "accuracy": None}
    return {
        **pick(release, "name network_id step model_digest"),
        "of": release.get("of"),
        "loss": score["loss"] if math.isfinite(score["loss"]) else None,
        "accuracy": score["accuracy"],
    }


def proposal_of(proposal: Row) -> dict[str, Any]:
    """Splits a proposal of `p2pnet proposals --json` into its release, data and other changes."""
    changes = dict(proposal["changes"])
    datasets = changes.pop("datasets", {"is": (), "would_be": ()})
    before, after = datasets["is"] or (), datasets["would_be"]
    release = changes.pop("release", {}).get("would_be")
    if release and "networks" in changes:  # the release replaces its predecessor in that list
        replaced = proposal["changes"]["release"]["is"] or {}
        implied = {release["network_id"], release["of"], replaced.get("network_id")}
        if {*changes["networks"]["is"]} ^ {*changes["networks"]["would_be"]} <= implied:
            del changes["networks"]
    return {
        "added_governors": _added(changes.get("governors")),
        "added_trusted": _added(changes.get("trusted")),
        **pick(proposal, "id decision why proposer lapses_at_ms signatures missing objections"),
        "release": release and release_of(release),
        "added_data": [each for each in after if each not in before],
        "removed_data": [each for each in before if each not in after],
        "others": [
            *(line.strip() for line in changes_text(changes, proposal.get("names"))),
            *proposal.get("warnings", ()),
        ],
        "migrates": proposal.get("migrates", False),
        **pick(proposal, "title displaces accumulates_for"),
    }


def _added(change: Row | None) -> list[str]:
    return sorted({*change["would_be"]} - {*(change["is"] or ())}) if change else []


def trainers_of(credits: Sequence[Row], me: str) -> dict[str, Any]:
    """Ranks the peers of `community_credits`: the first, and this node wherever it is."""
    shares = zip(credits, shares_of(credits), strict=True)
    ranked = sorted(shares, key=lambda pair: (-pair[1], pair[0]["peer_id"]))
    rows = [
        {
            "id": row["peer_id"],
            "name": row["name"] or "",
            "share": round(share, 4),
            **pick(row, "steps samples replays"),
        }
        for place, (row, share) in enumerate(ranked)
        if place < CONTRIBUTORS_MAX or row["peer_id"] == me
    ]
    return {"rows": rows, "count": len(ranked), "in_rounds": any(row["samples"] for row in credits)}


def datasets_of(
    wanted: Sequence[str], found: Mapping[str, Row], nodes: Mapping[str, str], names: Row
) -> dict[str, dict[str, Any] | None]:
    """Describes datasets by id, with their contributors; None for one that nobody has now.

    Args:
        found: by id, as `p2pnet data list --json` prints them.
        nodes: the peer id of each user's node, by the user's key.
        names: the nodes' display names; "" opts out of the credits.
    """

    def described(dataset: Row) -> dict[str, Any]:
        contributor = nodes.get(dataset["owner"], dataset["owner"])
        name = names.get(contributor)
        count, unit = count_of(dataset)
        return {
            **pick(dataset, "name size_bytes"),
            **(pick(dataset, "excerpt_of") if "excerpt_of" in dataset else {}),
            "author": dataset["owner"],
            "samples": count,
            "unit": unit,
            "by": None if name == "" else {"id": contributor, "name": name or ""},
        }

    return {each: described(found[each]) if each in found else None for each in wanted}
