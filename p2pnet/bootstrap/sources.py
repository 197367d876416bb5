"""Reads bootstrap sources: multiaddrs, links, lists, join commands and hivemind swarms."""

from __future__ import annotations

import os
import random
import re
import shlex
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from importlib import resources, util
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from p2pnet import wiring
from p2pnet.base.installation import install_command
from p2pnet.base.keys import peer_id_bytes
from p2pnet.base.text import decode_text, unwrapped
from p2pnet.bootstrap import introduction, remote
from p2pnet.bootstrap.link import DNSADDR, Link, SwarmLink, is_link, parse_any_link, redacted
from p2pnet.errors import MalformedError, UnreachableError, UsageError, reraised
from p2pnet.net.multiaddr import encode, parse
from p2pnet.platforms import system

if TYPE_CHECKING:
    from p2pnet.bootstrap.introduction import OpenIntroduction

LIST_NAME = "bootstrap_peers.txt"
_CLONE_FILES = (LIST_NAME, "p2pnet/__init__.py", "setup.py")  # these identify a clone
LIST_BYTES_MAX = 1 << 20
PROBLEMS_MAX = 10  # reported per list
REMOTE_MAX = 8  # URLs and /dnsaddr/ names that are read
LISTED_ADDRS_MAX = 1000
HIVEMIND_PREFIX = "hivemind:"
HIVEMIND_ADDRS_MAX = 16  # per hivemind swarm
HIVEMIND_SWARMS_MAX = 4
_STRIPPED = " \t\r\n\u00a0\"',[]"  # whitespace, and the punctuation of JSON and YAML lists
_COMMENT = re.compile(r"(^|\s)#.*")  # does not match in "hivemind:ADDR#NAME"
_COMMAND = re.compile(r"(?:^|[\s/`])p2pnet\s+join(?=\s|$)([^`\n]*)")
_REMOTE = ("http://", "https://", DNSADDR)
_MULTIADDRS = ("/ip4/", "/ip6/", "/dns/", "/dns4/", "/dns6/")
_NO_FILE = (*_MULTIADDRS, HIVEMIND_PREFIX, *_REMOTE)

BOOTSTRAP_LOOKUP: wiring.Hook[
    Callable[[HivemindSource, str, random.Random], Awaitable[list[OpenIntroduction]]]
] = wiring.Hook("bootstrap lookup")


@dataclass(frozen=True, slots=True)
class HivemindSource:
    """A hivemind swarm with introductions of p2pnet nodes."""

    name: str
    """The name under which the p2pnet swarm is published there."""
    addrs: tuple[str, ...]
    """Multiaddrs with /p2p/ of peers of the hivemind swarm."""


@dataclass(frozen=True, slots=True)
class Bootstrap:
    """The parsed bootstrap sources: multiaddrs with /p2p/, and messages for invalid lines."""

    addrs: tuple[str, ...]
    problems: tuple[str, ...] = ()
    hivemind_swarms: tuple[HivemindSource, ...] = ()
    """The hivemind swarms to search for introductions; their names are distinct."""
    remote: tuple[str, ...] = ()
    """URLs and /dnsaddr/ names that have not been read yet, or could not be read."""
    flags: tuple[str, ...] = ()
    """The flags of pasted join commands other than --bootstrap; they have no effect."""
    links: tuple[Link, ...] = ()
    """The communities' links among the sources; their hints are in `addrs` and `remote`."""
    swarm_links: tuple[SwarmLink, ...] = ()
    """Likewise for private swarms."""

    def link(self) -> Link | None:
        """The first invitation, or else link; raises UsageError if their communities differ."""
        ids = list(dict.fromkeys(link.community_id for link in self.links))
        if len(ids) > 1:
            raise UsageError(
                f"these links are of different communities, {ids[0]} and {ids[1]}: give only one"
            )
        return max(self.links, key=lambda link: bool(link.secret), default=None)

    def swarm_link(self) -> SwarmLink | None:
        """The first link of a private swarm; raises UsageError if their secrets differ."""
        if len({link.secret for link in self.swarm_links}) > 1:
            raise UsageError(
                "these links are of different swarms, or one has replaced the other: give only one"
            )
        return next(iter(self.swarm_links), None)


