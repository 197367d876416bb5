"""The story of docs/community/corrections.md, on real nodes and in a browser at a phone's width.

After one `join --dashboard` on each machine, everything is done in the page. Ann founds a community
and imports a model. Bob joins, and contributes corrections, a guest's suggestion and a spreadsheet.
Ann leaves out a wrong row, trains, compares and releases, and Bob downloads the release. He becomes
the second governor, and signs the rollback.

Environment variables change how it is told:

    P2PNET_STORY_MODEL        the real model, one of those that the page suggests
    P2PNET_STORY_WIDTH        phone or desktop
    P2PNET_STORY_SCREENSHOTS  a folder for a picture of each step
    P2PNET_TEST_BROWSER       see browser.py
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from browser import open_page
from corrections_story import FACTS, Story
from mock_hub import MockHub
from mock_hub import mock_hub as mock_hub
from objective_jobs import write_model
from swarm import Swarm

SMOL = "HuggingFaceTB/SmolLM2-135M-Instruct"


# The tiny model's weights are random, so it gets shorter facts, more training, and no rehearsal.
TINY_REPLIES = {"a": "10", "b": "32", "c": "54", "d": "76", "e": "z8"}  # only digits make a task
TINY_FACTS = [(letter * 24, reply, reply) for letter, reply in TINY_REPLIES.items()]
TINY_SETTINGS = {"LoRA adapter": "r=16,lr=0.005", "epochs": "120", "Rehearsed": "0"}


@pytest.mark.more
def test_a_tiny_model_learns_a_members_corrections(tmp_path: Path, mock_hub: MockHub) -> None:
    model = write_model(tmp_path / "model")
    (model / "generation_config.json").write_text('{"do_sample": false}')
    mock_hub.push(SMOL, {file.name: file.read_bytes() for file in model.iterdir()})
    with Swarm(tmp_path) as swarm, open_page() as page:
        Story(swarm, page, TINY_FACTS).tell(SMOL, 128, TINY_SETTINGS)


@pytest.mark.more
@pytest.mark.release
def test_smol_learns_a_members_corrections(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm, open_page() as page:
        Story(swarm, page, FACTS).tell(os.environ.get("P2PNET_STORY_MODEL", SMOL), None, {})
