"""What a charter loses with one governor's key or one trusted node, as sentences. Sans-I/O."""

from __future__ import annotations

from collections.abc import Container, Iterator

from p2pnet.records.community import Community
from p2pnet.records.service import Service

TRUSTED_ENOUGH = 3  # the fewest that keep a majority when one fails


def risks(charter: Service, before: Service | None = None) -> list[str]:
    """Warns of single points of failure; with `before`, only in the terms that have changed."""
    found: list[str] = []
    rule = charter.governors, charter.threshold
    if before is None or rule != (before.governors, before.threshold):
        found += governor_risks(len(charter.governors), charter.threshold)
    if before is None or _trusted(charter) != _trusted(before):
        found += trusted_risks(len(_trusted(charter)))
    return found


def _trusted(charter: Service) -> tuple[str, ...]:
    return community.trusted if (community := Community.of(charter)) else ()


def governor_risks(governors: int, threshold: int) -> Iterator[str]:
    """Warns if one lost key would leave fewer governors than must sign."""
    if threshold >= governors:
        rule = "only one governor" if governors == 1 else f"{threshold} of {governors} governors"
        yield (
            f"With {rule}, one lost key freezes the charter for ever: nothing can be decided, not "
            "even a new governor. Have more governors than must sign, such as 2 of 3: `p2pnet "
            "propose --add-governor WHO --threshold 2`."
        )


def trusted_risks(trusted: int) -> Iterator[str]:
    """Warns if one failed trusted node would stop a community. A plain charter has none."""
    if 0 < trusted < TRUSTED_ENOUGH:
        which = "one trusted node" if trusted == 1 else "two trusted nodes"
        stops = "it is" if trusted == 1 else "either is"
        loses = "its disk" if trusted == 1 else "both disks"
        yield (
            f"With only {which}, training stops while {stops} off, and losing {loses} loses the "
            f"model. With {TRUSTED_ENOUGH}, any one may fail: have people whom you trust join, "
            "then run `p2pnet propose --add-trusted MACHINE`."
        )


def without_key(community: Community, key: str) -> Iterator[str]:
    """Says what follows from deleting a user's key, if it is a governor's."""
    if community.charter is None or key not in community.governors:
        return
    name, others = community.name, len(community.governors) - 1
    if others >= community.charter.threshold:
        yield (
            f"You are a governor of {name}, and cannot sign without your key. The others can "
            "replace you with `p2pnet propose --remove-governor`."
        )
        return
    who = f"one of the {others + 1} governors of {name}, who must all sign"
    yield (
        f"You are {who if others else f'the only governor of {name}'}. Without your key its "
        "charter is frozen for ever: no release, no new data, and no other governor or trusted "
        "node. First back up the key, or hand over with `p2pnet propose --add-governor WHO`."
    )


def without_files(community: Community, node: str) -> Iterator[str]:
    """Says what follows from deleting the files of a node, if it is trusted."""
    if node not in community.trusted:
        return
    name, count = community.name, len(community.trusted)
    if count == 1:
        yield (
            f"This machine is the only trusted node of {name}. Deleting its files ends the "
            "community's work: all releases, networks, training data and credits are lost. First "
            "hand over with `p2pnet propose --add-trusted MACHINE --remove-trusted THIS`, or save "
            "the model with `p2pnet export`."
        )
        return
    after = "nothing can be committed and training stops"
    yield (
        f"This machine is one of the {count} trusted nodes of {name}. Without it "
        f"{after if count < TRUSTED_ENOUGH else 'fewer of them may fail'}, until the governors "
        "replace it, and what only it has stored is lost. First ask them for `p2pnet propose "
        "--remove-trusted THIS --add-trusted MACHINE`."
    )


def while_stopped(community: Community, node: str, alive: Container[str]) -> Iterator[str]:
    """Says what stops with a node, if the `alive` others lack a majority of trusted nodes."""
    trusted = community.trusted
    others = sum(each in alive for each in trusted if each != node)
    if node not in trusted or others > len(trusted) / 2:
        return
    if others:
        yield (
            f"Without this machine, {community.name} has only {others} of its {len(trusted)} "
            "trusted nodes online, which is no majority: nothing can be committed, and training "
            "stops until more are back."
        )
    else:
        yield (
            f"This machine is the only trusted node of {community.name} that is online. Until one "
            "is back, training stops, nobody can download the model or its data, and only members "
            "that have the release get answers."
        )