def parse_list(text: str, name: str) -> Bootstrap:
    """Parses a bootstrap list: one source per line, except file paths; # starts a comment.

    Invalid lines are skipped and reported in `problems`.

    Raises:
        MalformedError: a link is damaged. Skipping it would leave a volunteer open to anybody.
    """
    parts: list[Bootstrap] = []
    problems: list[str] = []
    for number, line in enumerate(text.splitlines(), start=1):
        source = _COMMENT.sub("", line)
        if HIVEMIND_PREFIX not in source:
            source = source.split("#", 1)[0]
        if not source.strip(_STRIPPED):
            continue
        try:
            sources, flags = split_command(source)
            parts += [_parse(entry.strip(_STRIPPED)) for entry in sources]
            parts.append(Bootstrap((), flags=flags))
        except (MalformedError, UsageError) as error:
            if any(map(is_link, source.split())):
                raise MalformedError(f"line {number}: {error}") from None
            problems.append(f"{name}, line {number}: {error}; the line is skipped")
    if more := problems[PROBLEMS_MAX:]:
        problems[PROBLEMS_MAX:] = [f"{name}: {len(more)} more lines are skipped"]
    return replace(_merged(parts), problems=tuple(problems))


def split_command(source: str) -> tuple[list[str], tuple[str, ...]]:
    """Extracts the sources and other flags from pasted `p2pnet join` commands.

    Text without such a command is returned as the only source.

    Raises:
        MalformedError: the commands have no source.
    """
    commands = _COMMAND.findall(source.replace("\\\n", " "))
    if not commands:
        return [_as_meant(source)], ()
    sources: list[str] = []
    flags: list[str] = []
    for command in commands:
        try:
            words = iter(shlex.split(command))
        except ValueError:
            raise MalformedError("this command has an unclosed quote") from None
        for word in words:
            flag, _, value = word.partition("=")
            if flag in ("--bootstrap", "--community"):
                sources.append(value or next(words, ""))
            elif is_link(word):
                sources.append(word)
            elif re.fullmatch(r"--[a-z-]{1,32}", flag):
                flags.append(flag)
    if not sources or not all(sources):
        raise MalformedError(
            "this command has no link, and no --bootstrap with a value: copy it again"
        )
    return list(map(_as_meant, sources)), tuple(flags)


def _as_meant(source: str) -> str:
    """Cleans up a pasted multiaddr. A path or URL may end in any character, and stays as it is."""
    addr = unwrapped(source)
    return addr if addr.startswith(_MULTIADDRS) else source


def durable(sources: Sequence[str], found: Bootstrap) -> list[str]:
    """Rewrites sources so that another process can read them again, from any directory.

    A link becomes its hints, so that it is not joined again after `join --forget community`.

    Args:
        found: the result of `read_all` for these sources; its addresses replace a pipe.
    """
    result: list[str] = []
    for source in (part for each in sources for part in split_command(each)[0]):
        path = os.path.abspath(os.path.expanduser(source))
        if is_link(source):
            result += parse_any_link(source).hints
        elif source.startswith(_NO_FILE):
            result.append(source)
        elif path.startswith(("/dev/fd/", "/dev/stdin", "/proc/")) or _is_pipe(path):
            result += found.addrs
        else:
            result.append(path)
    return list(dict.fromkeys(result))


def _is_pipe(path: str) -> bool:
    return os.path.exists(path) and Path(path).is_fifo()


