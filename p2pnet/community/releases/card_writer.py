"""Adds a model card to an exported directory."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from pathlib import Path

from p2pnet.base.datadir import write_shared
from p2pnet.client.connection import with_timeout
from p2pnet.client.release_checks import signed_digest
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.community.releases.model_card import ModelCard
from p2pnet.community.releases.training_summary import summarize
from p2pnet.data.splits import CARD
from p2pnet.errors import NotFoundError, RemoteError
from p2pnet.language.checkpoints.model_files import ADAPTER_CONFIG
from p2pnet.language.export.base_model import base_model_of
from p2pnet.language.export.provenance import Provenance
from p2pnet.language.models.config_json import CONFIG, ENCODERS, POOLING, parse_object

logger = logging.getLogger(__name__)


async def write_card(
    directory: Path,
    session: Session,
    network: NetworkInfo,
    step: int,
    files: Mapping[str, str],
    model_digest: str,
) -> None:
    """Describes the commit of a step. `files` are its network's text files.

    The weights are complete by now, so a log that cannot be read only causes a warning.
    """
    try:
        name, training = await with_timeout(summarize(session, network, step))
    except (RemoteError, NotFoundError) as error:
        logger.warning("%s does not describe the training (%s): export again", CARD, error)
        name, training = network.name, None
    config = parse_object(CONFIG, files[CONFIG])
    is_adapter = (directory / ADAPTER_CONFIG).exists()
    card = ModelCard(
        name=name,
        provenance=Provenance.of(files),
        generates_text=config["model_type"] not in ENCODERS and POOLING not in files,
        model_digest=model_digest,
        adapter_of=base_model_of(network.name, config)[0] if is_adapter else "",
        charter=network.charter.partition("@")[0],
        release_digest=signed_digest(network) if network.charter else "",
        training=training,
    )
    await asyncio.to_thread(write_shared, directory / CARD, card.text().encode())
