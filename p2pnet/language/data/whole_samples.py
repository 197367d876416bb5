"""Encodes records as whole samples, so that no answer is trained without its question. Sans-I/O."""

from __future__ import annotations

import shlex
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime

from p2pnet.data.label_spellings import Spellings
from p2pnet.errors import TooLongError, UsageError
from p2pnet.language.data.columns import REPLY_NAMES
from p2pnet.language.data.messages import SkippedError
from p2pnet.language.data.questions import NO_QUESTION, PROMPT_KEYS
from p2pnet.language.data.records import (
    Conversation,
    OtherObjectiveError,
    Pair,
    Preference,
    parse_record,
)
from p2pnet.language.data.replies import ReplyEncoder, Sample
from p2pnet.language.data.report import CHANGED, SHORTENED, SKIPPED, Remark, Report, longer_than
from p2pnet.language.data.rows import Row
from p2pnet.language.text.roles import leading_system_messages
from p2pnet.language.text.tokenizer import Tokenizer

_NO_REPLY = Remark(SKIPPED, "there is no reply to train on")
_EMPTY_TEXT = Remark(SKIPPED, "the text is empty")
EMPTY_QUESTION = Remark(CHANGED, "an answer is trained after an empty question")
_EMPTY_REPLY = Remark(CHANGED, "an empty reply is not trained on")
_GREETING = Remark(CHANGED, "a reply before the first question is not trained on")
AS_TEXT = Remark(
    CHANGED, "the model has no chat template, so question and answer are plain paragraphs"
)
_SETTING_UNUSED = Remark(
    CHANGED, "the chat template does not use some of chat_template_kwargs, or documents"
)
_SPECIAL_AS_TEXT = Remark(
    CHANGED,
    "special tokens in text are read as plain text: give a conversation as messages, or as prompt "
    "and completion if its template is applied already",
)
_SHORT_CHARS_PER_TOKEN = 8  # a conversation with fewer probably fits


