"""The guests' link: its address, secret and expiry, and the file that keeps it across restarts."""

from __future__ import annotations

import re
import secrets
from pathlib import Path
from typing import Annotated

from pydantic import BaseModel, Field, ValidationError

from p2pnet.base.clock import wall_ms
from p2pnet.base.datadir import read_whole, write_private
from p2pnet.errors import UsageError, file_errors
from p2pnet.http_api.http_server import check_browsers_allow
from p2pnet.net.interfaces import machine_ips
from p2pnet.net.multiaddr import in_url

GUEST_LINK_HOURS = 24
GUEST_LINK_HOURS_MAX = 30 * 24
_HOUR_MS = 3_600_000
_LINK_FILE_BYTES_MAX = 4096
_PROXY_URL = re.compile(r"https?://[\w.:\[\]-]{1,100}(/[\w./~-]{0,100})?", re.ASCII)


class GuestAddress(BaseModel):
    """Where guests reach this machine.

    Attributes:
        port: 0 picks a free one.
        proxy_url: the address of a reverse proxy that forwards to it, or "".
    """

    host: str
    port: Annotated[int, Field(ge=0, le=65535)] = 0
    proxy_url: str = ""

    @property
    def host_and_port(self) -> str:
        return f"{in_url(self.host)}:{self.port}"

    def check(self) -> None:
        """Raises UsageError unless a link can have this address."""
        if self.host not in own_hosts():
            raise UsageError("this machine does not have that address: choose one from the list")
        if self.proxy_url and not _PROXY_URL.fullmatch(self.proxy_url):
            raise UsageError("write the proxy's address like https://chat.example.org")
        if not self.proxy_url:
            check_browsers_allow(self.port)
        elif port := re.match(r"https?://[^/]*:(\d+)(/|$)", self.proxy_url):
            check_browsers_allow(int(port[1]))


class GuestLink(GuestAddress):
    """A link, which is valid only in the community in which it was made ("" for none)."""

    token: Annotated[str, Field(min_length=16)]
    community_id: str
    # 0.6.0 stored none.
    expires_at_ms: int = Field(default_factory=lambda: wall_ms() + GUEST_LINK_HOURS * _HOUR_MS)

    @property
    def has_expired(self) -> bool:
        return wall_ms() >= self.expires_at_ms

    @property
    def url(self) -> str:
        """The secret is in the fragment, which no proxy logs."""
        base = self.proxy_url.rstrip("/") or f"http://{self.host_and_port}"
        return f"{base}/#guest={self.token}"

    def qr_code(self) -> str:
        """The QR code of `url`, as a data URI."""
        import segno  # most nodes never have guests

        return segno.make_qr(self.url, error="m").svg_data_uri(light="white", omitsize=True)


class LinkRequest(GuestAddress):
    """What the owner chooses for a new link."""

    hours: Annotated[int, Field(ge=1, le=GUEST_LINK_HOURS_MAX)] = GUEST_LINK_HOURS

    def new_link(self, community_id: str) -> GuestLink:
        return GuestLink(
            **self.model_dump(exclude={"hours"}),
            token=secrets.token_hex(16),
            community_id=community_id,
            expires_at_ms=wall_ms() + self.hours * _HOUR_MS,
        )


def own_hosts() -> list[str]:
    """The IP addresses on which a link can listen, the likeliest first."""
    return [*map(str, machine_ips()), "127.0.0.1"]


class LinkFile:
    """The stored link. Its methods raise ResourceError if the disk fails."""

    def __init__(self, data_dir: Path) -> None:
        # The folder hides the secret from other users, even in a data dir that they can read.
        self._path = data_dir.expanduser() / "guests" / "link.json"

    def read(self) -> GuestLink | None:
        """Raises UsageError if the file is damaged."""
        data = read_whole(self._path, _LINK_FILE_BYTES_MAX)
        if data is None:
            return None
        try:
            link = GuestLink.model_validate_json(data)
        except ValidationError:
            raise UsageError(f"{self._path} is damaged: create a new link") from None
        if "expires_at_ms" not in link.model_fields_set:  # or each restart would extend it
            self.write(link)
        return link

    def write(self, link: GuestLink) -> None:
        write_private(self._path, link.model_dump_json().encode())

    def delete(self) -> None:
        with file_errors(f"{self._path} cannot be deleted"):
            self._path.unlink(missing_ok=True)
