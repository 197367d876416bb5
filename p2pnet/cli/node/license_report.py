"""Tells a volunteer in `p2pnet join` the licences of the community's models, and saves them."""

from __future__ import annotations

import asyncio
import logging
import threading
from pathlib import Path

from p2pnet.base.core import keep_latest
from p2pnet.base.datadir import write_whole
from p2pnet.base.keys import sha256
from p2pnet.client.query_client import open_query_client
from p2pnet.client.session import Session
from p2pnet.errors import P2PNetError, file_errors
from p2pnet.graph.compiler import from_json
from p2pnet.v1.control_pb2 import FiguresRequest

logger = logging.getLogger(__name__)

LICENSES_EVERY_S = 30.0  # these polls stay on this machine, unless a network is new
LICENSES_BACKOFF_S_MAX = 3600.0
LICENSES_TIMEOUT_S = 300.0
_FIRST_NETWORKS_MAX = 8
_REPORTED_KEYS_MAX = 1024


def report_licenses(data_dir: Path, closed: threading.Event) -> None:
    """Follows the node that runs in a data dir, until `closed` is set. Blocks."""
    report, wait_s = LicenseReport(data_dir), 0.0
    while not closed.wait(wait_s):
        try:
            with open_query_client(data_dir, (), None) as client:
                client.run(report.update(client.session), LICENSES_TIMEOUT_S)
            wait_s = LICENSES_EVERY_S
        except P2PNetError as error:
            logger.info("the models' licences will be read again: %s", error)
            wait_s = min(2 * wait_s + LICENSES_EVERY_S, LICENSES_BACKOFF_S_MAX)


class LicenseReport:
    """Reports each licence once, though many networks have the same base model."""

    def __init__(self, data_dir: Path) -> None:
        self._folder = data_dir.expanduser() / "licenses"
        self._reported: dict[str, None] = {}  # the ids of networks and of their files, and lines
        self._has_listed = False

    async def update(self, session: Session) -> None:
        """Covers what this machine trains, and the release or else the networks at its start."""
        community = await session.community()
        if community is None:
            return
        figures = await session.ask_node(FiguresRequest())
        names = {row.network_id: row.network_id for row in figures.rounds}  # by id
        if community.release is not None:  # this name also finds it after a migration
            names[community.release.network_id] = community.community_id
        elif not self._has_listed:
            listed = (await session.networks())[:_FIRST_NETWORKS_MAX]
            names |= {row["network_id"]: row["network_id"] for row in listed}
        for network_id, name in names.items():
            if network_id not in self._reported:
                await self._report(session, name)
                self._remember(network_id)
        self._has_listed = True

    async def _report(self, session: Session, name: str) -> None:
        graph = from_json((await session.status(await session.find(name))).graph)
        if not graph.tokenizer or graph.tokenizer in self._reported:
            return
        # Other nodes need not load these.
        from p2pnet.language.export.provenance import Provenance
        from p2pnet.language.import_export import config_file_of

        provenance = Provenance.of(await config_file_of(session, graph))
        line = provenance.conditions
        if text := provenance.license_text:
            line += f". Its files are copied to {await asyncio.to_thread(self._save, text)}"
        if line and line not in self._reported:
            logger.warning("the community's base model %s", line)
        self._remember(line)
        self._remember(graph.tokenizer)

    def _save(self, text: str) -> Path:
        path = self._folder / f"{sha256(text.encode()).hex()[:16]}.txt"
        with file_errors(f"{path} cannot be written"):
            self._folder.mkdir(exist_ok=True)
        write_whole(path, text.encode())
        return path

    def _remember(self, key: str) -> None:
        keep_latest(self._reported, key, None, _REPORTED_KEYS_MAX)