def _parse(source: str) -> Bootstrap:
    """Parses a source that is neither a path nor a command; raises MalformedError, UsageError."""
    if is_link(source):
        link = parse_any_link(source)
        if isinstance(link, SwarmLink):
            return Bootstrap(link.hints, swarm_links=(link,))
        return Bootstrap(link.addrs, remote=link.names, links=(link,))
    if source.startswith(HIVEMIND_PREFIX):
        swarm = parse_hivemind_source(source)
        check_installed()
        return Bootstrap((), hivemind_swarms=(swarm,))
    if source.startswith(DNSADDR):
        encode(source)
        if source.split("/")[3::2] not in ([], ["p2p"]):
            raise MalformedError("only /p2p/PEER_ID may follow /dnsaddr/NAME")
    if source.startswith(_REMOTE):
        if not source.isprintable() or re.match(r"https?://[^/]*@", source):
            raise MalformedError("a URL may have neither control characters nor a password")
        return Bootstrap((), remote=(source,))
    check(source)
    return Bootstrap((source,))


def _merged(parts: Sequence[Bootstrap]) -> Bootstrap:
    return Bootstrap(
        tuple(dict.fromkeys(addr for part in parts for addr in part.addrs))[:LISTED_ADDRS_MAX],
        tuple(problem for part in parts for problem in part.problems),
        _by_name(swarm for part in parts for swarm in part.hivemind_swarms),
        tuple(dict.fromkeys(source for part in parts for source in part.remote)),
        tuple(dict.fromkeys(flag for part in parts for flag in part.flags)),
        tuple(dict.fromkeys(link for part in parts for link in part.links)),
        tuple(dict.fromkeys(link for part in parts for link in part.swarm_links)),
    )


def parse_hivemind_source(source: str) -> HivemindSource:
    """Parses hivemind:MULTIADDR[#NAME].

    Raises:
        MalformedError: invalid, or without /p2p/ in its multiaddr.
    """
    addr, _, name = source.removeprefix(HIVEMIND_PREFIX).partition("#")
    check_hivemind(addr)
    name = name or introduction.MAIN
    introduction.check_name(name)
    return HivemindSource(name, (addr,))


def check_hivemind(addr: str) -> None:
    """Raises MalformedError unless `addr` is a multiaddr with /p2p/; any transport is allowed."""
    encode(addr)
    if addr.split("/")[-2] not in ("p2p", "ipfs"):
        raise MalformedError(f"{addr!r} has no peer id: /p2p/PEER_ID is missing at the end")


def check_installed() -> None:
    """Raises UsageError if hivemind is not installed. Does not import it."""

    if system.NAME == "Windows":
        raise UsageError("hivemind does not run on Windows: use a node on Linux or in WSL for it")
    if util.find_spec("hivemind") is None:
        raise UsageError(f"hivemind is not installed: run `{install_command('hivemind')}`")


def _by_name(hivemind_swarms: Iterable[HivemindSource]) -> tuple[HivemindSource, ...]:
    """Merges the addresses of hivemind sources with the same name, which are one swarm."""
    addrs: dict[str, dict[str, None]] = {}
    for swarm in hivemind_swarms:
        addrs.setdefault(swarm.name, {}).update(dict.fromkeys(swarm.addrs))
    together = [
        HivemindSource(name, tuple(found)[:HIVEMIND_ADDRS_MAX]) for name, found in addrs.items()
    ]
    return tuple(together[:HIVEMIND_SWARMS_MAX])


def check(addr: str) -> None:
    """Raises MalformedError unless `addr` is a TCP multiaddr with a complete /p2p/ peer id."""
    peer_id = parse(addr).peer_id
    if not peer_id:
        raise MalformedError(f"{addr!r} has no peer id: /p2p/PEER_ID is missing at the end")
    kind, size, *rest = peer_id_bytes(peer_id).ljust(2, b"\0")  # a multihash
    if size != len(rest) or kind not in (0x00, 0x12):
        raise MalformedError(f"{peer_id} is not a whole peer id: copy the address once more")


def read(source: str) -> Bootstrap:
    """Reads a source without using the network: URLs and /dnsaddr/ names are left in `remote`.

    Raises:
        UsageError: the source is invalid, or needs hivemind, which is not installed.
    """
    shown = redacted(" ".join(source.split()))
    with reraised(MalformedError, as_=UsageError, prefix=f"--bootstrap {shown}"):
        sources, flags = split_command(source)
        parts = [
            _parse(word) if word.startswith(_NO_FILE) or is_link(word) else _read_file(word)
            for word in sources
        ]
    return replace(merged := _merged(parts), flags=(*flags, *merged.flags))


