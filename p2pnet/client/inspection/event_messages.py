"""An event as a sentence for people who do not know p2pnet's inside. Pure.

docs/events.md says what the events and their fields mean.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pnet.base.text import printable
from p2pnet.client.inspection.trace import fields_text, value_text

ROUTINE = frozenset(
    {"committed", "decided", "located", "log_learned", "repeated", "round_begun", "round_over"}
)
"""What happens all the time while all is well."""

TROUBLE = frozenset(
    {"clock_apart", "clock_went_back", "condemned", "disputed", "rolled_back", "uncommitted"}
    | {"waiting"}
)
"""What somebody may have to look after."""

_SENTENCES = {
    # Any node
    "member_came": "{peer} is here",
    "member_failed": "{peer} has failed",
    "member_left": "{peer} has left",
    "way": "calls to {peer} are now {how}",
    "paused": "{who} has paused",
    "resumed": "{who} hosts again",
    "neighbours": "the gateway now reaches: {kinds}",
    "service": "version {version} of the service has arrived",
    "clock_apart": "the clock of {peer} is {ahead_s} s ahead, and is ignored",
    "clock_went_back": "this machine's clock is behind its last event",
    # An orchestrator
    "taken_over": "a new orchestrator takes over from {from_host}",
    "recovering": "its VNodes are placed anew",
    "claimed": "an orchestrator has taken it, by claim {epoch}",
    "placed": "all hosts have agreed to claim {epoch}",
    "relocated": "{vnode} has moved from {from_host} to {to_host}",
    "waiting": "there are too few hosts",
    "decided": "step {step} is done",
    "repeated": "step {step} is computed again, to check it",
    "disputed": "{hosts} have different results of step {step}",
    "condemned": "{peer} has lied about step {step}, and is in quarantine",
    "committed": "step {step} is safe",
    "cut_dropped": "the cut of step {step} was not needed",
    "rolled_back": "it returns to step {step}",
    "lanes_moved": "a late copy computes less from step {step} on",
    "copy_lost": "{peer} is gone: the other copies go on from step {step}",
    "round_begun": "{hosts} train apart for {steps} steps, from step {step} on",
    "round_over": "what {counted} have trained apart is put together",
    "left_out": "what {host} has trained apart does not count",
    "uncommitted": "steps after {step} are not safe yet",
    "over": "another peer orchestrates it now",
    "closed": "its owner has ended it",
    # A host or keeper
    "allocated": "{who} hosts {vnodes}",
    "dropped": "{who} no longer hosts {vnodes}",
    "serving": "{who} answers for all of it, as of step {step}",
    "serving_over": "{who} no longer answers for all of it",
    "located": "{vnode} was found on {host}",
    "data_kept": "{who} keeps the training data {name}",
    "log_learned": "entry {slot} of its log has arrived",
    "refused": "{who} has refused an offer of {peer}",
    "stopped": "{vnode} was stopped by a test",
}


def sentence(event: str, fields: Mapping[str, Any], who: str = "this node") -> str:
    """What has happened, with its network first and the reason last; one printable line.

    Args:
        who: whose event it is.
    """
    told = _SENTENCES.get(event, "")
    if event == "refused" and "host" in fields:  # as its orchestrator tells it
        told = "{host} has refused"
    if not told:
        return f"{event.replace('_', ' ')}: {fields_text(fields)}"
    words = _Words({**fields, "who": who})
    if "peer_name" in fields:
        words["peer"] = f"{fields['peer_name']} {words['peer']}"
    if fields.get("vnodes") == []:  # those that live elsewhere are not named
        words["vnodes"] = "copies"
    text = told.format_map(words)
    if network := fields.get("network"):
        text = f"{value_text(network)}: {text}"
    if reason := fields.get("reason"):
        text = f"{text}: {value_text(reason)}"
    text = printable(text)
    return text if network or "peer_name" in fields else text[:1].upper() + text[1:]


class _Words(dict[str, str]):
    """An event's fields as text; an earlier version may not have sent them all."""

    def __init__(self, fields: Mapping[str, Any]) -> None:
        super().__init__({name: _listed(value) for name, value in fields.items()})

    def __missing__(self, name: str) -> str:
        return "?"


def _listed(value: Any) -> str:
    return value_text(value).replace(" ", ", ") if isinstance(value, list) else value_text(value)
