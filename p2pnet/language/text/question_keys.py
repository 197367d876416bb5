"""Tells whether two questions are the same one, typed differently. Sans-I/O.

Only what people leave out when they type is ignored. Every symbol counts, since it is better to
train two replies to one question than to lose the reply to another.
"""

from __future__ import annotations

import re
import unicodedata

from p2pnet.base.text import caseless

_OTHER_SCRIPTS_PUNCTUATION = re.compile("[。、，？！¿¡؟،।]")
_OTHER_WIDTH = re.compile("[\uff01-\uffee]+")
# A mark that stands alone may be what is asked about, and 5! is a factorial.
_PUNCTUATION = re.compile(r"(?<=[^\s.,;:!?…])(?!(?<=\d)!)[.,;:!?…]++(?!\S)|\?\s*+\Z")
_QUOTES = re.compile('["“”„«»]')
_LETTER = r"[^\W\d_]"
_APOSTROPHE = re.compile(rf"(?<={_LETTER})['\u2019](?={_LETTER})")
_HYPHEN = re.compile(rf"(?<={_LETTER})[-\u2010\u2011](?={_LETTER}{{2}})")  # a-b is a difference
_OPTION = re.compile(r"((?<![\w-])-[A-Za-z]+)")  # -r is not -R
# Arabic's vowel marks and tatweel, Hebrew's points, and the selector of an emoji's style.
_OPTIONAL_MARKS = re.compile("[\u064b-\u0652\u0670\u0640\u05b0-\u05bc\u05c1\u05c2\ufe0f]")
_ALEF, _ALEF_WITH_MARK = "\u0627", re.compile("[\u0622\u0623\u0625]")
_WORD_OR_SYMBOL = re.compile(r"[^\W\u3040-\u9fff]+|\S")  # Chinese and Japanese have no spaces


def question_key(text: str) -> str:
    """A text without its case, spacing, sentence punctuation and optional marks."""
    text = _OTHER_SCRIPTS_PUNCTUATION.sub(" ", unicodedata.normalize("NFC", text))
    text = _OTHER_WIDTH.sub(lambda found: unicodedata.normalize("NFKC", found[0]), text)
    text = _ALEF_WITH_MARK.sub(_ALEF, _OPTIONAL_MARKS.sub("", text))
    text = _QUOTES.sub(" ", _PUNCTUATION.sub(" ", text))
    text = _HYPHEN.sub(" ", _APOSTROPHE.sub("", text))
    parts = _OPTION.split(text)
    parts[::2] = map(caseless, parts[::2])
    return " ".join(_WORD_OR_SYMBOL.findall("".join(parts)))