class RecordEncoder:
    """Encodes records for one model, as samples of which it reads up to `length` tokens.

    Args:
        date: what a chat template gets as today's, so that a run has the same samples tomorrow.
        labels: a task's, which replace their other spellings.

    Attributes:
        report: on all records so far.
    """

    _makes_windows = False

    def __init__(
        self, tokenizer: Tokenizer, length: int, date: datetime, labels: Sequence[str] = ()
    ) -> None:
        self._spellings = Spellings(labels) if labels else None
        self.tokenizer, self.length, self.report = tokenizer, length, Report()
        self._replies = ReplyEncoder(tokenizer, date)
        self._remarks = self._replies.remarks  # on the current record
        limit = longer_than(length)
        self._too_long = Remark(SKIPPED, f"the last question and its answer alone are {limit}")
        self._shortened = Remark(SHORTENED, f"{limit}, so the oldest turns are left out")

    def encode(self, row: Row) -> list[Sample] | list[str]:
        """Returns a row's samples, or its plain text.

        Raises:
            UsageError: the row is invalid, or the model cannot read it; the message names it.
        """
        self._remarks.clear()
        self.report.records += 1
        try:
            found = self._row(row.text)
        except SkippedError as error:
            self.report.add(error.remark, row.place)
            return []
        except OtherObjectiveError as error:  # a dataset may have both conversations and pairs
            self.report.add(Remark(SKIPPED, str(error)), row.place)
            return []
        except TooLongError:
            self.report.add(self._too_long, row.place)
            return []
        except UsageError as error:
            raise UsageError(f"{row.place}: {error}") from None
        for remark in self._remarks:
            self.report.add(remark, row.place)
        return found

    def samples_of(self, conversation: Conversation) -> list[Sample]:
        """Like `encode` for a parsed record, but adds nothing to the report."""
        try:
            return self._conversation(conversation)
        except (SkippedError, TooLongError):
            return []

    def _row(self, text: str) -> list[Sample] | list[str]:
        record, unused = parse_record(text, for_windows=self._makes_windows)
        self.report.add_unused(unused)
        if isinstance(record, Preference):
            raise OtherObjectiveError(
                "it is a preference pair: train with --objective dpo, or rename chosen to "
                "completion to train on the chosen answers alone"
            )
        if isinstance(record, str):
            if label := next((key for key in unused if key in REPLY_NAMES), None):
                self._report_untrained(label, unused)
            return self._text(record)
        if not isinstance(record, Pair):
            return self._conversation(self._respelled(record))
        if self._takes_template(record):
            return self._conversation(record.as_conversation())
        return self._pair(record)

    def _report_untrained(self, label: str, unused: Sequence[str]) -> None:
        """`check_label_is_trained` passes rows for a reward, and those that are stored already."""
        if (prompt := next((key for key in unused if key in PROMPT_KEYS), None)) is not None:
            raise UsageError(
                f"its {label} would not be trained: add --columns {prompt},text --label {label}"
            )
        why = f"only the text is learned: for its {label}, register the file with --columns text "
        self._remarks[Remark(CHANGED, f"{why}--label {shlex.quote(label)}")] = None

    def _takes_template(self, pair: Pair) -> bool:
        """Whether it is a question to a chat model. Special tokens show an applied template."""
        if pair.is_raw or self._makes_windows or not self.tokenizer.converses:
            return False
        has_template = any(map(self.tokenizer.has_special_tokens, (pair.prompt, pair.completion)))
        return bool(pair.prompt.strip()) and not has_template

    def _respelled(self, row: Conversation) -> Conversation:
        *question, reply = row.messages
        written = reply["content"]
        if not self._spellings or (label := self._spellings.label_of(written)) == written:
            return row
        self._remarks[Remark(CHANGED, f"the label {written!r} is read as {label!r}")] = None
        return replace(row, messages=[*question, {**reply, "content": label}])

    def _text(self, text: str) -> list[str]:
        if not text:
            raise SkippedError(_EMPTY_TEXT)
        if self.tokenizer.has_special_tokens(text):
            self._remarks[_SPECIAL_AS_TEXT] = None
        return [text]

    def _pair(self, pair: Pair) -> list[Sample]:
        if not pair.completion:
            raise SkippedError(_NO_REPLY)
        prompt = self._plain_prompt(pair.prompt, self.length)
        self.tokenizer.encode(pair.completion, 2 * self.length)  # bounds the next one's cost
        sample = Sample().add(prompt, self._completion(pair.completion))
        if not self._fits(sample):
            raise SkippedError(self._too_long)
        if not pair.prompt.strip():
            self._remarks[EMPTY_QUESTION] = None
        return [sample]

    def _plain_prompt(self, text: str, limit: int) -> list[int]:
        """Tokenizes a prompt. One whose template is applied already gets no second start token."""
        tokens, start = self.tokenizer.encode(text, limit), self.tokenizer.text_prefix
        return tokens[len(start) :] if text and tokens[: 2 * len(start)] == 2 * start else tokens

    def _completion(self, text: str) -> list[int]:
        """Tokenizes a completion. As in TRL, `eos_token` is added unless it has its end already."""
        tokenizer = self.tokenizer
        tokens = tokenizer.encode_continuation(text.rstrip())
        if tokens and tokens[-1] in tokenizer.ends:
            return tokens
        if text != text.rstrip():
            tokens = tokenizer.encode_continuation(text)
        eos = tokenizer.special_id("eos")
        return tokens + ([eos] if eos in tokenizer.ends else sorted(tokenizer.ends)[:1])

    def _conversation(self, conversation: Conversation) -> list[Sample]:
        conversation = self._with_usable_replies(conversation)
        if conversation.has_empty_question:
            raise SkippedError(NO_QUESTION)
        if conversation.is_instruction and not self.tokenizer.converses:
            self._remarks[AS_TEXT] = None
            return self._pair(conversation.as_pair("\n\n"))
        return self._whole(conversation)

    def _with_usable_replies(
        self, conversation: Conversation, *, greetings: bool = False
    ) -> Conversation:
        """Drops from `trained` empty replies, and unless `greetings` those without a question."""
        if not (conversation.is_instruction or self.tokenizer.converses):
            raise UsageError(
                "the model has no chat template, so it cannot read messages: import it with a "
                "chat_template.jinja in its directory, or give prompt and completion as texts"
            )
        if not all(self.tokenizer.accepts(*setting) for setting in conversation.settings.items()):
            self._remarks[_SETTING_UNUSED] = None
        messages, trained = conversation.messages, []
        roles = [message["role"] for message in messages]
        first = next((at for at, role in enumerate(roles) if role != "assistant"), len(roles))
        first = roles.index("user") if "user" in roles else first
        for place in conversation.trained:
            if place < first and not greetings:
                self._remarks[_GREETING] = None
            elif not (messages[place]["content"].strip() or messages[place].get("tool_calls")):
                self._remarks[_EMPTY_REPLY] = None
            else:
                trained.append(place)
        if not trained:
            raise SkippedError(_NO_REPLY)
        return self._replies.with_calls_apart(replace(conversation, trained=trained))

    def _whole(self, conversation: Conversation) -> list[Sample]:
        """Encodes as many of the last turns as fit."""
        chars = sum(len(message["content"]) for message in conversation.messages)
        is_short = chars < _SHORT_CHARS_PER_TOKEN * (self.length - len(conversation.messages))
        samples = self._replies.samples(conversation) if is_short else []
        if not samples or not self._fits(samples[-1]):
            conversation = self._recent(conversation)
            samples = self._replies.samples(conversation)
        if not self._fits(samples[-1]):
            raise SkippedError(self._too_long)
        # An earlier sample may be longer, if the template drops its reasoning from later prompts.
        found = []
        for sample in samples:
            try:
                part = replace(conversation, trained=sample.replies)
                found += [sample] if self._fits(sample) else self._whole(part)
            except SkippedError:
                self._remarks[self._shortened] = None
        return found

    def _fits(self, sample: Sample) -> bool:
        return len(sample.tokens) - 1 <= self.length  # the last token is only a target

    def _recent(self, conversation: Conversation) -> Conversation:
        """Drops the oldest turns. The system messages and the tools stay."""
        messages = conversation.messages[: conversation.trained[-1] + 1]
        system = leading_system_messages(messages)
        users = [at for at in range(system + 1, len(messages)) if messages[at]["role"] == "user"]
        begins = [*users[::-1], system]  # from the shortest conversation to the longest

        def since(begin: int) -> Conversation:
            trained = [at - begin + system for at in conversation.trained if at >= begin]
            kept = [*messages[:system], *messages[begin:]]
            return replace(conversation, messages=kept, trained=trained)

        def overflows(begin: int) -> bool:
            return not self._replies.fits(since(begin), self.length + 1)

        bound = 1  # an exponential search, whose cost depends on the limit and not on the whole
        while bound < len(begins) and not overflows(begins[bound - 1]):
            bound *= 2
        fitting = bisect_left(begins, True, bound // 2, min(bound, len(begins)), key=overflows)
        if not fitting:
            raise SkippedError(self._too_long)
        if fitting < len(begins):
            self._remarks[self._shortened] = None
        return since(begins[fitting - 1])
