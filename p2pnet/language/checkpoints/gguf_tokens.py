"""Builds tokenizer files from the vocabulary of a GGUF file.

GGUF stores only llama.cpp's name for a pre-tokenizer, not its rules. The rules are listed here
under those names, as the models' own tokenizers define them.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from p2pnet.errors import SpecError
from p2pnet.language.text.model_defaults import GENERATION_KEYS

Value = Callable[..., Any]  # returns a metadata field's value, or the given default

_NORMAL, _UNKNOWN, _CONTROL, _USER_DEFINED = 1, 2, 3, 4  # token types
SPECIAL_KEYS = {
    "bos": "bos", "eos": "eos", "eot": "eot", "eom": "eom", "unk": "unknown", "sep": "seperator",
    "pad": "padding",
}  # fmt: skip
# By `Sampling`'s fields: the keys below `general.sampling`.
SAMPLING_KEYS = {
    "temperature": "temp", "top_p": "top_p", "top_k": "top_k", "min_p": "min_p",
    "repetition": "penalty_repeat",
}  # fmt: skip
_TURN_ENDS = ("eot", "eom")  # these have no variable in chat templates
_SPACE = "\u2581"
_ADVICE = "use a newer GGUF file, or the checkpoint's directory"


@dataclass(frozen=True, slots=True)
class _PreTokenizer:
    """A pre-tokenizer, which splits text into words before BPE.

    Attributes:
        pattern: the regular expression; "" for GPT-2's.
        digits: each digit is a separate word.
        whole: a word that is in the vocabulary is one token, regardless of the merges.
        begins: texts start with a BOS token, unless the file overrides this.
    """

    pattern: str = ""
    digits: bool = False
    whole: bool = False
    begins: bool = False

    def build(self) -> Any:
        """The pre-tokenizer of the library `tokenizers`."""
        from tokenizers import Regex, pre_tokenizers

        steps: list[Any] = [pre_tokenizers.Digits(individual_digits=True)] if self.digits else []
        if self.pattern:
            steps.append(pre_tokenizers.Split(Regex(self.pattern), "isolated"))
        steps.append(pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=not self.pattern))
        return pre_tokenizers.Sequence(steps)


_WORDS = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}%s| ?[^\s\p{L}\p{N}]+[\r\n]*"
    r"|\s*[\r\n]+|\s+(?!\S)|\s+"
)
_LLAMA_3 = _PreTokenizer(_WORDS % "{1,3}", whole=True, begins=True)
_CASED = (
    r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+%(suffix)s"
    r"|[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*%(suffix)s"
    r"|\p{N}%(digits)s| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)
_TEKKEN = _PreTokenizer(_CASED % {"suffix": "", "digits": ""}, whole=True, begins=True)
_GPT_4O = _PreTokenizer(
    _CASED % {"suffix": "(?i:'s|'t|'re|'ve|'m|'ll|'d)?", "digits": "{1,3}"}, whole=True
)
_QWEN_35 = _PreTokenizer(
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?[\p{L}\p{M}]+|\p{N}"
    r"| ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)
PRE_TOKENIZERS = {
    "gpt-2": _PreTokenizer(),
    "smollm": _PreTokenizer(digits=True),
    "llama-bpe": _LLAMA_3,
    "llama3": _LLAMA_3,
    "llama-v3": _LLAMA_3,
    "falcon3": _LLAMA_3,
    "smaug-bpe": _PreTokenizer(_WORDS % "{1,3}"),
    "qwen2": _PreTokenizer(_WORDS % ""),
    "deepseek-r1-qwen": _PreTokenizer(_WORDS % ""),
    "tekken": _TEKKEN,
    "qwen35": _QWEN_35,
    "gpt-4o": _GPT_4O,
    "dbrx": _PreTokenizer(_WORDS % "{1,3}"),  # Phi-4, Granite 4
    "refact": _PreTokenizer(digits=True),  # Granite 3
    "granite-docling": _PreTokenizer(),
    "lfm2": _LLAMA_3,
    "roberta-bpe": _PreTokenizer(),
}


# Default ids of special tokens, by tokenizer kind.
_DEFAULT_IDS = {
    "llama": {"bos": 1, "eos": 2, "unk": 0},
    "bert": {"bos": 101, "sep": 102, "unk": 100},
}


def tokenizer_files(value: Value, *, embeds: bool, ends: Sequence[str] = ()) -> dict[str, str]:
    """Builds `tokenizer.json` and its config files.

    Args:
        embeds: whether this is an embedding model.
        ends: additional end-of-generation tokens, used if they are in the vocabulary.

    Raises:
        SpecError: the tokenizer is unsupported or corrupt.
    """
    kind = str(value("tokenizer.ggml.model"))
    if not value("tokenizer.ggml.tokens") or kind not in _MODELS:
        raise SpecError(f"the tokenizer of this GGUF file ({kind}) is not supported: {_ADVICE}")
    try:
        return _files(value, kind, embeds, ends)
    except SpecError:
        raise
    except Exception as error:  # the library raises plain Exception
        raise SpecError(f"the tokenizer of this GGUF file is damaged ({error})") from None


def _files(value: Value, kind: str, embeds: bool, more_ends: Sequence[str]) -> dict[str, str]:
    from tokenizers import AddedToken, processors

    def of(key: str, default: Any = None) -> Any:
        return value(f"tokenizer.ggml.{key}", default)

    tokens, architecture = of("tokens"), value("general.architecture")
    types = of("token_type", [_NORMAL] * len(tokens))
    tokenizer, begins = _MODELS[kind](of, tokens, types)
    # its special tokens absorb a following space
    strips = (architecture, kind) == ("phi3", "llama")
    tokenizer.add_tokens(
        [
            AddedToken(
                token,
                special=type == _CONTROL,
                normalized=False,
                rstrip=strips and token not in ("<unk>", "<s>", "<|endoftext|>"),
            )
            for token, type in zip(tokens, types, strict=True)
            if type in (_CONTROL, _USER_DEFINED)
        ]
    )
    usual = _DEFAULT_IDS.get(kind, {})
    found = {name: of(f"{key}_token_id", usual.get(name)) for name, key in SPECIAL_KEYS.items()}
    found["bos"] = of("cls_token_id", found["bos"]) if architecture == "bert" else found["bos"]
    numbers = {name: int(id) for name, id in found.items() if id is not None and id < len(tokens)}
    if architecture == "bert":
        first, last = [tokens[numbers["bos"]]], [tokens[numbers.get("sep") or numbers["eos"]]]
    else:
        first = [tokens[numbers["bos"]]] if "bos" in numbers and of("add_bos_token", begins) else []
        # Only a text to embed gets an EOS token; a prompt is continued.
        ended = embeds and "eos" in numbers and of("add_eos_token", False)
        last = [tokens[numbers["eos"]]] if ended else []
    if first or last:
        tokenizer.post_processor = processors.TemplateProcessing(
            single=[*first, "$A", *last],
            special_tokens=[(token, tokens.index(token)) for token in {*first, *last}],
        )
    settings = {f"{key}_token": tokens[id] for key, id in numbers.items() if key not in _TURN_ENDS}
    if templates := _templates(value):
        settings["chat_template"] = templates
    ends = [numbers[name] for name in ("eos", *_TURN_ENDS) if name in numbers]
    ends += sorted({tokens.index(token) for token in more_ends if token in tokens} - {*ends})
    ends += [id for id in of("eos_token_ids", ()) if id not in ends and 0 <= id < len(tokens)]
    generation = {"eos_token_id": ends, **_sampling(value)}
    if of("suppress_tokens"):
        generation["suppress_tokens"] = of("suppress_tokens")
    return {
        "tokenizer.json": tokenizer.to_str(),
        "tokenizer_config.json": json.dumps(settings, indent=2, ensure_ascii=False),
        "generation_config.json": json.dumps(generation),
    }


def _sampling(value: Value) -> dict[str, Any]:
    """The file's sampling defaults, by their keys in a generation config."""
    found = {}
    for key, field in GENERATION_KEYS.items():
        if type(number := value(f"general.sampling.{SAMPLING_KEYS[field]}")) in (int, float):
            found[key] = round(number, 6)  # it is stored as float32
    return found | {"do_sample": found.get("temperature") != 0} if found else {}


