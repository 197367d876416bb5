"""Turns texts and conversations into a model's tokens, and tokens into text."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, Protocol

from p2pnet.data import corpora
from p2pnet.errors import SpecError, UsageError
from p2pnet.features.language.models.config_json import CONFIG, ENCODERS, POOLING, parse_object
from p2pnet.features.language.text import channels
from p2pnet.features.language.text.detokenizer import Decoder, Spelling
from p2pnet.features.language.text.encoding import Encoder, within
from p2pnet.features.language.text.reasoning import THINK, THINK_END
from p2pnet.features.language.text.tool_calls import TAG, TAG_END, TAGGED, CallFormat, with_tools

if TYPE_CHECKING:
    from p2pnet.features.language.text.chat_templates import Template

logger = logging.getLogger(__name__)

MEAN, LAST, FIRST = "mean", "last", "first"
_POOLINGS = {
    "pooling_mode_mean_tokens": MEAN,
    "pooling_mode_mean_sqrt_len_tokens": MEAN,  # the same once its length is 1
    "pooling_mode_lasttoken": LAST,
    "pooling_mode_cls_token": FIRST,
    # as sentence-transformers 5 writes them
    "mean": MEAN,
    "mean_sqrt_len_tokens": MEAN,
    "lasttoken": LAST,
    "cls": FIRST,
}
_RULES = ("single_word", "lstrip", "rstrip", "normalized")
_ADVISED = {  # of generation_config.json
    "temperature": "temperature", "top_p": "top_p", "top_k": "top_k",
    "repetition_penalty": "repetition",
}  # fmt: skip
_NOT_DONE = (
    "min_p", "no_repeat_ngram_size", "bad_words_ids", "suppress_tokens", "begin_suppress_tokens",
    "sequence_bias", "penalty_alpha", "forced_eos_token_id",
)  # fmt: skip
GENERATION = "generation_config.json"
GUESSER = "p2pnet_guesser"  # in that
_TAGS = (THINK, THINK_END, TAG, TAG_END)  # are read from replies, even if they are special tokens
_PROMPT_END_TOKENS = 32  # enough to see whether the prompt has opened a tag


class Tokenizer(Protocol):
    """What a language model's texts are made of.

    Attributes:
        ends: the tokens with which an answer ends.
        writes: whether the model writes texts, and does not only give their embeddings.
        converses: whether it knows conversations, and does not only continue texts.
        advice: how its makers would have it answer, by the names of `Sampling`: temperature, top_p,
            top_k and repetition.
        guesser: the name of a small network that guesses for it, or "".
        pooling: how a text's embedding comes from those of its tokens: their mean, or the first or
            last one; "": in a way that is unknown here.
        marks: the special tokens that divide its replies into channels, by their numbers.
    """

    writes: bool
    advice: Mapping[str, float]
    guesser: str
    pooling: str
    marks: Mapping[int, str]

    @property
    def ends(self) -> frozenset[int]: ...

    @property
    def converses(self) -> bool: ...

    @property
    def calls(self) -> CallFormat:
        """How the model calls tools."""

    def encode(self, text: str, limit: int | None = None) -> list[int]:
        """The tokens of a text that the model is to continue.

        Raises TooLongError for more than `limit`, without tokenizing a huge text to its end.
        """

    def pieces(self, text: str, longest: int) -> list[list[int]]:
        """The same in pieces of at most so many tokens, each as if it were a text of its own."""

    def converse(
        self,
        messages: Sequence[Mapping[str, Any]],
        tools: Sequence[Mapping[str, Any]] = (),
        settings: Mapping[str, Any] = {},
        *,
        limit: int | None = None,
        continues: bool = False,
        constrained: bool = False,
    ) -> list[int]:
        """The tokens of a conversation that the model is to answer.

        Args:
            settings: what its template knows besides.
            limit: see `encode`.
            continues: the model is to go on with the last message.
            constrained: a grammar decides the reply from its first token on.

        Raises:
            UsageError: the model cannot converse, or not with these messages.
        """

    def accepts(self, setting: str, value: Any) -> bool:
        """Whether the chat template can use this setting."""

    def spell(self, token: int) -> bytes:
        """The bytes that a token adds to a text, in UTF-8; often a part of a character."""

    def words(self) -> list[bytes]:
        """All tokens as `spell` has them; b"" for those that are no text."""

    def decoder(self, *, begins: bool = False) -> Decoder:
        """A decoder for what comes after other tokens.

        `begins`: for a text of its own, without the space that some tokenizers put in front.
        """

    def reply_decoder(self, prompt: Sequence[int], *, continues: bool = False) -> Decoder:
        """A decoder for the reply to a conversation, with reasoning and tool calls in tags."""


class Bytes:
    """The tokens of a model that reads bytes of UTF-8."""

    ends: frozenset[int] = frozenset()
    writes = True
    converses = False
    advice: Mapping[str, float] = {}
    guesser = ""
    pooling = MEAN
    calls = TAGGED
    marks: Mapping[int, str] = {}

    def encode(self, text: str, limit: int | None = None) -> list[int]:
        """See `Tokenizer`."""
        return within(corpora.encode(text).tolist(), limit)

    def pieces(self, text: str, longest: int) -> list[list[int]]:
        """See `Tokenizer`."""
        tokens = self.encode(text)
        return [tokens[begin : begin + longest] for begin in range(0, len(tokens), longest)]

    def converse(
        self,
        messages: Sequence[Mapping[str, Any]],
        tools: Sequence[Mapping[str, Any]] = (),
        settings: Mapping[str, Any] = {},
        *,
        limit: int | None = None,
        continues: bool = False,
        constrained: bool = False,
    ) -> list[int]:
        """See `Tokenizer`."""
        raise _speechless()

    def accepts(self, setting: str, value: Any) -> bool:
        """See `Tokenizer`."""
        return False

    def spell(self, token: int) -> bytes:
        """See `Tokenizer`."""
        return bytes([token])

    def words(self) -> list[bytes]:
        """See `Tokenizer`."""
        return [bytes([token]) for token in range(corpora.TOKENS)]

    def decoder(self, *, begins: bool = False) -> Decoder:
        """See `Tokenizer`."""
        return corpora.Decoder()

    def reply_decoder(self, prompt: Sequence[int], *, continues: bool = False) -> Decoder:
        """See `Tokenizer`."""
        raise _speechless()


class Published:
    """The tokenizer of a published model.

    Args:
        files: of its checkpoint, by name.

    Raises:
        SpecError: there is none, or it is damaged.
    """

    def __init__(self, files: Mapping[str, str]) -> None:
        from tokenizers import Tokenizer as Model

        if "tokenizer.json" not in files:
            raise SpecError(
                "the checkpoint has no tokenizer.json: save its tokenizer again with "
                "`AutoTokenizer.from_pretrained(PATH).save_pretrained(PATH)`"
            )
        try:
            self._model: Any = Model.from_str(files["tokenizer.json"])
        except Exception as error:  # the library has no other type
            raise SpecError(f"tokenizer.json cannot be read: {error}") from None
        self._model.no_truncation()
        self._model.no_padding()
        self._settings = {
            name: parse_object(name, files.get(name, "{}"))
            for name in (
                CONFIG,
                GENERATION,
                "tokenizer_config.json",
                "special_tokens_map.json",
                POOLING,
            )
        }
        self._file = files.get("chat_template.jinja")
        self._add_tokens()
        added = self._model.get_added_tokens_decoder()
        self._added: dict[int, str] = {number: token.content for number, token in added.items()}
        self.marks = channels.marks_of(self._added)
        special = {number for number, token in added.items() if token.special} | set(self.marks)
        hidden = frozenset(number for number in special if self._added[number] not in _TAGS)
        self._encoder = Encoder(self._model)
        self._spelling = Spelling(self._model, self._added, hidden)
        words = sorted((self._added[token] for token in special), key=len, reverse=True)
        self._special = re.compile("|".join(map(re.escape, words))) if words else None
        self.pooling = _POOLINGS.get(pooling_of(self._settings[POOLING]), "")
        self.writes = self._settings[CONFIG].get("model_type") not in ENCODERS
        self.advice = _advice(self._settings[GENERATION])
        self.guesser = str(self._settings[GENERATION].get(GUESSER, ""))

    def check(self) -> None:
        """Raises SpecError for what is not supported, before a network is made of the model."""
        _ = self._templates
        strange = self._spelling.unsupported
        if strange and self.writes:
            raise SpecError(
                f"tokenizer.json has a decoder of the type {strange[0]}, which is not supported: "
                "that of Llama, Mistral, Qwen, SmolLM and GPT-2 are"
            )
        if not self.pooling:
            raise SpecError(
                f"{POOLING} has the pooling {pooling_of(self._settings[POOLING])}: supported are "
                "mean, cls and lasttoken. To use the model for texts only, delete that file"
            )
        advised = self._settings[GENERATION]
        if ignored := [f"{it}={advised[it]}" for it in _NOT_DONE if advised.get(it)]:
            logger.warning(
                "the model's makers advise %s, which p2pnet does not do: answers may differ from "
                "those of transformers",
                " and ".join(ignored),
            )

    @property
    def converses(self) -> bool:
        """See `Tokenizer`."""
        return bool(self._templates)

    @property
    def calls(self) -> CallFormat:
        """See `Tokenizer`."""
        from p2pnet.features.language.text.chat_templates import DEFAULT, TOOL_USE

        template = self._templates.get(TOOL_USE) or self._templates.get(DEFAULT)
        return template.calls if template else TAGGED

    @cached_property
    def ends(self) -> frozenset[int]:
        """See `Tokenizer`."""
        return frozenset(self._ends())

    def encode(self, text: str, limit: int | None = None) -> list[int]:
        """See `Tokenizer`."""
        return self._encoder.text(text, limit) or self._begin()

    def pieces(self, text: str, longest: int) -> list[list[int]]:
        """See `Tokenizer`."""
        return [piece or self._begin() for piece in self._encoder.pieces(text, longest)]

    def converse(
        self,
        messages: Sequence[Mapping[str, Any]],
        tools: Sequence[Mapping[str, Any]] = (),
        settings: Mapping[str, Any] = {},
        *,
        limit: int | None = None,
        continues: bool = False,
        constrained: bool = False,
    ) -> list[int]:
        """See `Tokenizer`."""
        from p2pnet.features.language.text.chat_templates import DEFAULT, TOOL_USE, marked, parts_of

        if not self.writes:
            raise UsageError("the model gives embeddings (/v1/embeddings), and writes no text")
        if not self.converses:
            raise _speechless()
        calls = bool(tools) or any(it.get("tool_calls") or it["role"] == "tool" for it in messages)
        template = self._templates.get(TOOL_USE) if calls else None
        if template is None:
            template = self._templates[DEFAULT]
            if calls and not template.takes_tools:
                messages, tools = with_tools(messages, tools), ()
        if self.marks:
            messages = [channels.for_template(message, self.marks) for message in messages]
        if self._special is not None:
            messages = [
                it if it.get("role") == "assistant" else marked(it, self._special)
                for it in messages
            ]
            tools = marked(list(tools), self._special)
        text = (template.write_unfinished if continues else template.write)(
            messages, tools, settings
        )
        if constrained:
            text = channels.past_reasoning(text, self.marks, has_tools=bool(tools))
        return self._encoder.prompt(parts_of(text), limit)

    def accepts(self, setting: str, value: Any) -> bool:
        """See `Tokenizer`."""
        return any(template.accepts(setting, value) for template in self._templates.values())

    def spell(self, token: int) -> bytes:
        """See `Tokenizer`."""
        return self._spelling.spell(token)

    def words(self) -> list[bytes]:
        """See `Tokenizer`."""
        return self._spelling.words()

    def decoder(self, *, begins: bool = False) -> Decoder:
        """See `Tokenizer`."""
        return self._spelling.decoder(begins=begins)

    def reply_decoder(self, prompt: Sequence[int], *, continues: bool = False) -> Decoder:
        """See `Tokenizer`."""
        end = b"".join(map(self.spell, prompt[-_PROMPT_END_TOKENS:])).decode(errors="replace")
        plain = self.decoder(begins=not continues)
        return channels.reply_decoder(plain, self.marks, end, continues=continues)

    def _add_tokens(self) -> None:
        """Those that only tokenizer_config.json has, or has with other rules, which then count."""
        from tokenizers import AddedToken

        settings = self._settings["tokenizer_config.json"]
        self._model.encode_special_tokens = settings.get("split_special_tokens") is True
        given = settings.get("added_tokens_decoder") or {}
        known = self._model.get_added_tokens_decoder().values()
        special = {token.content for token in known if token.special}  # and stays so
        try:
            rows = [it for _, it in sorted(given.items(), key=lambda it: int(it[0]))]
            tokens = [
                AddedToken(
                    it["content"],
                    special=it["content"] in special or it.get("special") is True,
                    **{rule: bool(it[rule]) for rule in _RULES if rule in it},
                )
                for it in rows
            ]
        except (AttributeError, KeyError, TypeError, ValueError):
            raise SpecError("tokenizer_config.json has damaged added_tokens_decoder") from None
        self._model.add_tokens(tokens)

    def _begin(self) -> list[int]:
        """What an empty text begins with."""
        first = self._settings["config.json"].get("bos_token_id")
        return [first] if isinstance(first, int) else [min(self.ends, default=0)]

    def _ends(self) -> Iterable[int]:
        """The ends that the files name, and that of an answer by the chat template.

        Many instructed models still name only the end of a text, as the model did from which they
        were made.
        """
        for name in (GENERATION, "config.json"):
            found = self._settings[name].get("eos_token_id")
            if found is not None:
                yield from (int(it) for it in (found if isinstance(found, list) else [found]))
                break
        words = {self._words.get("eos_token")}
        if self.converses:
            behind = self._templates["default"].behind_answers
            words.add(max(filter(behind.startswith, self._added.values()), key=len, default=None))
        yield from (number for number, word in self._added.items() if word in words)

    @cached_property
    def _words(self) -> dict[str, str]:
        """The special tokens, by the names that templates have for them."""
        kinds = ("bos", "eos", "unk", "sep", "pad", "cls", "mask")
        found = {
            f"{kind}_token": _word(self._settings["tokenizer_config.json"].get(f"{kind}_token"))
            or _word(self._settings["special_tokens_map.json"].get(f"{kind}_token"))
            for kind in kinds
        }
        return {name: word for name, word in found.items() if word}

    @cached_property
    def _templates(self) -> dict[str, Template]:
        """The chat templates by name, with a default one; empty if the model has none."""
        from p2pnet.features.language.text.chat_templates import templates_of

        given = self._settings["tokenizer_config.json"].get("chat_template")
        return templates_of(self._file or given, self._words)


def _advice(given: Mapping[str, Any]) -> Mapping[str, float]:
    """How a model's makers would have it answer, by the names of `Sampling`."""
    found = {to: given[it] for it, to in _ADVISED.items() if type(given.get(it)) in (int, float)}
    return found | ({"temperature": 0.0} if given.get("do_sample") is False else {})


def pooling_of(settings: Mapping[str, Any]) -> str:
    """What a model's `1_Pooling/config.json` does, by its names; "mean" without one."""
    given = settings.get("pooling_mode")
    if given is None:  # before sentence-transformers 5.3
        given = [name for name, on in settings.items() if "mode" in name and on is True] or MEAN
    return given if isinstance(given, str) else " and ".join(map(str, given))


def _speechless() -> UsageError:
    return UsageError(
        "the model has no chat template, so it cannot converse: have it continue a text instead "
        "(`p2pnet generate`, /v1/completions)"
    )


def _word(token: Any) -> str | None:
    found = token.get("content") if isinstance(token, dict) else token
    return found if isinstance(found, str) else None
