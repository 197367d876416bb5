"""Published language models on several nodes: import, chat and export."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch
from lazy_imports import lazy_import
from scripted_model import as_published, published, tokenizer_files
from swarm import Node, Swarm, until
from terminal import Terminal

import p2pnet
from p2pnet.errors import UsageError
from p2pnet.graph.memory import host_bytes
from p2pnet.language.checkpoints import hub
from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.language.feedback.saved_examples import SavedExamples
from p2pnet.language.generation.draft_model import DraftModel
from p2pnet.language.import_export import network_of
from p2pnet.language.text.tokenizer import PretrainedTokenizer

openai = lazy_import("openai")

REAL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TOKENS = 60


@dataclass(frozen=True)
class HostedModel:
    """A model placed on three of five nodes."""

    swarm: Swarm
    checkpoint: Path

    def answer(self, *messages: str) -> str:
        """transformers' greedy answer to a conversation."""
        model = as_published(self.checkpoint)
        tokenizer = PretrainedTokenizer(tokenizer_files())
        roles = ("user", "assistant") * len(messages)
        conversation = [
            {"role": role, "content": content}
            for role, content in zip(roles, messages, strict=False)
        ]
        prompt = tokenizer.converse(conversation)
        made: Any = model.generate(
            torch.tensor([prompt]), max_new_tokens=TOKENS, do_sample=False, pad_token_id=0
        )
        decoder = tokenizer.decoder()
        text = "".join(decoder.feed(int(token)) for token in made[0, len(prompt) :])
        return text + decoder.finish()

    def hosts(self) -> list[Node]:
        """The nodes that host its VNodes."""
        rows = self.swarm.cli("status", "lm", "--json", node=self.swarm.nodes[0]).json["vnodes"]
        return [
            node for node in self.swarm.nodes if node.peer_id in {row["peer_id"] for row in rows}
        ]

    def chat(self, message: str, *more: str) -> str:
        """The answer of `p2pnet chat`."""
        given = (*more, "--message", message, "--temperature", "0", "--tokens", str(TOKENS))
        done = self.swarm.cli("chat", "lm", *given, "--json", node=self.swarm.nodes[0])
        return str(done.json["answer"])


@pytest.fixture(scope="module")
def lm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HostedModel]:
    path = tmp_path_factory.mktemp("lm")
    # So that the top tokens win clearly, and differ from each other.
    published(path / "model", scale=4.0)
    graph, _ = network_of(open_checkpoint(path / "model"), "lm")
    needed = host_bytes(graph)
    with Swarm(path) as swarm:
        swarm.grow(5, "--memory", f"{int(needed / 2.2 / 1024)}KiB")
        command = ("import", str(path / "model"), "--name", "lm", "--json")
        *reported, imported = swarm.cli(*command, "--progress", node=swarm.nodes[0]).lines
        assert imported["context"] == 512, imported
        assert reported[-1] == {
            **reported[-1], "event": "stored", "bytes": reported[-1]["total"], "share": 1.0,
            "seconds_left": 0.0,
        }  # fmt: skip
        yield HostedModel(swarm, path / "model")


def test_output_matches_transformers(lm: HostedModel) -> None:
    assert len(lm.hosts()) >= 3
    assert (first := lm.chat("Hello")) == lm.answer("Hello")
    assert lm.chat("And now?", "--continue") == lm.answer("Hello", first, "And now?")


@pytest.mark.more
def test_ctrl_c_clears_the_line_and_ctrl_d_ends_the_chat(lm: HostedModel) -> None:
    given = ("chat", "lm", "--tokens", "5", "--temperature", "0")
    node = lm.swarm.nodes[0]
    window = Terminal(lm.swarm.directory, *given, "--data-dir", str(node.data_dir))
    try:
        window.shows("/keep or /correct")
        window.shows(">")
        window.type("Good")
        window.shows("> Good")
        # Python's readline notices a signal only while it waits for a key.
        chat = psutil.Process(window.process.pid)
        until(lambda: chat.status() == psutil.STATUS_SLEEPING, 30, "waiting for a key")
        window.type("\x03")
        window.shows("(Ctrl-D ends the conversation.)")
        window.type("Hello\r")
        until(lambda: sum(line.startswith(">") for line in window.lines) == 3, 30, "an answer")
        window.type("\x04")
        assert window.process.wait(30) == 0
    finally:
        window.close()


