"""How a job records the version of the rules by which its reward reads replies. Sans-I/O.

The version is the first line of the reward's text, and a text without one has version 1. A new
field would keep p2pnet 0.3.0 from reading the network's log, which its trusted nodes replicate.
This line is only an unknown reward to them, so they refuse to train the job, and quote the line.
"""

from __future__ import annotations

import re

from p2pnet.base.versions import REWARD_VERSION

FIRST_RELEASES = {1: "0.3.0", 2: "0.4.0", 3: "0.5.0"}  # of p2pnet, for each version
PREFIX_TOKENS_MAX = 8  # a reply length with no room for a sentence asks how replies begin
_VERSION_LINE = re.compile(r"version:([0-9]{1,6})(?: \(.*\))?")


def version_in(line: str) -> int | None:
    """The version that a line such as `version:1` names; None for any other line."""
    found = _VERSION_LINE.fullmatch(line)
    return int(found[1]) if found else None


def split_version(reward: str) -> tuple[int, str]:
    """The version of a job's reward, and its terms."""
    first, _, rest = reward.partition("\n")
    version = version_in(first)
    return (1, reward) if version is None else (version, rest)


def with_version(version: int, terms: str) -> str:
    """The reward that a job records for these terms."""
    if version == 1:
        return terms
    return f"version:{version} (needs p2pnet {FIRST_RELEASES[version]})\n{terms}"


def requires_end(version: int, reply_tokens: int) -> bool:
    """Whether a reply scores 0 if it is cut off, at a reply length of `reply_tokens`.

    Its text may stop at the right number by chance. If that is likelier than a right conclusion,
    rewarding it teaches a model never to finish.
    """
    return version >= 3 and reply_tokens > PREFIX_TOKENS_MAX


def reward_options(reward: str) -> list[str]:
    """The values of `--reward` that score replies as a job's reward does."""
    version, terms = split_version(reward)
    options = terms.split("\n")
    return options if version == REWARD_VERSION else [*options, f"version:{version}"]
