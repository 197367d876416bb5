"""Training, evaluation and stored datasets merge no common spellings of a label unasked."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from objective_jobs import Owner, imported

from p2pnet.base.command_advice import UnclearSpellingsError
from p2pnet.errors import UsageError
from p2pnet.training.data.training_data import TrainingData

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.medium]

PIECES = ["K", "Q", "k", "q"]
SPEC = {
    "name": "pieces",
    "inputs": {"x": {"shape": [1]}},
    "nodes": [{"id": "fc", "type": "Linear", "config": {"in_features": 1, "out_features": 4}}],
    "loss": {"id": "loss", "type": "CrossEntropyLoss"},
    "optimizer": {"type": "SGD"},
}


def table(path: Path, labels: list[str], cell: str = "{}") -> str:
    rows = (f"{cell.format(number)},{label}\n" for number, label in enumerate(labels))
    path.write_text("a,label\n" + "".join(rows))
    return str(path)


async def test_a_classifier_keeps_the_classes_that_it_was_given(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = table(tmp_path / "a.csv", PIECES * 3)
    few = table(tmp_path / "b.csv", ["K"] * 30 + ["k", "Q"])
    async with imported(tmp_path) as (swarm, _):
        client = Owner(swarm)
        network = await client.submit(SPEC)
        for refused in (network.samples, lambda ref: client.register_data("a", ref)):
            with pytest.raises(UnclearSpellingsError):
                await refused(file)

        await client.register_data("few", f"{few}#spellings=keep")
        assert (await network.samples("few"))[1].tolist()[-3:] == [0, 2, 1]
        assert (await network.samples(f"{file}#spellings=keep"))[1].tolist() == [0, 1, 2, 3] * 3
        assert (await network.samples(few, held_out=True))[1].tolist()[-3:] == [0, 2, 1]

        merged = await client.submit(SPEC | {"name": "merged"})
        assert (await merged.samples(few))[1].tolist()[-3:] == [0, 0, 1]
        assert "the label 'k' is read as 'K', in 1 row" in caplog.text
        with pytest.raises(UnclearSpellingsError):
            await merged.evaluate(file)
        with pytest.raises(UsageError, match="does not know the labels 'k', 'q'"):
            await merged.evaluate((np.zeros((12, 1), np.float32), PIECES * 3))


async def test_a_task_keeps_the_choice_of_its_registered_table(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    choice, cell = "#columns=a&label=label&task=yes", "note {}"
    file = table(tmp_path / "a.csv", PIECES * 3, cell) + choice
    few = table(tmp_path / "b.csv", ["K", "Q"] * 3 + ["k"], cell) + choice
    async with imported(tmp_path) as (swarm, model):
        client = Owner(swarm)
        with pytest.raises(UnclearSpellingsError):
            await model.fine_tune(file)
        with pytest.raises(UnclearSpellingsError):
            await client.register_data("a", file)
        for name, ref, labels in (
            ("kept", f"{few}&spellings=keep", ("K", "Q", "k")),
            ("merged", f"{file}&spellings=merge", ("K", "Q")),
            ("rare", few, ("K", "Q")),
        ):
            await client.register_data(name, ref)
            assert (await TrainingData(name).table_names(client.session)).classes == labels
        await model.evaluate("rare")
        assert "in 1 record (line 8 of b.csv): the label 'k' is read as 'K'" in caplog.text