@pytest.mark.more
def test_chat_keeps_and_corrects_replies(lm: HostedModel) -> None:
    node = lm.swarm.nodes[0]

    def saved() -> list[str]:
        examples = SavedExamples(node.data_dir).read().values()
        return [example["completion"][0]["content"] for example in examples]

    given = ("chat", "lm", "--tokens", "5", "--data-dir", str(node.data_dir))
    window = Terminal(lm.swarm.directory, *given)
    try:
        window.shows("Chatting with lm.")
        window.type("/keep\r")
        window.shows("there is no reply yet")
        window.type("Hello\r/correct Good day\r")
        window.shows("Saved in")
    finally:
        window.close()
    assert saved() == ["Good day"]
    assert lm.swarm.cli(*given, "--correct", "Hi").rc == 0
    answer = lm.chat("And now?", "--continue")
    assert answer == lm.answer("Hello", "Hi", "And now?")
    assert lm.swarm.cli(*given, "--keep", "--json").json["example"]
    one_token = ("--message", "Hello", "--tokens", "1", "--temperature", "0", "--json")
    assert lm.swarm.cli("chat", "lm", *one_token, node=node).json["cut_off"]
    assert "was cut off" in lm.swarm.cli(*given, "--keep").sentence()
    assert saved() == ["Hi", answer]
    assert lm.swarm.cli(*given, "--keep", "--message", "Hello").rc == 2


@pytest.mark.more
def test_generation_survives_host_failures(lm: HostedModel) -> None:
    server = lm.swarm.process(
        "api", "--listen", "127.0.0.1:0", "--json", "--data-dir", str(lm.swarm.nodes[0].data_dir)
    )
    url = server.next_event("ready")["base_url"]
    with openai.OpenAI(base_url=url, api_key="none", max_retries=0) as client:
        assert [model.id for model in client.models.list()] == ["lm"]
        stream = client.chat.completions.create(
            model="lm", messages=[{"role": "user", "content": "Tell me"}], temperature=0,
            max_tokens=TOKENS, stream=True, timeout=120,
        )  # fmt: skip
        text, killed = "", False
        for chunk in stream:
            text += chunk.choices[0].delta.content or ""
            if text and not killed:
                killed = True
                victim = next(
                    node for node in reversed(lm.hosts()) if node is not lm.swarm.nodes[0]
                )
                victim.kill()
    assert killed
    assert text == lm.answer("Tell me")
    server.signal(2)
    assert server.wait() == 0


def test_node_serves_the_http_api(lm: HostedModel) -> None:
    origin = "app://notes.example"
    node = lm.swarm.join("--memory", "0", "--api", "127.0.0.1:0", "--allow-origin", origin)
    with openai.OpenAI(base_url=f"{node.ready['api']}/v1", api_key="none", max_retries=0) as client:
        answer = client.chat.completions.create(
            model="lm", messages=[{"role": "user", "content": "Hi"}], temperature=0, max_tokens=9
        )
        listed = client.models.with_raw_response.list(extra_headers={"Origin": origin})
        assert listed.headers["Access-Control-Allow-Origin"] == origin
        (row,) = client.embeddings.create(model="lm", input="It means something. " * 9).data
    with torch.no_grad():
        tokens = PretrainedTokenizer(tokenizer_files()).encode("It means something. " * 9)
        model = as_published(lm.checkpoint)
        output = model(torch.tensor([tokens]), output_hidden_states=True).hidden_states[-1]
    mean = torch.nn.functional.normalize(output[0].mean(0), dim=0)
    assert row.embedding == pytest.approx(mean.tolist(), abs=1e-4)
    assert answer.usage is not None
    assert answer.usage.completion_tokens == 9
    node.leave()


@pytest.mark.more
def test_leaving_host_hands_over_its_vnodes(lm: HostedModel, tmp_path: Path) -> None:
    leaver = next(node for node in reversed(lm.hosts()) if node is not lm.swarm.nodes[0])
    leaver.leave()
    until(lambda: leaver not in lm.hosts(), 30, "its VNodes are elsewhere")
    assert lm.chat("And now?") == lm.answer("And now?")
    output = tmp_path / "exported"
    done = lm.swarm.cli("export", "lm", "--output", str(output), "--json", node=lm.swarm.nodes[0])
    assert done.rc == 0, done
    again, before = map(as_published, (output, lm.checkpoint))
    for (name, param), (_, other) in zip(
        again.named_parameters(), before.named_parameters(), strict=True
    ):
        assert torch.equal(param, other), name
    assert json.loads((output / "config.json").read_text())["model_type"] == "llama"


