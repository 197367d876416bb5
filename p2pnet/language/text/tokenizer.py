"""Tokenizers: convert texts and conversations to a model's tokens, and tokens to text."""

from __future__ import annotations

import hashlib
import json
import re
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any

from p2pnet.data import corpora
from p2pnet.errors import SpecError, UsageError
from p2pnet.language.models import config_json
from p2pnet.language.models.config_json import (
    CONFIG,
    GENERATION,
    POOLING,
    parse_object,
)
from p2pnet.language.text import channels
from p2pnet.language.text.detokenizer import Decoder, Detokenizer
from p2pnet.language.text.encoding import Encoder, within
from p2pnet.language.text.model_defaults import (
    MEAN,
    POOLINGS,
    pooling_of,
    sampling_defaults,
    suppressed_tokens,
)
from p2pnet.language.text.reasoning import THINK, THINK_END
from p2pnet.language.text.tool_calls import TAG, TAG_END, TAGGED, CallFormat, with_tools

if TYPE_CHECKING:
    from p2pnet.language.text.chat_templates import Template

_RULES = ("single_word", "lstrip", "rstrip", "normalized")

DRAFT_MODEL_KEY = "p2pnet_guesser"  # the draft model's key in generation_config.json
_TAGS = (THINK, THINK_END, TAG, TAG_END)  # decoded as text even if they are special tokens
_PROMPT_END_TOKENS = 32  # enough to see whether the prompt has opened a tag


