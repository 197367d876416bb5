"""llama.cpp's server, at its defaults and with one thread; driven over a pipe.

    python -m benchmarks.peers.llama_cpp [MODEL | --chat] FILE.gguf

It first converts MODEL, which must have SmolLM2's architecture, to FILE.gguf. Like
`llama-quantize`, it uses Q4_0 with an 8-bit embedding. Without MODEL, it serves FILE.gguf with
little memory, and reports its peak. With --chat, it answers questions with FILE.gguf.
"""

from __future__ import annotations

import http.client
import json
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import gguf
import numpy as np
import psutil
from gguf import GGMLQuantizationType as Type

from benchmarks.peers import control
from p2pnet.language.checkpoints.checkpoint import open_checkpoint

SERVER = "llama-server"
_START_S = 60.0


def write_file(model: str, path: Path) -> None:
    """Converts a checkpoint to GGUF and quantizes it."""
    checkpoint = open_checkpoint(Path(model))
    config, words = checkpoint.config, json.loads(checkpoint.files["tokenizer.json"])
    heads = {"q": config["num_attention_heads"], "k": config["num_key_value_heads"]}
    writer = gguf.GGUFWriter(path, "llama")
    writer.add_context_length(config["max_position_embeddings"])
    writer.add_embedding_length(config["hidden_size"])
    writer.add_block_count(config["num_hidden_layers"])
    writer.add_feed_forward_length(config["intermediate_size"])
    writer.add_head_count(heads["q"])
    writer.add_head_count_kv(heads["k"])
    writer.add_layer_norm_rms_eps(config["rms_norm_eps"])
    writer.add_rope_freq_base(config["rope_theta"])
    vocabulary = sorted(words["model"]["vocab"], key=words["model"]["vocab"].get)
    special = {token["content"] for token in words["added_tokens"]}
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list(vocabulary)
    kinds = gguf.TokenType
    writer.add_token_types(
        [kinds.CONTROL if token in special else kinds.NORMAL for token in vocabulary]
    )
    merges = words["model"]["merges"]  # newer tokenizers write pairs
    writer.add_token_merges([pair if isinstance(pair, str) else " ".join(pair) for pair in merges])
    writer.add_eos_token_id(config["eos_token_id"])
    writer.add_add_bos_token(False)
    writer.add_chat_template(json.loads(checkpoint.files["tokenizer_config.json"])["chat_template"])
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, config["num_hidden_layers"])
    known = {
        gguf_name: name
        for name, (_, gguf_name) in names.mapping.items()
        if checkpoint.shape(f"{name}.weight")
    }
    for theirs, name in known.items():
        array = np.asarray(checkpoint.read(f"{name}.weight"), np.float32)
        if theirs.endswith(("attn_q", "attn_k")):  # GGUF interleaves the pairs that RoPE rotates
            halves = array.reshape(heads[theirs[-1]], 2, -1, array.shape[1])
            array = halves.swapaxes(1, 2).reshape(array.shape)
        kind = Type.F32 if array.ndim == 1 else Type.Q8_0 if theirs == "token_embd" else Type.Q4_0
        writer.add_tensor(f"{theirs}.weight", gguf.quantize(array, kind), raw_dtype=kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def _write(port: int, prompt: list[int], tokens: int) -> dict[str, Any]:
    """Times a greedy completion; raises ConnectionError."""
    asked = {"prompt": prompt, "n_predict": tokens, "temperature": 0}
    began = time.perf_counter()
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=240)) as connection:
        body = json.dumps({**asked, "ignore_eos": True, "cache_prompt": False})
        connection.request("POST", "/completion", body)
        answer = connection.getresponse()
        reply = answer.read()
    # Random weights write invalid UTF-8, which the server refuses only after the last token.
    if answer.status != http.HTTPStatus.OK and b"Failed to parse input" not in reply:
        raise ConnectionError(f"{SERVER} answers with {answer.status}")
    return {"took_s": time.perf_counter() - began}


def _reply(port: int, question: str, tokens: int) -> str:
    """A greedy reply, by the file's chat template."""
    messages = [{"role": "user", "content": question}]
    body = json.dumps({"messages": messages, "max_tokens": tokens, "temperature": 0})
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=240)) as connection:
        connection.request("POST", "/v1/chat/completions", body)
        answer = connection.getresponse().read()
    if b"Failed to parse input" in answer:  # see `_write`
        return ""
    return str(json.loads(answer)["choices"][0]["message"]["content"])


@contextmanager
def _server(path: str, *options: str) -> Iterator[int]:
    """Runs a server; yields its port once it answers."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    address = ["--host", "127.0.0.1", "--port", str(port)]
    server = subprocess.Popen([SERVER, "--model", path, *address, *options])
    try:
        until = time.monotonic() + _START_S
        while time.monotonic() < until:
            with suppress(ConnectionError):
                _write(port, [1], 1)
                break
            time.sleep(0.2)
        yield port
    finally:
        server.kill()
        server.wait()


def main(model: str, path: str) -> None:
    """Executes commands until stdin closes."""
    write_file(model, Path(path))
    with _server(path) as default, _server(path, "--threads", "1") as single:
        control.write_reply(ready=True)
        while command := control.listen():
            port = single if command.get("one_thread") else default
            control.write_reply(**_write(port, command["prompt"], command["tokens"]))


def report_memory(path: str) -> None:
    """Like `main`, with one short KV cache, and no mapped copy of the weights that it repacks."""
    with _server(path, "--ctx-size", "256", "--parallel", "1", "--no-mmap") as port:
        (server,) = psutil.Process().children()
        control.write_reply(ready=True)
        while command := control.listen():
            _write(port, command["prompt"], command["tokens"])
            status = Path(f"/proc/{server.pid}/status").read_text()
            control.write_reply(peak=1024 * int(status.partition("VmHWM:")[2].split()[0]))


def chat(path: str) -> None:
    """Like `main`, for commands with `questions` and `tokens`."""
    with _server(path, "--threads", "1", "--parallel", "1") as port:
        control.write_reply(ready=True)
        while command := control.listen():
            replies = [_reply(port, each, command["tokens"]) for each in command["questions"]]
            control.write_reply(replies=replies)


if __name__ == "__main__":
    if sys.argv[1] == "--chat":
        chat(sys.argv[2])
    elif len(sys.argv) == 2:
        report_memory(sys.argv[1])
    else:
        main(*sys.argv[1:])
