"""A node pauses while its machine is on a metered connection."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest
from homes import Homes
from swarm import START_S, until

from p2pnet.demo.virtual_internet import Internet, missing_requirement
from p2pnet.node.contribution import METERED

pytestmark = pytest.mark.skipif(bool(missing_requirement()), reason=missing_requirement())


@pytest.mark.more
def test_a_node_pauses_while_its_connection_is_metered(tmp_path: Path) -> None:
    """Uses separate namespaces, as a lone node never pauses. A script fakes NetworkManager."""
    answer_file, program = tmp_path / "metered", tmp_path / "bin" / "busctl"
    answer_file.write_text("u 2\n")
    program.parent.mkdir()
    program.write_text(f"#!/bin/sh\ncat {answer_file}\n")
    program.chmod(0o755)
    with Internet() as internet:
        homes = Homes(internet, tmp_path)
        try:
            home, laptop = internet.public(), internet.public()
            homes.bootstrap = homes.join(home)["link"]
            path = f"{program.parent}:{os.environ['PATH']}"
            homes.env = {**homes.env, "P2PNET_DEDICATED": "0", "PATH": path}
            homes.join(laptop)
            me, reported = homes.peer_ids[laptop], homes.processes[laptop]

            def paused() -> bool:
                rows = {row["peer_id"]: row for row in homes.cli(home, "members").json}
                return me in rows and bool(rows[me]["capabilities"]["paused"])

            def reports_metered() -> bool:  # it may first report being busy
                event = json.loads(reported.next_line() or "{}")
                return bool(event.get("reason") == METERED)

            answer_file.write_text("u 1\n")
            until(reports_metered, START_S, "it says why it pauses")
            until(paused, START_S, "others see it")
            answer_file.write_text("u 2\n")
            assert not reports_metered()
        finally:
            homes.end()