def _read_file(source: str) -> Bootstrap:
    try:
        with open(os.path.expanduser(source), "rb") as file:
            text = _text_of(file.read(LIST_BYTES_MAX + 1))
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else str(error)
        raise MalformedError(
            f"neither a multiaddr (/ip4/…/tcp/…/p2p/…), a URL nor a readable file ({reason})"
        ) from None
    return parse_list(text, source)


def _text_of(data: bytes) -> str:
    if len(data) > LIST_BYTES_MAX:
        raise MalformedError(f"a list has at most {LIST_BYTES_MAX} bytes")
    return decode_text(data)


def _read_remote(source: str) -> Bootstrap:
    """Reads a URL or a /dnsaddr/; raises UnreachableError and MalformedError."""
    if source.startswith(DNSADDR):
        return parse_list("\n".join(remote.resolve(source)), source)
    text = _text_of(remote.fetch(source, LIST_BYTES_MAX + 1))
    if text.lstrip().startswith("<"):
        raise MalformedError("this is a web page: give the URL of the raw list")
    found = parse_list(text, source)
    names = tuple(name for name in found.remote if name.startswith(DNSADDR))
    if names != found.remote:  # a server must not make this machine request other URLs
        problem = f"{source} names other URLs, which are skipped"
        found = replace(found, remote=names, problems=(*found.problems, problem))
    if not (found.addrs or found.hivemind_swarms or found.remote):
        raise MalformedError(
            f"it lists no peers{''.join(f' ({problem})' for problem in found.problems[:1])}"
        )
    return found


def clone_list() -> Path | None:
    """The bootstrap list of the git clone that contains the working directory, or this code."""
    with suppress(OSError):  # the working directory was deleted or is not accessible
        here = Path.cwd()
        for root in (here, *here.parents, Path(__file__).parents[2]):
            if all((root / file).is_file() for file in _CLONE_FILES):
                return root / LIST_NAME
    return None


def given(sources: Sequence[str]) -> list[str]:
    """Returns `sources`, or those in `$P2PNET_BOOTSTRAP` if it is empty."""
    return list(sources) or [s for s in os.environ.get("P2PNET_BOOTSTRAP", "").split(",") if s]


def read_all(
    sources: Sequence[str], optional: Literal["none", "remote", "all"] = "none"
) -> Bootstrap:
    """Reads the `given` sources; if there are none, a clone's list or else the packaged one.

    An unreadable URL or DNS name is only reported in `problems`, provided there are other peers.

    Args:
        optional: the sources whose failure is always only reported, never raised.

    Raises:
        UsageError: a source is invalid, or all sources are remote and unreadable.
    """
    parts = []
    default = clone_list() or resources.files("p2pnet").joinpath(LIST_NAME)
    for source in given(sources) or [str(default)]:
        try:
            parts.append(read(source))
        except UsageError as error:
            if optional != "all":
                raise
            parts.append(Bootstrap((), (str(error),)))
    wanted = list(_merged(parts).remote)
    failures: dict[str, str] = {}
    for number, source in enumerate(wanted):  # grows during the loop
        try:
            if number >= REMOTE_MAX:
                raise MalformedError(f"only {REMOTE_MAX} URLs and names are read")
            parts.append(_read_remote(source))
            wanted += [name for name in parts[-1].remote if name not in wanted][:REMOTE_MAX]
        except (UnreachableError, MalformedError) as error:
            failures[source] = f"--bootstrap {source}: {error}"
    found = _merged(parts)
    problems = tuple(failures.values())[:PROBLEMS_MAX]
    if problems and optional == "none" and not (found.addrs or found.hivemind_swarms):
        raise UsageError(f"{problems[0]}; check it, or give another source")
    return replace(found, problems=(*found.problems, *problems), remote=tuple(failures))
