"""Writes the Modelfile with which Ollama gives a GGUF file the prompts that it was trained with.

Without one, Ollama takes a similar template of its own, or none. Its templates are written in Go,
so the text between messages is taken from sample conversations that the chat template renders.
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from p2pnet.errors import UsageError
from p2pnet.language.export.ollama_dates import (
    DATE_FIELD,
    go_date_field,
    strftime_fields,
    with_date,
)
from p2pnet.language.export.provenance import Provenance
from p2pnet.language.export.staging import write_beside
from p2pnet.language.models.config_json import CONFIG, parse_object
from p2pnet.language.text.tokenizer import PretrainedTokenizer, Tokenizer

logger = logging.getLogger(__name__)

_PARAMETERS = {
    "temperature": "temperature", "top_p": "top_p", "top_k": "top_k", "min_p": "min_p",
    "repetition": "repeat_penalty",
}  # fmt: skip
_NO_PENALTY = {"repetition": 1.0}  # as in transformers; Ollama's default is 1.1
_MESSAGE = re.compile("p2pnetmessage[0-9]")
_TEMPLATE = """\
{{- if .System }}%(before_system)s{{ .System }}%(after_system)s
{{- else }}%(start)s
{{- end }}
{{- $last := "" }}
{{- range .Messages }}{{ if ne .Role "system" }}
  {{- if eq .Role "assistant" }}%(before_reply)s
  {{- else if eq $last "assistant" }}%(after_reply)s
  {{- else if $last }}{{ "\\n\\n" }}
  {{- end }}
  {{- .Content }}{{ $last = .Role }}
{{- end }}{{ end }}
{{- if ne $last "assistant" }}%(end)s{{ end }}"""


def write_modelfile(
    model: Path, files: Mapping[str, str], *, overwrite: bool = False
) -> Path | None:
    """Writes MODEL.Modelfile beside a chat model's GGUF file; warns if that is impossible."""
    tokenizer = PretrainedTokenizer(files)
    if not tokenizer.converses:
        return None
    try:
        lines = [f'FROM "./{model.name}"', f'TEMPLATE """{_go_template(tokenizer)}"""']
        _warn_of_other_prompts(tokenizer, parse_object(CONFIG, files[CONFIG])["model_type"])
        sampling = {**_NO_PENALTY, **tokenizer.advice}
        lines += [f"PARAMETER {_PARAMETERS[key]} {to:g}" for key, to in sampling.items()]
        if text := Provenance.of(files).license_text:
            lines.append(f'LICENSE """{_quotable(text)}"""')
        return write_beside(model, "Modelfile", "\n".join([*lines, ""]), overwrite=overwrite)
    except (UsageError, OSError) as error:
        logger.warning(
            "%s.Modelfile is not written, so Ollama may use other prompts: %s", model, error
        )
        return None


def _warn_of_other_prompts(tokenizer: Tokenizer, family: str) -> None:
    """Warns of what no Modelfile can prevent."""
    question, bos = [{"role": "user", "content": "?"}], list(tokenizer.text_prefix)
    if family == "gemma4_text" and "<|turn>" not in tokenizer.render(question):
        what = "uses Gemma 4's own chat template instead of this model's"
    elif tokenizer.converse(question)[: len(bos)] != bos:
        what = "begins prompts with a BOS token, which this model's chat template omits"
    else:
        return
    logger.warning("Ollama %s, so its replies may differ from those of `p2pnet api`", what)


def _quotable(text: str) -> str:
    """A Modelfile has no escapes, so a text's quotation marks could end it and begin a command."""
    return text.replace('"', "'")


def _go_template(tokenizer: Tokenizer) -> str:
    """Raises UsageError unless it gives the chat template's prompts."""
    now = datetime.now()
    texts = _texts_around_messages(tokenizer, now.strftime)
    if (with_fields := _with_date_fields(tokenizer, texts, now)) is None:
        logger.warning(
            "Ollama cannot write the date or time as the chat template does, so every prompt will "
            "have that of this export: to change it, edit the Modelfile"
        )
    return _TEMPLATE % {name: _go_actions(text) for name, text in (with_fields or texts).items()}


def _with_date_fields(
    tokenizer: Tokenizer, texts: Mapping[str, str], now: datetime
) -> dict[str, str] | None:
    """The texts with fields for the date; None if the template needs others, or calculates."""
    with suppress(UsageError):
        found = _texts_around_messages(tokenizer, strftime_fields)
        if {name: with_date(text, now) for name, text in found.items()} == texts:
            return found
    return None


def _texts_around_messages(tokenizer: Tokenizer, strftime: Callable[[str], str]) -> dict[str, str]:
    """By their names in `_TEMPLATE`. Raises UsageError if that cannot give the same prompts."""
    bos = b"".join(map(tokenizer.spell, tokenizer.text_prefix)).decode(errors="replace")

    def around(*roles: str) -> list[str]:
        """The texts before, between and after the messages. Ollama adds the BOS token itself."""
        texts = [f"p2pnetmessage{number}" for number in range(len(roles))]
        messages = [{"role": role, "content": texts[at]} for at, role in enumerate(roles)]
        prompt = tokenizer.render(messages, settings={"strftime_now": strftime}).removeprefix(bos)
        if _MESSAGE.findall(prompt) != texts:
            raise UsageError("the chat template omits, repeats or reorders messages")
        return _MESSAGE.split(prompt)

    turn = ("user", "assistant")
    start, end = around("user")
    before_system, after_system, before_reply, after_reply, _ = around("system", *turn, "user")
    later = [before_reply, after_reply, before_reply, after_reply, end]
    if (around(*turn, *turn, "user"), around("system", "user")) != (
        [start, *later],
        [before_system, after_system, end],
    ):
        raise UsageError("the chat template formats a message differently in a longer conversation")
    return {
        "start": start, "before_system": before_system, "after_system": after_system,
        "before_reply": before_reply, "after_reply": after_reply, "end": end,
    }  # fmt: skip


def _go_actions(text: str) -> str:
    return "".join(
        go_date_field(part) if index % 2 else f"{{{{ {_go_string(part)} }}}}"
        for index, part in enumerate(DATE_FIELD.split(text))
    )


def _go_string(text: str) -> str:
    """A literal on one line. Ollama drops unprintable characters from a Modelfile."""
    quoted = json.dumps(text, ensure_ascii=False)
    return "".join(char if char.isprintable() else f"\\U{ord(char):08x}" for char in quoted)
