"""`recording_node.py FOLDER ARG...` is `p2pnet ARG...`, and saves each update that it computes.

A file is named BASE.TRAINER.SIGNER.npy: a replay's signer is the verifier.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import numpy as np

from p2pnet.base import keys
from p2pnet.cli import main
from p2pnet.rounds.algorithm import outer_step
from p2pnet.rounds.host.round_trainer import RoundTrainer

FOLDER = Path(sys.argv.pop(1))
publish = RoundTrainer.publish


async def record(self: RoundTrainer, base: Any, report: Any, update: bytes, stored: Any) -> Any:
    signed = await publish(self, base, report, update, stored)
    start, signer = base.start, keys.peer_id_of(signed.public_key)
    values = list(outer_step.parameter_changes(start.graph, start.states, update))
    name = f"{report.start_digest.hex()[:16]}-{report.steps}.{report.trainer or signer}.{signer}"
    with (FOLDER / name).open("wb") as file:
        np.save(file, np.concatenate(values))
    (FOLDER / name).replace(FOLDER / f"{name}.npy")
    return signed


RoundTrainer.publish = record
main()
