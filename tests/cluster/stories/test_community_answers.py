"""On real nodes, a community's name means its release, and prompts reach only who may see them."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from chat_requests import CHAT, TALK, ask_api, served_by
from scripted_model import published
from swarm import START_S, Result, Swarm, until

pytestmark = pytest.mark.more


def test_members_and_visitors_ask_the_community_by_name(tmp_path: Path) -> None:
    published(tmp_path / "model", scale=4.0)
    data = tmp_path / "conversations.jsonl"
    data.write_text((json.dumps({"messages": TALK}) + "\n") * 8)
    with Swarm(tmp_path) as swarm:
        founder = swarm.join("--name", "attic")

        def govern(*args: str) -> Result:
            done = swarm.cli(*args, node=founder)
            assert done.rc == 0, done.err
            return done

        def release(step: int) -> None:
            govern("train", "lm", "--data", str(data), "--epochs", "1", "--batch-size", "8")
            govern("propose", "--release", str(step), "--of", "lm", "--no-compare")

        link = govern("community", "create", "club", "--public", "--json").json["link"]
        govern("import", str(tmp_path / "model"), "--name", "lm", "--train", "*")
        member = swarm.join(link, "--name", "garage")
        assert swarm.cli("chat", "club", *CHAT, node=member).sentence().endswith("use lm")
        release(1)

        visitor = ("--bootstrap", link, "--data-dir", str(tmp_path / "visitor"))
        remote = swarm.cli("chat", "club", *CHAT, *visitor)
        assert "trusted hosts, which see your prompts" in remote.err
        local = swarm.cli("chat", "club", *CHAT, node=member)
        assert "lm-1 runs on this machine" in local.err
        assert local.json == remote.json
        refused = swarm.cli("chat", "club", "--local", *CHAT, *visitor)
        assert "must stay on this machine" in refused.sentence()

        api = swarm.process(
            "api", "--listen", "127.0.0.1:0", "--json", "--data-dir", str(member.data_dir)
        )
        url = api.next_event("ready")["base_url"]
        assert [row["id"] for row in ask_api(url, "/models")["data"]] == ["club", "lm", "lm-1"]

        assert ask_api(url.removesuffix("/v1"), "/readers?model=club")["local"]

        def logprob(model: str) -> float:
            body = {
                "model": model,
                "prompt": "Hi",
                "max_tokens": 1,
                "temperature": 0,
                "logprobs": 1,
            }
            return ask_api(url, "/completions", body)["choices"][0]["logprobs"]["token_logprobs"][0]

        first = logprob("club")
        release(2)
        until(lambda: served_by(member) == ["lm-1", "lm-2"], START_S, "the member follows")
        assert logprob("club") == logprob("lm-2") != first == logprob("club@1")

        assert "only a governor" in swarm.cli("trust", "issue", "attic", node=member).sentence()
        assert "fingerprint" in swarm.cli("trust", "issue", "garage", node=founder).sentence()
        (tmp_path / "credential").write_text(govern("trust", "issue", member.peer_id).out)
        member.process.next_event("community")
        member.leave()
        swarm.join("--credential", str(tmp_path / "credential"), data_dir=member.data_dir)
        registered = [{"peer_id": member.peer_id, "state": "registered"}]
        until(lambda: govern("trust", "list", "--json").json == registered, START_S, "it is known")
        serving = swarm.process("serve", "club", "--json", "--data-dir", str(founder.data_dir))
        assert json.loads(serving.next_line())["peers"] == [member.peer_id]
        govern("trust", "revoke", "garage")
        assert json.loads(serving.next_line())["peers"] == []
        assert "for good" in swarm.cli("trust", "issue", member.peer_id, node=founder).sentence()
