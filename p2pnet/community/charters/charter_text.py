"""Formats charters and proposals for people."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from p2pnet.base.clock import date_text
from p2pnet.base.text import counted
from p2pnet.base.units import format_size

_ROLES = {"trusted": "trusted node", "governors": "governor"}


def proposal_text(row: dict[str, Any]) -> Iterator[str]:
    until = f", until {date_text(row['lapses_at_ms'])}" if row["stage"] == "open" else ""
    yield f"{row['id']}  {row['stage']}{until}{': ' if row['why'] else ''}{row['why']}"
    yield from changes_text(row["changes"], row.get("names"))
    if number := row.get("release_number"):
        verb = "is" if row["stage"] == "decided" else "would be"
        yield f"    the current release {verb} {row['name']}@v{number}"
    if row.get("migrates") and row["stage"] == "open":
        yield "    every network then continues from its last commit, with only those of --keep"
    for dataset_id, dataset in row.get("data", {}).items():
        yield from _dataset_text(dataset_id, dataset)
    yield from (f"    {warning}" for warning in row.get("warnings", ()))
    if row["missing"] and row["stage"] != "withdrawn":
        yield from (f"    deciding it displaces {title}" for title in row.get("displaces", ()))
        yield f"    {row['missing']}"
    for governor, why in row["objections"].items():
        has_withdrawn = row["stage"] == "withdrawn" and governor == row["proposer"]
        verb = "has withdrawn it" if has_withdrawn else "objects"
        yield f"    {key_text(governor, row.get('names', {}))} {verb}: {why}"
    yield from (f"    {line}" for line in migrated_text(row.get("migrated") or ()))


def migrated_text(rows: Iterable[dict[str, Any]]) -> Iterator[str]:
    for row in rows:
        if row["network_id"] is None:
            yield f"{row['name']} cannot continue, since no online node has its weights"
        else:
            step = f" from step {row['step']}" if row["step"] else ""
            job = ", and its job goes on" if row["resumed"] else ""
            yield f"{row['name']} continues{step} as {row['network_id']}{job}"


def key_text(peer_id: str, names: Mapping[str, str]) -> str:
    return f"{names[peer_id]} ({peer_id})" if peer_id in names else peer_id


def _dataset_text(dataset_id: str, row: dict[str, Any] | None) -> Iterator[str]:
    from p2pnet.data.dataset_json import author_text, count_of

    if row is None:
        yield f"    no online trusted node has {dataset_id}, so it cannot be read now"
        return
    count = counted(*count_of(row))
    size = format_size(row["size_bytes"])
    yield f"    {row['name'] or dataset_id}: {count}, {size}, contributed by {author_text(row)}"
    command = "preview MODEL" if "tokens" in row else "read"
    yield f"      read it: p2pnet data {command} {dataset_id}"


def changes_text(changes: dict[str, Any], names: Mapping[str, str] | None = None) -> Iterator[str]:
    """Describes the changed terms. `names` are a community's; None for a plain charter."""
    from p2pnet.community.charters.charters import WORDS

    for what, change in changes.items():
        is_, would_be = change["is"], change["would_be"]
        if names is not None and what in _ROLES:
            for verb, some, others in (("remove", is_, would_be), ("add", would_be, is_)):
                for key in sorted({*(some or ())} - {*(others or ())}):
                    yield f"    {verb} the {_ROLES[what]} {key_text(key, names)}"
        elif names is not None and what == "owners" and change == changes.get("governors"):
            continue
        elif what == "private" and is_ is False:
            yield (
                "    make the community private, for good: its present members get seats, and new "
                "machines need an invitation"
            )
        elif isinstance(is_, list) and isinstance(would_be, list):
            for sign, some, others in (("-", is_, would_be), ("+", would_be, is_)):
                for item in some:
                    if item not in others:
                        yield f"    {WORDS.get(what, what)} {sign} {item}"
        else:
            text = _size_text if what == "member_data_bytes" else value_text
            yield f"    {WORDS.get(what, what)}: {text(is_)} -> {text(would_be)}"


def terms_text(row: Mapping[str, Any]) -> Iterator[str]:
    """Describes a charter's terms, other than its governors and trusted nodes."""
    from p2pnet.community.charters.charters import WORDS

    plain = "train", "infer", "export", "datasets", "release", "networks"
    is_private = row.get("private", False)
    texts = {what: term_text(what, row[what], is_private=is_private) for what in plain}
    if "trusted" in row:
        mix = {each.partition("#")[0]: each for each in (*row["datasets"], *row["weights"])}
        texts["datasets"] = ", ".join(mix.values()) or "what governors register"
        texts["member_data_bytes"] = format_size(row["member_data_bytes"])
        texts |= {what: row[what] for what in ("check", "verifiers")}
        texts |= {what: value_text(row[what]) for what in ("sample_registered", "private")}
    yield from (f"{WORDS.get(what, what)}: {text}" for what, text in texts.items())


def _size_text(size_bytes: int | None) -> str:
    return "none" if size_bytes is None else format_size(size_bytes)


def term_text(what: str, value: Any, *, is_private: bool = False) -> str:
    """Formats one term of a charter for people."""
    if is_private and value == "anyone":
        return "any invited member"
    if what in ("train", "infer", "export") and value != "anyone":
        return ", ".join(["the governors", *([] if value == "owner" else value)])
    return "any data" if what == "datasets" and not value else value_text(value)


def value_text(value: Any) -> str:
    if isinstance(value, dict):  # a release
        text = f"{value['name']} ({value['network_id']}), model digest {value['model_digest']}"
        if score := value.get("score"):
            text += f", validation {score_text(score)}"
        return text
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, list):
        return ", ".join(value) or "none"
    return "none" if value is None else str(value)


def score_text(score: Mapping[str, Any], digits: int = 4) -> str:
    accuracy = "" if score["accuracy"] is None else f", accuracy {score['accuracy']:.1%}"
    name = "reward" if "reward" in score else "loss"
    rules = " (by an earlier release's rewards, not comparable)" * ("earlier_rules" in score)
    return f"{name} {score[name]:.{digits}g}{accuracy}{rules}"


def decision_text(row: dict[str, Any]) -> str:
    why = f": {row['why']}" if row["why"] else ""
    return f"{row['decision'][:8]} of {date_text(row['proposed_at_ms'])}{why}"