def _byte_pairs(of: Value, tokens: Sequence[str], types: Sequence[int]) -> tuple[Any, bool]:
    """A byte-level BPE tokenizer like GPT-2's, and whether texts start with a BOS token."""
    from tokenizers import Tokenizer, decoders, models

    name = of("pre")
    if name in (None, "", "default"):
        raise SpecError(
            "this GGUF file does not name its pre-tokenizer (tokenizer.ggml.pre), as it "
            f"was made by an old converter: {_ADVICE}"
        )
    if name not in PRE_TOKENIZERS:
        raise SpecError(
            f"the pre-tokenizer of this GGUF file is not supported ({name}): use the "
            "checkpoint's directory"
        )
    split = PRE_TOKENIZERS[name]
    merges = [_pair(merge) for merge in of("merges", [])]
    vocabulary = {token: number for number, token in enumerate(tokens)}
    tokenizer = Tokenizer(models.BPE(vocabulary, merges, ignore_merges=split.whole))
    tokenizer.pre_tokenizer = split.build()
    tokenizer.decoder = decoders.ByteLevel()
    return tokenizer, split.begins


def _pair(merge: str) -> tuple[str, str]:
    one, _, other = merge.partition(" ")
    return one, other


def _scores(of: Value) -> Sequence[float]:
    scores: Sequence[float] = of("scores")
    if not scores:
        raise SpecError(f"this GGUF file has no token scores: {_ADVICE}")
    return scores


