"""`make programs`: runs API clients' quickstarts against two nodes with real models."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path

import pytest
from manual import ROOT
from swarm import Swarm, environment

from p2pnet.errors import UsageError
from p2pnet.language.checkpoints import hub

PYTHON = ROOT / "build" / "programs" / "bin" / "python"
MODELS = {  # and their context lengths
    "smol": ("HuggingFaceTB/SmolLM2-135M-Instruct", "1024"),
    "minilm": ("sentence-transformers/all-MiniLM-L6-v2", "512"),
}


def greedy(model: Path, path: Path) -> Path:
    """A copy of the model with greedy decoding and a repetition penalty as defaults.

    Otherwise some answers never end, which clients of /v1/responses treat as an error.
    """
    shutil.copytree(model, path, copy_function=lambda source, to: Path(to).symlink_to(source))
    advice = path / "generation_config.json"
    if advice.exists():
        settings = json.loads(advice.read_text())
        advice.unlink()
        advice.write_text(json.dumps({**settings, "do_sample": False, "repetition_penalty": 1.2}))
    return path


@pytest.mark.release
def test_quickstarts(tmp_path: Path) -> None:
    if not PYTHON.exists():
        pytest.skip("the programs are not installed: `make programs` installs them, and runs this")
    with Swarm(tmp_path) as swarm:
        first, _ = swarm.grow(2, "--memory", "1GiB")
        for name, (model, context) in MODELS.items():
            try:
                path = greedy(hub.download(model), tmp_path / name)
            except UsageError as error:
                pytest.skip(f"the model hub cannot be reached: {error}")
            # Small models sometimes generate until the context is full.
            done = swarm.cli("import", str(path), "--name", name, "--context", context, node=first)
            assert done.rc == 0, done
        server = swarm.process(
            "api", "--listen", "127.0.0.1:0", "--json", "--data-dir", str(first.data_dir)
        )
        url = server.next_event("ready")["base_url"]
        asked = {
            "OPENAI_BASE_URL": url, "OPENAI_API_KEY": "none",
            "ANTHROPIC_BASE_URL": url.removesuffix("/v1"), "ANTHROPIC_API_KEY": "none",
        }  # fmt: skip
        command = [PYTHON, ROOT / "examples" / "programs.py"]
        done = subprocess.run(command, env=environment(tmp_path, **asked), check=False)
        assert done.returncode == 0
