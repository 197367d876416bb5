"""`p2pnet community page`: a community's public web page."""

from __future__ import annotations

import logging
from pathlib import Path
from urllib.parse import urlsplit

import click

from p2pnet.base.datadir import write_shared
from p2pnet.cli.options import AnyPath, Command, CommonOptions, Parsed, client_options
from p2pnet.errors import ResourceError, UsageError, file_errors

logger = logging.getLogger(__name__)

PAGE_FILE = "index.html"
SNIFFED_BYTES = 256


def _parse_source(text: str) -> str:
    try:
        url = urlsplit(text)
    except ValueError:
        url = urlsplit("")
    if url.scheme not in ("http", "https") or not url.netloc or "@" in url.netloc or url.query:
        raise UsageError("give a public https:// URL, without a user name, password or query")
    return text


@click.command(cls=Command, example="community page --output site")
@click.option(
    "--output", required=True, type=AnyPath(file_okay=False, path_type=Path), metavar="DIR",
    help="Where to write the page: a new or empty directory, or one with an earlier page.",
)  # fmt: skip
@click.option("--about", default="", metavar="TEXT", help="A sentence on what the model is for.")
@click.option(
    "--source", type=Parsed("url", _parse_source), metavar="URL",
    help="The git repository from which volunteers install p2pnet.",
)  # fmt: skip
@click.option(
    "--dnsaddr", multiple=True, metavar="NAME",
    help="Add a DNS name of yours to the page's link. `p2pnet invite --dnsaddr NAME` prints the "
    "TXT records to publish.",
)  # fmt: skip
@client_options
def page(
    output: Path, about: str, source: str | None, dnsaddr: tuple[str, ...], common: CommonOptions
) -> None:
    """Write a public community's page, for any web host.

    It shows the model, the current job, releases, contributors and how to join. It is one file
    without scripts, and has only trusted nodes' addresses. Run this again to update it; if that
    fails, the earlier page stays.

    JSON: {"file", "link", "scope"}; `scope` is as for `invite`.
    """
    from p2pnet.base.clock import wall_ms
    from p2pnet.dashboard.page.rendering import render
    from p2pnet.dashboard.page.snapshot import READ_VIEW_S, snapshot

    file = output.expanduser().absolute() / PAGE_FILE
    check_replaceable(file)
    with common.query() as client:
        view = client.run(snapshot(client.session, dnsaddr), 2 * READ_VIEW_S)
    html = render(view, wall_ms(), about=about, source=source or "")
    with file_errors(f"{file.parent} cannot be created"):
        file.parent.mkdir(parents=True, exist_ok=True)
    write_shared(file, html.encode())
    link, scope = view["invitation"]["link"], view["invitation"]["scope"]
    if scope != "public":
        logger.warning(
            "the page's link has only %s addresses, so strangers cannot join by it: give a trusted "
            "node a public address (see --announce in `p2pnet join --help-all`)", scope,
        )  # fmt: skip
    lines = [f"Wrote {file}. Copy it to any web host, and run this again to update it."]
    if not source:
        lines.append("It does not say where to get p2pnet: add --source URL.")
    common.print({"file": str(file), "link": link, "scope": scope}, lines)


def check_replaceable(file: Path) -> None:
    """Raises UsageError unless the file is an earlier page, or its directory is new or empty.

    Hidden files do not count, such as `.git`, or the temporary file of a run that was killed.
    """
    from p2pnet.dashboard.page.rendering import GENERATOR

    try:
        if file.is_file() and not file.is_symlink():
            with file.open("rb") as earlier:
                if GENERATOR.encode() in earlier.read(SNIFFED_BYTES):
                    return
        others = [path for path in file.parent.iterdir() if not path.name.startswith(".")]
    except FileNotFoundError:
        return
    except OSError as error:
        raise ResourceError(f"{file.parent} cannot be read: {error.strerror}") from error
    if others:
        raise UsageError(
            f"{file.parent} has other files, such as {min(others).name}: choose a new or empty "
            "directory with --output"
        )
