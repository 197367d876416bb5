"""Formats events as sentences for people who do not know p2pnet's internals. Sans-I/O.

docs/reference/events.md describes the events and their fields.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

from p2pnet.base.text import printable
from p2pnet.inspection.node_events import fields_text, value_text
from p2pnet.records.manifest import MOVING

ROUTINE = frozenset(
    {"committed", "decided", "located", "log_learned", "repeated", "round_begun", "round_over"}
    | {"downloaded"}
)
"""Events that occur constantly in a healthy swarm."""

TROUBLE = frozenset(
    {"clock_apart", "clock_went_back", "condemned", "disputed", "rolled_back", "uncommitted"}
    | {"referee_faulty", "referees_doubted", "unstable", "waiting"}
)
"""Events that may need an operator's attention."""

_SENTENCES = {
    # Any node
    "member_came": "{peer} has joined",
    "member_failed": "{peer} has failed",
    "member_left": "{peer} has left",
    "way": "calls to {peer} are now {how}",
    "paused": "{who} has paused",
    "resumed": "{who} has resumed",
    "neighbours": "the gateway now reaches: {kinds}",
    "service": "version {version} of the service has arrived",
    "clock_apart": "the clock of {peer} is {ahead_s} s ahead, and is ignored",
    "clock_went_back": "this machine's clock is behind its last event",
    # An orchestrator
    "taken_over": "a new orchestrator takes over from {from_host}",
    "recovering": "its VNodes are being placed again",
    "claimed": "an orchestrator has claimed it, in term {epoch}",
    "placed": "all hosts have accepted the placement of term {epoch}",
    "relocated": "{vnode} has moved from {from_host} to {to_host}",
    "waiting": "there are too few hosts",
    "decided": "step {step} is done",
    "repeated": "step {step} is recomputed for verification",
    "disputed": "{hosts} disagree on the result of step {step}",
    "condemned": "{peer} is quarantined for a wrong result in step {step}",
    "standing_gained": "{peer} has gained standing: a trusted node reproduced its update",
    "referee_faulty": "the trusted node {peer} computes wrongly, and is left out",
    "referee_restored": "the trusted node {peer} computes correctly again",
    "referees_doubted": "trusted nodes contradict most volunteers, so {hosts} are not penalized",
    "unstable": "the job is unstable: rounding alone changes its updates, so use a lower --lr",
    "committed": "step {step} is committed",
    "cut_dropped": "the snapshot of step {step} was not needed",
    "uncompacted": "the log cannot be compacted",
    "rolled_back": "rolled back to step {step}",
    "lanes_moved": "a slow replica gets fewer shards from step {step} on",
    "copy_lost": "{peer} is gone: the other replicas continue from step {step}",
    "round_begun": "{hosts} begin a round of {steps} local steps at step {step}",
    "round_over": "the round is over, with the updates of {counted}",
    "left_out": "the update of {host} is left out of the round",
    "uncommitted": "steps after {step} are not committed yet",
    "over": "another peer orchestrates it now",
    "stored": "nobody uses it, so it is only on disk until it is needed",
    "closed": "its owner has cancelled it",
    # A host or log replica
    "allocated": "{who} hosts {vnodes}",
    "dropped": "{who} no longer hosts {vnodes}",
    "serving": "{who} serves the whole network, as of step {step}",
    "serving_over": "{who} no longer serves the whole network",
    "located": "{vnode} was found on {host}",
    "downloaded": "{who} has downloaded weights or data",
    "data_kept": "{who} stores the dataset {name}",
    "log_learned": "entry {slot} of its log has arrived",
    "refused": "{who} has refused an allocation from {peer}",
    "stopped": "{vnode} was stopped by a test",
}


def sentence(event: str, fields: Mapping[str, Any], who: str = "this node") -> str:
    """Returns an event as one printable line, with its network first and its reason last.

    Args:
        who: the node that reported the event.
    """
    template = _SENTENCES.get(event, "")
    if event == "refused" and "host" in fields:  # as reported by the orchestrator
        template = "{host} has refused"
    if event == "service" and "charter" in fields:  # its version is only a timestamp
        template = "a decision of the governors of {charter} has arrived"
    if event == "closed" and fields.get("reason") == MOVING:
        template = "it has ended"
    if not template:
        return f"{event.replace('_', ' ')}: {fields_text(fields)}"
    words = defaultdict[str, str](lambda: "?")  # for fields that a stored event lacks
    words |= {name: value_text(value, ", ") for name, value in {**fields, "who": who}.items()}
    if "peer_name" in fields:
        words["peer"] = f"{fields['peer_name']} {words['peer']}"
    if fields.get("vnodes") == []:  # the event lists only primaries
        words["vnodes"] = "replicas"
    text = template.format_map(words)
    if network := fields.get("network"):
        text = f"{value_text(network)}: {text}"
    if reason := fields.get("reason"):
        text = f"{text}: {value_text(reason)}"
    text = printable(text)
    return text if network or "peer_name" in fields else text[:1].upper() + text[1:]


def with_names(text: str, names: Mapping[str, str]) -> str:
    """Puts machines' names before their short peer ids in `text`. `names` is keyed by short id."""

    def label(match: re.Match[str]) -> str:
        name = names.get(match[0], "")
        is_labelled = not name or text.endswith(f"{name} ", 0, match.start())
        return match[0] if is_labelled else f"{name} {match[0]}"

    return re.sub(r"…\w{8}", label, text)