@pytest.mark.more
def test_repeated_import_finds_the_existing_network(lm: HostedModel) -> None:
    command = ("import", str(lm.checkpoint), "--json", "--name")
    again = lm.swarm.cli(*command, "lm", node=lm.swarm.nodes[0])
    assert again.json["network_id"] in lm.swarm.cli("networks", node=lm.swarm.nodes[0]).out
    other = lm.swarm.cli("import", *command[1:], "lm", "--context", "64", node=lm.swarm.nodes[0])
    assert "a network named 'lm' exists already" in other.sentence()


@pytest.mark.more
def test_an_adapter_for_a_checkpoint_imports_it_once(lm: HostedModel, tmp_path: Path) -> None:
    node = lm.swarm.join("--memory", "1GiB")
    (tmp_path / "text").write_text("Goodbye. " * 60)
    (tmp_path / "My Model").symlink_to(lm.checkpoint)
    given = (str(tmp_path / "My Model"), "--adapter", "r=2", "--data", f"text:{tmp_path / 'text'}")
    for steps in (1, 2):
        done = lm.swarm.cli("train", *given, "--json", node=node).lines[-1]
        assert (done["network"], done["steps"]) == ("my-model-adapter", steps)


@pytest.mark.more
def test_adapter_trains_on_the_imported_model(lm: HostedModel, tmp_path: Path) -> None:
    node = lm.swarm.join("--memory", "1GiB")  # training needs more than inference
    text, output = tmp_path / "text", tmp_path / "adapter"
    text.write_text("Goodbye. " * 60)
    given = ("--adapter", "r=2,lr=0.1", "--data", f"text:{text}", "--epochs", "2", "--json")
    trained = lm.swarm.cli("train", "lm", *given, node=node).lines
    assert trained[-1]["network"] == "lm-adapter"
    assert trained[-1]["steps"] == 2
    assert trained[1]["loss"] < trained[0]["loss"]
    assert lm.swarm.cli("export", "lm-adapter", "--output", str(output), node=node).rc == 0
    assert json.loads((output / "adapter_config.json").read_text())["r"] == 2
    given = ("--message", "Hello", "--temperature", "0", "--tokens", "9", "--json")
    first = lm.swarm.cli("chat", "lm-adapter", *given, node=node).json
    back = lm.swarm.cli("import", str(output), "--base-model", "lm", "--name", "back", node=node)
    assert back.rc == 0, back
    assert lm.swarm.cli("chat", "back", *given, node=node).json == first
    assert lm.chat("Hello") == lm.answer("Hello")


@pytest.mark.more
def test_draft_model_runs_in_the_users_node(
    lm: HostedModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, guesses = lm.swarm.join("--memory", "1GiB"), list[int]()
    draft = DraftModel.draft

    async def counted(*given: Any) -> Any:
        found = await draft(*given)
        guesses.append(len(found))
        return found

    monkeypatch.setattr(DraftModel, "draft", counted)
    with p2pnet.Client(data_dir=node.data_dir) as client:
        client.import_model(lm.checkpoint, name="small", context=256)
        guessed = client.import_model(lm.checkpoint, name="guessed", draft_model="small")
        wanted = lm.answer("Hello")

        def replies() -> bool:
            output = "".join(guessed.chat("Hello", tokens=TOKENS, temperature=0))
            assert output == wanted
            return any(guesses)

        until(replies, 30, "the node has loaded the small model")
    node.leave()


@pytest.mark.alone  # its three nodes and the import keep two cores busy
def test_real_model_answers_sensibly(tmp_path: Path) -> None:
    try:
        path = hub.download(REAL)
    except UsageError as error:
        pytest.skip(f"the model hub cannot be reached: {error}")
    with Swarm(tmp_path) as swarm:
        first, *_ = swarm.grow(3, "--memory", "366MiB")
        done = swarm.cli(
            "import", str(path), "--name", "smol", "--context", "1024", "--json", node=first
        )
        assert done.rc == 0, done
        rows = swarm.cli("status", "smol", "--json", node=first).json["vnodes"]
        assert len({row["peer_id"] for row in rows}) == 3
        given = ("--message", "What is the capital of France?", "--temperature", "0")
        assert "Paris" in swarm.cli("chat", "smol", *given, node=first).out
