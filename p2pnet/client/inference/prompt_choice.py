"""Whether a community's hosts may see the prompts that the user's own machine cannot answer.

The choice is in the data dir, so that all of the user's programs share it, also while the node is
off. Until the user has made it, prompts stay on a machine that could run the model, or has run it.

    prompts/COMMUNITY_ID   "local" or "hosts"
    prompts/ID.ran         empty: this machine has run that imported model, or a model of that
                           community
"""

from __future__ import annotations

import asyncio
import logging
import os
from pathlib import Path

from p2pnet.base.datadir import read_whole, write_private
from p2pnet.client.networks import is_pinned
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.errors import ResourceError

logger = logging.getLogger(__name__)

HOW_TO_ALLOW = (
    'fix that, or let other hosts answer by `p2pnet chat --no-local`, or by clearing "Only on '
    'this machine" in the chat page'
)
_LOCAL, _HOSTS = b"local\n", b"hosts\n"
_FILE_BYTES_MAX = 4096


class PromptChoice:
    """The user's choice for one community. Without a community or a folder, nothing is stored."""

    def __init__(self, folder: Path | None, community_id: str) -> None:
        self._folder = folder if community_id.isalnum() else None  # it may come from a peer
        self._community_id = community_id
        self._ran: set[str] = set()  # also if the data dir is read-only

    def read(self) -> bool | None:
        """Whether prompts must stay here; None if the user has not said. Raises ResourceError."""
        if self._folder is None:
            return None
        stored = read_whole(self._folder / self._community_id, _FILE_BYTES_MAX)
        return None if stored is None else stored != _HOSTS  # a damaged file allows nothing

    def choose(self, *, local: bool) -> None:
        """Stores the choice; raises ResourceError."""
        if self.read() != local:
            self._write(self._community_id, _LOCAL if local else _HOSTS)

    def keeps_local(self, network: NetworkInfo, *, could_run: bool) -> bool:
        """Whether a network's prompts must stay here. `could_run`: it fits the node's limits."""
        if (chosen := self.read()) is not None:
            return chosen
        return could_run or self._has_run(self._model_id(network))

    def note_run(self, network: NetworkInfo) -> None:
        """Notes that a network runs here, so that its user now expects that of its successors."""
        for model_id in {self._model_id(network), self._community_id} - self._ran:
            try:
                if not self._has_run(model_id):
                    self._write(f"{model_id}.ran", b"")
            except ResourceError as error:
                logger.warning("other programs cannot tell that prompts stay here: %s", error)
            self._ran.add(model_id)

    def _model_id(self, network: NetworkInfo) -> str:
        """All releases count as one model."""
        return self._community_id if is_pinned(network) else network.network_id

    def _has_run(self, model_id: str) -> bool:
        if model_id in self._ran:
            return True
        return self._folder is not None and os.path.exists(self._folder / f"{model_id}.ran")

    def _write(self, name: str, data: bytes) -> None:
        if self._folder is not None:
            write_private(self._folder / name, data)


async def choice_of(session: Session) -> PromptChoice:
    """The choice for the community that the user's node has joined."""
    return PromptChoice(session.prompt_choices, (await session.policy()).community_id)


async def store_choice(session: Session, local: bool | None) -> None:
    """Stores a `--local` or `--no-local`, if one was given. The caller enforces the former.

    Raises:
        ResourceError: other hosts cannot be allowed, since the data dir is not writable.
    """
    if local is None:
        return
    try:
        await asyncio.to_thread((await choice_of(session)).choose, local=local)
    except ResourceError as error:
        if not local:
            raise
        logger.warning("only this program's prompts are sure to stay here: %s", error)
