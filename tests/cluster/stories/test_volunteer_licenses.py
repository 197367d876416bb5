"""`p2pnet join` gives a volunteer the licence of the community's model."""

from __future__ import annotations

from pathlib import Path

from objective_jobs import write_model
from swarm import START_S, Swarm, until

from p2pnet.base.owned_files import find_owned_files


def test_join_states_and_saves_the_licence(tmp_path: Path) -> None:
    model = write_model(tmp_path / "tiny")
    (model / "README.md").write_text("---\nlicense: llama3.2\n---\n")
    with Swarm(tmp_path) as swarm:
        founder = swarm.join("--memory", "1GiB")
        link = founder.client.create_community("club")["link"]
        founder.client.import_model(model, name="tiny")
        volunteer = swarm.join(link, "--memory", "1GiB")
        until(lambda: "Built with Llama" in volunteer.process.err, START_S, "the licence is stated")
        (saved,) = (volunteer.data_dir / "licenses").iterdir()
        assert b"Llama 3.2 is licensed under" in saved.read_bytes()
        assert saved in find_owned_files(volunteer.data_dir)