class Tokenizer(ABC):
    """A language model's tokenizer, with its chat template and generation config.

    Attributes:
        writes: whether the model generates text, rather than only embeddings.
        advice: its defaults for sampling, such as the temperature, as fields of `Sampling`.
        suppressed: the tokens that it never generates.
        draft_model: the name of its draft model's network, or "".
        pooling: how token embeddings are pooled: MEAN, FIRST or LAST; "" if unsupported.
        delimiters: the special tokens that delimit channels in its replies, by id.
        digest: identifies its files.
    """

    writes = True
    advice: Mapping[str, float] = {}
    suppressed: tuple[int, ...] = ()
    draft_model = ""
    pooling = MEAN
    delimiters: Mapping[int, str] = {}
    digest = "bytes"
    _special: re.Pattern[str] | None = None  # matches the text of any special token
    _hidden: frozenset[int] = frozenset()  # the tokens that produce no text

    @cached_property
    def size(self) -> int:
        """The size of the vocabulary: the highest token id, plus 1."""
        return corpora.BYTE_TOKENS

    @cached_property
    def vocabulary_id(self) -> str:
        """Identifies what the tokens mean, whatever the chat template and the files' layout."""
        return "bytes"

    @cached_property
    def text_prefix(self) -> list[int]:
        """The special tokens that `encode` puts before a text."""
        return []

    def encode_plain(self, texts: Sequence[str]) -> list[list[int]]:
        """Tokenizes texts on all cores. No special tokens are added, and those in them are text."""
        return [self.encode(text) for text in texts]

    def has_special_tokens(self, text: str) -> bool:
        """Whether a text spells a special token."""
        return bool(self._special and self._special.search(text))

    def special_id(self, kind: str) -> int | None:
        """The id of a special token, such as "bos" or "eos"; None if the tokenizer names none."""
        return None

    @cached_property
    def ends(self) -> frozenset[int]:
        """The end-of-generation tokens."""
        return frozenset()

    @cached_property
    def _templates(self) -> dict[str, Template]:
        """The chat templates by name, including a default; empty if the model has none."""
        return {}

    @property
    def converses(self) -> bool:
        """Whether the model has a chat template."""
        return bool(self._templates)

    @property
    def calls(self) -> CallFormat:
        """The model's format for tool calls."""
        from p2pnet.language.text.chat_templates import DEFAULT, TOOL_USE

        template = self._templates.get(TOOL_USE) or self._templates.get(DEFAULT)
        return template.calls if template else TAGGED

    @abstractmethod
    def encode(self, text: str, limit: int | None = None) -> list[int]:
        """Tokenizes a prompt.

        Raises TooLongError for more than `limit` tokens, without tokenizing all of a huge text.
        """

    @abstractmethod
    def pieces(self, text: str, longest: int) -> list[list[int]]:
        """Splits a text into pieces of at most `longest` tokens, each encoded as its own text."""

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
        """Applies the chat template, and tokenizes the resulting prompt.

        Args:
            settings: additional template variables.
            limit: see `encode`.
            continues: the model continues the last message instead of replying.
            constrained: a grammar constrains the reply from its first token on.

        Raises:
            UsageError: the model has no chat template, or it rejects these messages.
        """
        template, messages, tools = self._for_template(messages, tools)
        settings = self._with_marked_documents(settings)
        render = template.write_unfinished if continues else template.write
        text = render(messages, tools, settings)
        if constrained:
            text = channels.past_reasoning(text, self.delimiters, has_tools=bool(tools))
        return self.encode_rendered(text, limit)

    def render(
        self,
        messages: Sequence[Mapping[str, Any]],
        tools: Sequence[Mapping[str, Any]] = (),
        settings: Mapping[str, Any] = {},
        *,
        prompt: bool = True,
    ) -> str:
        """The first half of `converse`. Without `prompt`, the text ends after the last message."""
        template, messages, tools = self._for_template(messages, tools)
        return template.write(messages, tools, self._with_marked_documents(settings), prompt=prompt)

    def _with_marked_documents(self, settings: Mapping[str, Any]) -> Mapping[str, Any]:
        """Special tokens in retrieved documents stay text, like those in messages."""
        from p2pnet.language.text.chat_templates import marked

        if self._special is None or "documents" not in settings:
            return settings
        return {**settings, "documents": marked(settings["documents"], self._special)}

    def _for_template(
        self, messages: Sequence[Mapping[str, Any]], tools: Sequence[Mapping[str, Any]]
    ) -> tuple[Template, Sequence[Mapping[str, Any]], Sequence[Mapping[str, Any]]]:
        """Chooses the template, and converts messages and tools to what it takes."""
        from p2pnet.language.text.chat_templates import DEFAULT, TOOL_USE, marked

        if not self.writes:
            raise UsageError(
                "this is an embedding model and cannot generate text: use /v1/embeddings"
            )
        if not self.converses:
            raise _no_template()
        calls = bool(tools) or any(
            message.get("tool_calls") or message["role"] == "tool" for message in messages
        )
        template = self._templates.get(TOOL_USE) if calls else None
        if template is None:
            template = self._templates[DEFAULT]
            if calls and not template.takes_tools:
                messages, tools = with_tools(messages, tools), ()
        if self.delimiters:
            messages = [channels.for_template(message, self.delimiters) for message in messages]
        if self._special is not None:
            messages = [
                message if message.get("role") == "assistant" else marked(message, self._special)
                for message in messages
            ]
            tools = marked(list(tools), self._special)
        return template, messages, tools

    def encode_rendered(self, text: str, limit: int | None = None) -> list[int]:
        """The second half of `converse`: tokenizes a text from `render`."""
        return self.encode(text, limit)

    def encode_continuation(self, text: str) -> list[int]:
        """Tokenizes a text that the model writes after a prompt."""
        return self.encode(text)

    def accepts(self, setting: str, value: Any) -> bool:
        """Whether the chat template can use this setting."""
        return any(template.accepts(setting, value) for template in self._templates.values())

    @abstractmethod
    def spell(self, token: int) -> bytes:
        """A token's UTF-8 bytes, which may be part of a character."""

    def words(self) -> list[bytes]:
        """The bytes of all tokens, by id; b"" for those that produce no text."""
        return [b"" if token in self._hidden else self.spell(token) for token in range(self.size)]

    @abstractmethod
    def decoder(self, *, begins: bool = False) -> Decoder:
        """An incremental decoder for tokens that continue a text.

        With `begins` they start a text instead, so a space that the tokenizer prepends is dropped.
        """

    def reply_decoder(self, prompt: Sequence[int], *, continues: bool = False) -> Decoder:
        """A decoder for the reply to a conversation, with reasoning and tool calls in tags."""
        raise _no_template()