def _sentence_pieces(of: Value, tokens: Sequence[str], types: Sequence[int]) -> tuple[Any, bool]:
    """SentencePiece BPE like Llama 2's. Merges follow from scores, except in Gemma 4."""
    from tokenizers import Tokenizer, decoders, models, normalizers

    if of("model") == "gemma4":
        merges = [_pair(merge) for merge in of("merges")]
    else:
        merges = [pair for _, _, pair in sorted(_merges(tokens, types, _scores(of)))]
    vocabulary = {token: number for number, token in enumerate(tokens)}
    unknown = tokens[int(of("unknown_token_id", 0))]
    tokenizer = Tokenizer(
        models.BPE(vocabulary, merges, unk_token=unknown, fuse_unk=True, byte_fallback=True)
    )
    prefixed = bool(of("add_space_prefix", True))
    steps: list[Any] = [normalizers.Prepend(_SPACE)] if prefixed else []
    tokenizer.normalizer = normalizers.Sequence([*steps, normalizers.Replace(" ", _SPACE)])
    decoding: list[Any] = [decoders.Replace(_SPACE, " "), decoders.ByteFallback(), decoders.Fuse()]
    tokenizer.decoder = decoders.Sequence(decoding + [decoders.Strip(" ", 1, 0)] * prefixed)
    return tokenizer, True


def _word_pieces(of: Value, tokens: Sequence[str], types: Sequence[int]) -> tuple[Any, bool]:
    """A WordPiece tokenizer. GGUF marks word-initial pieces, whereas BERT marks the others."""
    from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers

    pieces = [
        token if type == _CONTROL else token[1:] if token.startswith(_SPACE) else f"##{token}"
        for token, type in zip(tokens, types, strict=True)
    ]
    vocabulary = {piece: number for number, piece in enumerate(pieces)}
    unknown = pieces[of("unknown_token_id", _DEFAULT_IDS["bert"]["unk"])]
    tokenizer = Tokenizer(models.WordPiece(vocabulary, unk_token=unknown))
    cased = f"{_SPACE}The" in tokens  # older files have no key for this
    lowercase = bool(of("normalizer.lowercase", not cased))
    accents = bool(of("normalizer.strip_accents", lowercase))
    tokenizer.normalizer = normalizers.BertNormalizer(lowercase=lowercase, strip_accents=accents)
    tokenizer.pre_tokenizer = pre_tokenizers.BertPreTokenizer()
    tokenizer.decoder = decoders.WordPiece()
    return tokenizer, True


def _unigrams(of: Value, tokens: Sequence[str], types: Sequence[int]) -> tuple[Any, bool]:
    """A Unigram tokenizer like XLM-RoBERTa's."""
    from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers

    scored = list(zip(tokens, _scores(of), strict=True))
    unknown = types.index(_UNKNOWN) if _UNKNOWN in types else of("unknown_token_id")
    tokenizer = Tokenizer(models.Unigram(scored, unknown))
    if rules := of("precompiled_charsmap"):
        tokenizer.normalizer = normalizers.Precompiled(bytes(byte & 255 for byte in rules))
    scheme = "always" if of("add_space_prefix", True) else "never"
    tokenizer.pre_tokenizer = pre_tokenizers.Sequence(
        [pre_tokenizers.WhitespaceSplit(), pre_tokenizers.Metaspace(prepend_scheme=scheme)]
    )
    tokenizer.decoder = decoders.Metaspace(prepend_scheme=scheme)
    return tokenizer, True


_MODELS = {
    "gpt2": _byte_pairs,
    "llama": _sentence_pieces,
    "gemma4": _sentence_pieces,
    "bert": _word_pieces,
    "t5": _unigrams,
}


def _merges(
    tokens: Sequence[str], types: Sequence[int], scores: Sequence[float]
) -> Iterator[tuple[float, int, tuple[str, str]]]:
    """Every pair of tokens that merges into another, with a sort key: highest score first."""
    known = {token for token, type in zip(tokens, types, strict=True) if type == _NORMAL}
    for number, token in enumerate(tokens):
        if token in known:
            for place in range(1, len(token)):
                pair = token[:place], token[place:]
                if known.issuperset(pair):
                    yield -scores[number], number, pair


def _templates(value: Value) -> str | list[dict[str, str]] | None:
    """The chat template, or several by name."""
    key = "tokenizer.chat_template"
    template: str | None = value(key)
    named = [
        {"name": name, "template": found}
        for name in value("tokenizer.chat_templates", [])
        if (found := value(f"{key}.{name}"))
    ]
    return [{"name": "default", "template": template}, *named] if template and named else template
