"""Warns if a model cannot learn to end its replies as its chat template does."""

from __future__ import annotations

import logging

import numpy as np

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.language.checkpoints.checkpoint import Checkpoint
from p2pnet.language.models.architecture import Design
from p2pnet.language.text.tokenizer import PretrainedTokenizer

logger = logging.getLogger(__name__)

_NEIGHBOURS = 8  # on each side; reserved tokens have consecutive ids
_SAME_ROW = 0.05  # the distance of two rows, relative to their length
_CURE = "use a --chat-template that ends replies with `eos_token`"


def warn_of_missing_end(tokenizer: PretrainedTokenizer) -> None:
    """Warns if the template ends replies with text that is not an end token."""
    suffix, token = tokenizer.reply_end
    if suffix and token is None:
        logger.warning(
            "the chat template ends replies with %r, which is not a special token of this model, "
            "so training will teach it to write that as text: %s", suffix.split()[0][:40], _CURE,
        )  # fmt: skip


def warn_of_untrained_end(
    tokenizer: PretrainedTokenizer, checkpoint: Checkpoint, graph: CompiledGraph, plan: Design
) -> None:
    """Warns if the frozen LM head has nearly the same row for the end token as for another token.

    Tokens that pre-training never saw get the same gradients, and so end with the same row. No
    hidden state can then make one of them more likely than the others.
    """
    _, token = tokenizer.reply_end
    head = graph.home(graph.head)
    if token is None or not graph.hidden or not graph.is_frozen(head):
        return
    tensor = checkpoint.locate(f"{head}.weight", plan.sources[f"{head}.weight"]).tensor
    ids = range(graph.node(head).param_shapes["weight"][0])
    if token not in ids:
        return
    near = [id for id in ids[max(0, token - _NEIGHBOURS) : token + _NEIGHBOURS + 1] if id != token]
    row, *others = (checkpoint.read(tensor, id) for id in (token, *near))
    if any(np.linalg.norm(other - row) <= _SAME_ROW * np.linalg.norm(row) for other in others):
        logger.warning(
            "the chat template ends replies with %r, which this model was never trained on, so its "
            "answers may not stop, even with an adapter: %s, or import it with --train %s",
            tokenizer.spell(token).decode(errors="replace"), _CURE, head,
        )  # fmt: skip
