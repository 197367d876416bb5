"""`p2pnet generate`: text completion with a language model."""

from __future__ import annotations

import time
from typing import Any

import click

from p2pnet.cli.input_options import local_option, release_option
from p2pnet.cli.options import Command, CommonOptions, FiniteFloat, Integer, client_options, traced
from p2pnet.cli.output import print_generated, print_json


@click.command(cls=Command, example='generate smol --prompt "Once upon a time"')
@click.argument("name")
@click.option("--prompt", required=True, metavar="TEXT", help="The text to continue.")
@click.option(
    "--tokens", type=Integer(1, 1_000_000), default=200, show_default=True, metavar="N",
    help="The maximum number of tokens to generate.",
)  # fmt: skip
@click.option(
    "--temperature", type=FiniteFloat(0, 100), default=0.8, show_default=True, metavar="T",
    help="The sampling temperature: 0 is greedy, 1 samples from the model's distribution, and "
    "higher is more random.",
)  # fmt: skip
@click.option(
    "--top-k", type=Integer(0), default=0, show_default="any", metavar="K",
    help="Sample from the K most likely tokens.",
)  # fmt: skip
@click.option(
    "--seed", type=Integer(0), default=0, show_default=True,
    help="The random seed for sampling. The same seed gives the same text.",
)  # fmt: skip
@local_option
@traced
@release_option
@client_options
def generate(
    name: str, prompt: str, tokens: int, local: bool | None, common: CommonOptions, **sampling: Any
) -> None:
    """Continue a text with a language model.

    The model is either imported, or a byte-level model whose tokens are UTF-8 bytes, with an input
    int64[context] and 256 logits per position (examples/char_transformer.py trains one). When the
    context is full, generation continues from its last half. JSON: {"prompt", "text", "tokens",
    "seconds"}.
    """
    with common.connect() as client:
        network = client.chat_model(name, local=local)
        if where := network.who_answers():
            click.echo(where, err=True)
        started = time.monotonic()
        pieces: list[str] = []
        try:
            for piece in network.generate(prompt, tokens=tokens, **sampling):
                if not common.as_json:
                    print_generated(piece if pieces else prompt + piece)
                pieces.append(piece)
        finally:
            if pieces and not common.as_json:
                click.echo()
        seconds = time.monotonic() - started
    if common.as_json:
        print_json(
            {"prompt": prompt, "text": "".join(pieces), "tokens": tokens, "seconds": seconds}
        )
