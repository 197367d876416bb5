"""Derives the bootstrap peers and the flags to remember from `join`'s settings."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from p2pnet.base.keys import is_peer_id
from p2pnet.base.text import counted
from p2pnet.bootstrap import sources
from p2pnet.bootstrap.link import Link, SwarmLink, is_swarm_link, parse_link
from p2pnet.cli.node import saved_flags
from p2pnet.cli.node.config_file import DEFAULT, ENVIRONMENT, FLAG, REMEMBERED, Setting
from p2pnet.errors import MalformedError, ResourceError, UsageError
from p2pnet.node.node_config import LimitFlag

logger = logging.getLogger(__name__)


def is_authority(member_source: str) -> bool:
    """Whether a value of --members is an authority's key rather than a file."""
    return is_peer_id(member_source) and not os.path.exists(member_source)


def _community_in(flags: saved_flags.Flags) -> str:
    """The id of the community that saved flags name; "" if none."""
    with suppress(MalformedError):
        return parse_link(str(flags.get("community", ""))).community_id
    return ""


class JoinFlags:
    """The settings of one run of `join`.

    Attributes:
        sources: the bootstrap sources; empty for the default list.
        recalled: the flags taken from the last run.
        link: the link of the community to join, from --community or, once read, from a source.
        swarm_link: once the sources are read, that of the private swarm to join.
        was_public, is_public: whether the node was in a public swarm in its last run, and is now.
        is_undecided: it has only addresses, at which no swarm has answered yet.
    """

    def __init__(
        self,
        settings: Sequence[Setting],
        last_run: saved_flags.Flags,
        bootstrap: Sequence[str],
        link: Link | None,
        data_dir: Path,
    ) -> None:
        self._settings = {setting.key: setting for setting in settings}
        self._data_dir = data_dir
        self._last_run = last_run
        self.link = link
        self._has_left = saved_flags.has_left(self._data_dir)
        self._awaits_link = False
        self.swarm_link: SwarmLink | None = None
        saved: saved_flags.Flags = {}
        with suppress(ResourceError):  # `--forget all` replaces unreadable flags
            saved = saved_flags.read(self._data_dir)
        self._former_community = _community_in(saved)
        self.was_public, self.is_public = "public" in saved, False
        self.is_undecided = False
        leaves_public = self.was_public and not self._settings["public"].value
        changes_swarm = self.changes_community or leaves_public
        if changes_swarm and self._settings["bootstrap"].source == REMEMBERED:
            self._settings["bootstrap"], bootstrap = Setting("bootstrap", (), DEFAULT), ()
        self._bootstrap = sources.given(bootstrap)
        self.sources = [*self._bootstrap, *([str(link)] if link else [])]
        self._clone_list = None if self.sources else sources.clone_list()
        self._peers = sources.Bootstrap(())
        self.recalled = {
            key: each.value for key, each in self._settings.items() if each.source == REMEMBERED
        }

    @property
    def changes_community(self) -> bool:
        """Whether the node enters or leaves a community with this run, and so changes its swarm."""
        if self.link is None:
            return self._former_community not in ("", self._settings["service"].value)
        return self.link.community_id != self._former_community

    @property
    def asks_for_public(self) -> bool:
        """Whether --public is set, and not just remembered."""
        return bool(self._settings["public"].value) and "public" not in self.recalled

    @property
    def needs_restart(self) -> bool:
        """Whether the command line asks for more than a running node can adopt: a link."""
        given = {key for key, each in self._settings.items() if each.source == FLAG}
        with_link = "community" if self.swarm_link is None else "bootstrap"
        if with_link == "bootstrap" and with_link not in given:
            return True  # the link is from a list or the configuration, and so is no request
        return self.changes_community or not given <= {with_link, "data-dir", "json"}

    def set_public(self, is_public: bool) -> None:
        """Notes which kind of swarm the flags have turned out to name."""
        self.is_public, self.is_undecided = is_public, False
        if not is_public:
            self.recalled.pop("public", None)

    def durable_sources(self) -> list[str]:
        """Returns `sources` in a form that can be reread later. Call `read_peers` first."""
        return sources.durable(self.sources, self._peers)

    def read_peers(self) -> sources.Bootstrap:
        """Reads the bootstrap sources, and logs their problems.

        A node that has run before starts even if a list is unreadable, for example before the
        network is up. It knows its former members, and rereads the list later.

        Raises:
            UsageError: a source is invalid, or contains flags that would silently have no effect.
        """
        if self._awaits_link:  # not even the default list, which would be another swarm
            return self._peers
        if "bootstrap" in self.recalled:
            peers = sources.read_all(self.sources, "all")
        else:  # mistakes in newly typed sources are errors
            has_run = os.path.exists(self._data_dir / "peers")
            peers = sources.read_all(self.sources, "remote" if has_run else "none")
        self._peers = peers
        self._check_same_community(peers.links)
        found = peers.link()
        if self.link is None or not self.link.secret:  # `sources` has the link without its secret
            self.link = found
        is_typed = self._settings["bootstrap"].source == FLAG
        if self.link is None:
            self.swarm_link = peers.swarm_link()
        elif is_typed and any(map(is_swarm_link, self._bootstrap)):
            # One in a list, the configuration or the environment may be older than the community.
            raise UsageError(
                f"this node is a member of the community {self.link.community_id}, but the link "
                "is of a swarm: add --forget community to change over, or start a second node "
                "with its own --data-dir"
            )
        for flag in peers.flags:
            setting = self._settings.get(flag.removeprefix("--"))
            if setting is not None and setting.source == DEFAULT:
                raise UsageError(
                    f"{flag} has no effect inside of --bootstrap: run that command itself, or "
                    f"give {flag} as a flag of this one"
                )
        for problem in peers.problems:
            logger.warning("%s", problem)
        return peers

    def _check_same_community(self, links: Sequence[Link]) -> None:
        """Raises UsageError unless the node stays in the community of its last run, if any."""
        joined = _community_in(self._last_run)
        if joined and (others := [link for link in links if link.community_id != joined]):
            raise UsageError(
                f"this node is a member of the community {joined}, but the link is of "
                f"{others[0].community_id}: add --forget community to change over, or start a "
                "second node with its own --data-dir"
            )

    def remember(self, service_id: str) -> None:
        """Stores the flags for the next run. The node must hold the data dir's lock."""
        for setting in self._settings.values():
            # An invitation's link always differs from the remembered one, which has no secret.
            if setting.replaces not in (None, str(self.link)):
                before = saved_flags.as_typed({setting.key: setting.replaces})
                logger.warning(
                    "%s in %s replaces %s of the last run", setting.key, setting.source, before
                )
        try:
            self._write(service_id, self.link)
        except ResourceError as error:
            logger.warning("%s; the next `p2pnet join` needs this run's flags again", error)

    def remember_community(self, link: Link) -> None:
        """Stores the link of a community that is new, or now private; raises ResourceError."""
        self._write("", link)
        self.link, self._awaits_link, self.is_undecided = link, False, False

    def replace_community(self, link: Link, name: str) -> None:
        """Changes the settings for a restart as a member, which then calls `remember`."""
        self._former_community = self.link.community_id if self.link else ""
        self.link, self.recalled, self._clone_list = link, {}, None
        self.swarm_link, self._awaits_link, self.is_undecided = None, False, False
        self._settings["bootstrap"] = Setting("bootstrap", (), DEFAULT)
        self._settings["name"] = Setting("name", name, FLAG)

    def await_link(self) -> None:
        """Changes the settings for a node that has left its community, and runs only for its page.

        It is alone, and stays off at the next plain `join`, unless it joins or founds a community.
        """
        self.link, self.swarm_link, self.sources, self._clone_list = None, None, [], None
        self._has_left = self._awaits_link = True
        self.is_public = self.is_undecided = False
        for key in ("bootstrap", "service", "public"):
            self._settings[key] = Setting(key, (), DEFAULT)
        self.recalled = {}

    def replace_limits(self, limits: Iterable[LimitFlag]) -> None:
        """Changes the settings for a restart with these limits."""
        self.recalled = {}
        for limit in limits:
            if not limit.fixed_by:
                source = FLAG if limit.text else DEFAULT
                self._settings[limit.key] = Setting(limit.key, limit.text, source)

    def _write(self, service_id: str, link: Link | None) -> None:
        flags = {
            key: self._durable(setting, service_id)
            for key, setting in self._settings.items()
            if key in saved_flags.SAVED_KEYS and setting.source in (FLAG, ENVIRONMENT, REMEMBERED)
        }
        # wherever it came from, so that an edited file cannot open a member to anybody's networks
        flags["community"] = link and str(link)
        flags["public"] = self.is_public and link is None  # also without --public
        stays_left = self._awaits_link and link is None
        if stays_left:  # `join` says how to return
            flags["community"] = saved_flags.read(self._data_dir).get("community")
        saved_flags.write(self._data_dir, {key: value for key, value in flags.items() if value})
        if self._has_left and not stays_left:  # else `community leave` has just written the file
            saved_flags.forget_leaving(self._data_dir)
            self._has_left = False

    def _durable(self, setting: Setting, service_id: str) -> object:
        """Returns the value in a form that does not depend on the working directory."""
        values = saved_flags.texts_of(setting.value)
        match setting.key:
            case "service":
                return service_id  # the node stores the manifest itself, so the file may be deleted
            case "bootstrap":
                return sources.durable(self._bootstrap, self._peers)
            case "config":
                return os.path.abspath(str(setting.value))
            case "credential":
                return [os.path.abspath(path) for path in values]
            case "members":
                return [
                    given if is_authority(given) else os.path.abspath(given) for given in values
                ]
        return setting.value

    def notes(self) -> Iterator[str]:
        """Describes the settings that apply although they are not on the command line."""
        if self.recalled:
            shown = self.recalled | ({"community": "LINK"} if "community" in self.recalled else {})
            yield f"Remembered from the last run: {saved_flags.as_typed(shown)}"
            yield "`p2pnet join --forget FLAG` drops one of these, `--forget all` all."
        if self.is_undecided:
            yield "No bootstrap peer has answered. This node is private until a public one does."
        if self._clone_list is not None:
            peers = counted(len(self._peers.addrs), "bootstrap peer")
            yield f"Read {peers} from this clone's {self._clone_list}."