class ByteTokenizer(Tokenizer):
    """The tokenizer of a byte-level model, whose tokens are UTF-8 bytes."""

    def encode(self, text: str, limit: int | None = None) -> list[int]:
        return within(corpora.encode(text).tolist(), limit)

    def pieces(self, text: str, longest: int) -> list[list[int]]:
        tokens = self.encode(text)
        return [tokens[begin : begin + longest] for begin in range(0, len(tokens), longest)]

    def spell(self, token: int) -> bytes:
        return bytes([token])

    def decoder(self, *, begins: bool = False) -> Decoder:
        return corpora.Decoder()


class PretrainedTokenizer(Tokenizer):
    """The tokenizer of an imported model.

    Args:
        files: the checkpoint's text files, by name.

    Raises:
        SpecError: the tokenizer is missing or corrupt.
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
        except Exception as error:  # the library raises plain Exception
            raise SpecError(f"tokenizer.json cannot be read: {error}") from None
        self._model.no_truncation()
        self._model.no_padding()
        texts = {name: files.get(name, "{}") for name in config_json.SETTINGS}
        self._settings = {name: parse_object(name, text) for name, text in texts.items()}
        self._file = files.get("chat_template.jinja")
        self.digest = _digest(files)
        self._add_tokens()
        added = self._model.get_added_tokens_decoder()
        self._added: dict[int, str] = {number: token.content for number, token in added.items()}
        self.delimiters = channels.delimiters_of(self._added)
        special = {id for id, token in added.items() if token.special} | set(self.delimiters)
        self._hidden = frozenset(number for number in special if self._added[number] not in _TAGS)
        self._encoder = Encoder(self._model)
        self._spelling = Detokenizer(self._model, self._added, self._hidden)
        names = sorted((self._added[token] for token in special), key=len, reverse=True)
        self._special = re.compile("|".join(map(re.escape, names))) if names else None
        self.pooling = POOLINGS.get(pooling_of(self._settings[POOLING]), "")
        self.writes = self._settings[CONFIG].get("model_type") not in config_json.ENCODERS
        self.advice = sampling_defaults(self._settings[GENERATION])
        self.suppressed = suppressed_tokens(self._settings[GENERATION])
        self.draft_model = str(self._settings[GENERATION].get(DRAFT_MODEL_KEY, ""))

    def check(self) -> None:
        """Raises SpecError if something is unsupported; called before a model is imported."""
        _ = self._templates
        strange = self._spelling.unsupported
        if strange and self.writes:
            raise SpecError(
                f"tokenizer.json has a decoder of the type {strange[0]}, which is not supported: "
                "those of Llama, Mistral, Qwen, SmolLM and GPT-2 are"
            )
        if not self.pooling:
            raise SpecError(
                f"{POOLING} has the pooling {pooling_of(self._settings[POOLING])}: supported are "
                "mean, cls and lasttoken. To use the model for texts only, delete that file"
            )

    @cached_property
    def ends(self) -> frozenset[int]:
        return frozenset(self._ends())

    @cached_property
    def reply_end(self) -> tuple[str, int | None]:
        """The chat template's text after a reply, and the special token that it begins with."""
        suffix = self._templates["default"].reply_suffix if self.converses else ""
        known = {text: id for id, text in self._added.items()}
        if eos := self._special_tokens.get("eos_token"):
            known.setdefault(eos, self._model.token_to_id(eos))
        return suffix, known.get(max(filter(suffix.startswith, known), key=len, default=""))

    @cached_property
    def size(self) -> int:
        return int(max(self._model.get_vocab().values(), default=-1)) + 1

    @cached_property
    def vocabulary_id(self) -> str:
        return _digest(self._model.get_vocab())[:16]

    @cached_property
    def text_prefix(self) -> list[int]:
        return self._encoder.prefix()

    def encode_plain(self, texts: Sequence[str]) -> list[list[int]]:
        return self._encoder.plain(texts)

    def special_id(self, kind: str) -> int | None:
        text = self._special_tokens.get(f"{kind}_token")
        return None if text is None else self._model.token_to_id(text)

    def encode(self, text: str, limit: int | None = None) -> list[int]:
        return self._encoder.text(text, limit) or self._begin()

    def pieces(self, text: str, longest: int) -> list[list[int]]:
        return [piece or self._begin() for piece in self._encoder.pieces(text, longest)]

    def encode_rendered(self, text: str, limit: int | None = None) -> list[int]:
        from p2pnet.language.text.chat_templates import parts_of

        return self._encoder.prompt(parts_of(text), limit)

    def encode_continuation(self, text: str) -> list[int]:
        return self._encoder.continuation(text)

    def spell(self, token: int) -> bytes:
        return self._spelling.spell(token)

    def decoder(self, *, begins: bool = False) -> Decoder:
        return self._spelling.decoder(begins=begins)

    def reply_decoder(self, prompt: Sequence[int], *, continues: bool = False) -> Decoder:
        end = b"".join(map(self.spell, prompt[-_PROMPT_END_TOKENS:])).decode(errors="replace")
        plain = self.decoder(begins=not continues)
        return channels.reply_decoder(plain, self.delimiters, end, continues=continues)

    def definition(self) -> tuple[Any, Mapping[str, str]]:
        """The library's tokenizer, and the special tokens by their names in chat templates."""
        return self._model, self._special_tokens

    def _add_tokens(self) -> None:
        """Applies tokenizer_config.json's added tokens, which override tokenizer.json's."""
        from tokenizers import AddedToken

        settings = self._settings["tokenizer_config.json"]
        self._model.encode_special_tokens = settings.get("split_special_tokens") is True
        given = settings.get("added_tokens_decoder") or {}
        known = self._model.get_added_tokens_decoder().values()
        special = {token.content for token in known if token.special}  # these stay special
        try:
            rows = [given[id] for id in sorted(given, key=int)]
            tokens = [
                AddedToken(
                    row["content"],
                    special=row["content"] in special or row.get("special") is True,
                    **{rule: bool(row[rule]) for rule in _RULES if rule in row},
                )
                for row in rows
            ]
        except (AttributeError, KeyError, TypeError, ValueError):
            raise SpecError("tokenizer_config.json has damaged added_tokens_decoder") from None
        self._model.add_tokens(tokens)

    def _begin(self) -> list[int]:
        """The tokens for an empty text."""
        first = self._settings["config.json"].get("bos_token_id")
        return [first] if isinstance(first, int) else [min(self.ends, default=0)]

    def _ends(self) -> Iterable[int]:
        """The EOS tokens in the configs, and the token that the chat template ends replies with.

        Many instruction-tuned models still list only their base model's end-of-text token.
        """
        for name in (GENERATION, "config.json"):
            found = self._settings[name].get("eos_token_id")
            if found is not None:
                yield from (int(token) for token in (found if isinstance(found, list) else [found]))
                break
        eos, (_, last) = self._special_tokens.get("eos_token"), self.reply_end
        yield from (id for id, text in self._added.items() if text == eos or id == last)

    @cached_property
    def _special_tokens(self) -> dict[str, str]:
        """The special tokens, by their variable names in chat templates."""
        found = {}
        for kind in ("bos", "eos", "unk", "sep", "pad", "cls", "mask"):
            for file in ("special_tokens_map.json", "tokenizer_config.json"):  # the last overrides
                token = self._settings[file].get(f"{kind}_token")
                text = token.get("content") if isinstance(token, dict) else token
                if text and isinstance(text, str):
                    found[f"{kind}_token"] = text
        return found

    @cached_property
    def _templates(self) -> dict[str, Template]:
        from p2pnet.language.text.chat_templates import templates_of

        given = self._settings["tokenizer_config.json"].get("chat_template")
        return templates_of(self._file or given, self._special_tokens)


def _digest(values: Mapping[str, object]) -> str:
    return hashlib.sha256(json.dumps(dict(values), sort_keys=True).encode()).hexdigest()


def with_draft_model(files: Mapping[str, str], name: str) -> dict[str, str]:
    """A checkpoint's text files with this draft model in the generation config; "": none."""
    settings = parse_object(GENERATION, files.get(GENERATION, "{}"))
    if settings.get(DRAFT_MODEL_KEY, "") == name:
        return dict(files)
    return {**files, GENERATION: json.dumps({**settings, DRAFT_MODEL_KEY: name})}


def _no_template() -> UsageError:
    return UsageError(
        "the model has no chat template, so it cannot chat: use text completion instead "
        "(`p2pnet generate`, /v1/completions)"
    )
