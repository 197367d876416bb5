"""Numbers a charter's releases in the order in which governors first decided on them. Sans-I/O.

The numbers follow from the charter's hash chain, so they need no field of their own. A rollback
decides on an earlier release again, and adds no number.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from p2pnet.errors import NotFoundError, UsageError
from p2pnet.records.service import Service
from p2pnet.v1.records_pb2 import Release

_NUMBER = re.compile(r"v([1-9][0-9]{0,8})")


@dataclass(frozen=True, slots=True)
class NumberedRelease:
    """A release as it was last signed. `decision` is the first version of the charter with it."""

    number: int
    release: Release
    decision: Service
    is_current: bool


def number_in(text: str) -> int:
    """The number in a text such as `v3`; 0 for any other text."""
    return int(match[1]) if (match := _NUMBER.fullmatch(text)) else 0


def identity_of(release: Release) -> tuple[bytes | str, str]:
    """What stays the same when a release moves to other trusted nodes."""
    return release.content or release.network_id, release.model_digest


def numbered(versions: Sequence[Service]) -> list[NumberedRelease]:
    """The releases of a charter, oldest first, given its versions, newest first.

    A fork begins again with 1.

    Raises:
        NotFoundError: versions are missing, so that counting would give other numbers.
    """
    own = []
    for version in versions:
        assert version.charter is not None
        if version.release is not None:
            own.append((version, version.release))
        if not version.charter.previous or version.charter.HasField("origin"):
            break
    else:
        raise NotFoundError(
            f"no online peer has all decisions of {versions[0].name}, from which the numbers of "
            "its releases follow: try again when more of its members are online"
        )
    current = identity_of(own[0][1]) if own and own[0][0] is versions[0] else None
    found: dict[object, NumberedRelease] = {}
    for version, release in reversed(own):
        known = found.get(key := identity_of(release))
        number, first = (known.number, known.decision) if known else (len(found) + 1, version)
        found[key] = NumberedRelease(number, release, first, key == current)
    return list(found.values())


def number_of(releases: Sequence[NumberedRelease], release: Release) -> int:
    """The number that a release has, or would get if it were decided next."""
    same = (each.number for each in releases if identity_of(each.release) == identity_of(release))
    return next(same, len(releases) + 1)


def select(releases: Sequence[NumberedRelease], name: str, wanted: str) -> NumberedRelease:
    """The release that `wanted`, a number such as `v3` or a step, means in the charter `name`.

    Raises:
        NotFoundError: there is no such release.
        UsageError: several releases have that step, or `wanted` is neither a number nor a step.
    """
    if not releases:
        raise NotFoundError(f"{name} has released nothing yet: `p2pnet propose --release STEP`")
    if number := number_in(wanted):
        if number > len(releases):
            raise NotFoundError(
                f"{name} has no release {wanted}, since its newest is v{len(releases)}: "
                "`p2pnet releases` lists them"
            )
        return releases[number - 1]
    if not wanted.isdecimal():
        raise UsageError(
            f"{wanted[:40]!r} does not name one release of {name}: give either its number, as in "
            f"{name}@v{len(releases)}, or its step"
        )
    found = [each for each in releases if str(each.release.step) == wanted]
    if len(found) > 1:
        choices = " or ".join(f"{name}@v{each.number} ({each.release.name})" for each in found)
        raise UsageError(f"{name} has {len(found)} releases of step {wanted}: use {choices}")
    if not found:
        steps = ", ".join(dict.fromkeys(str(each.release.step) for each in releases))
        raise NotFoundError(f"{name} has released no step {wanted}, but step {steps}")
    return found[0]
