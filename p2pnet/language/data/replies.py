"""Tokenizes a conversation, and finds the tokens that the assistant writes. Sans-I/O.

A chat template does not say which text is the assistant's. So a reply is the text that it adds to
the prompt which `chat` would send at that point, up to the end-of-turn token. Replies share a
sample as long as each prompt continues the one before. Some templates rewrite earlier turns, for
example to drop their reasoning: there a new sample begins.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from datetime import datetime
from functools import cached_property
from itertools import zip_longest

from p2pnet.errors import TooLongError, UsageError
from p2pnet.language.data.messages import Message, SkippedError
from p2pnet.language.data.records import Conversation
from p2pnet.language.data.report import CHANGED, SKIPPED, Remark
from p2pnet.language.text import channels, roles
from p2pnet.language.text.reasoning import THINK, THINK_END, with_reasoning_apart
from p2pnet.language.text.tokenizer import Tokenizer

FEW_REPLIES = 6  # up to here, each is rendered with all messages before it
_MARK = "\ufdd3"  # a Unicode noncharacter
_OPEN_TAG = re.compile(r"[<\[][^<>\[\]\s]*\Z")
_NO_REASONING = re.compile(rf"\A\s*{THINK}\s*{THINK_END}\s*")
_REASONING_LOST = Remark(
    CHANGED,
    "reasoning is left out, because the chat template does not write it, or not with these "
    "chat_template_kwargs",
)
_REPLY_LOST = Remark(SKIPPED, "the chat template does not write a reply as it is given")
_TEXT_LOST = Remark(
    CHANGED, "the text beside a tool call is left out, because the chat template does not write it"
)
_CALLS_APART = Remark(
    CHANGED, "the chat template takes one call a turn, so parallel calls follow each other"
)

Run = list[tuple[int, str, str]]
"""Replies that continue each other: each one's index, the text before it, and its own text."""


class Sample:
    """Tokens, whether each is trained on, and the indices of the replies among them."""

    def __init__(self) -> None:
        self.tokens: list[int] = []
        self.mask: list[bool] = []
        self.replies: list[int] = []

    def add(self, prompt: list[int], reply: list[int], place: int = 0) -> Sample:
        """Appends tokens to read, and tokens to learn."""
        self.tokens += prompt + reply
        self.mask += [False] * len(prompt) + [True] * len(reply)
        self.replies.append(place)
        return self


class ReplyEncoder:
    """Encodes conversations for one model.

    Attributes:
        remarks: collects what could not be encoded as it was given; the caller clears it.
    """

    def __init__(self, tokenizer: Tokenizer, date: datetime) -> None:
        self._tokenizer, self._clock = tokenizer, {"strftime_now": date.strftime}
        ends = sorted(tokenizer.ends)
        self._ends = [tokenizer.spell(token).decode(errors="replace") for token in ends]
        self._end = re.compile("|".join(map(re.escape, filter(None, self._ends))) or r"(?!)")
        self.remarks: dict[Remark, None] = {}

    def samples(self, conversation: Conversation) -> list[Sample]:
        """Encodes a conversation. Raises UsageError if the template rejects it, or SkippedError."""
        runs = self._linear_runs(conversation) or self._runs(
            conversation, lambda place: conversation.messages[:place]
        )
        return [sample for run in runs for sample in self._tokenize(run)]

    def fits(self, conversation: Conversation, tokens: int) -> bool:
        """Whether the last reply and its prompt have at most that many tokens."""
        *before, message = conversation.messages[: conversation.trained[-1] + 1]
        prompt = self.render(conversation, before)
        text = prompt + self._reply(conversation, before, prompt, message)
        try:
            self._tokenizer.encode_rendered(text, tokens)
        except TooLongError:
            return False
        return True

    def with_calls_apart(self, conversation: Conversation) -> Conversation:
        """Makes each of several calls in a message a reply of its own, if the template does."""
        messages = conversation.messages
        if all(len(each.get("tool_calls", ())) < 2 for each in messages) or self._joins_calls:
            return conversation
        self.remarks[_CALLS_APART] = None
        apart, wanted = list(roles.one_call_a_turn(messages)), set(conversation.trained)
        origins = [
            place
            for place, message in enumerate(messages)
            if message["role"] == "assistant"
            for _ in message.get("tool_calls") or [None]
        ]
        replies = [at for at, message in enumerate(apart) if message["role"] == "assistant"]
        trained = [at for at, origin in zip(replies, origins, strict=True) if origin in wanted]
        return replace(conversation, messages=apart, trained=trained)

    @cached_property
    def _joins_calls(self) -> bool:
        """Whether parallel calls are rendered before their first result."""
        messages, (_, _, second_call, result, _) = roles.probe(
            ("user", roles.TWO_CALLS, "tool", "tool")
        )
        text = self.render(Conversation(messages, (), [roles.PROBE_TOOL]), messages)
        return second_call in text.partition(result)[0]

    # Texts

    def _runs(
        self, conversation: Conversation, context_of: Callable[[int], Sequence[Message]]
    ) -> Iterator[Run]:
        """Renders each reply after the messages that `context_of` returns for its index."""
        messages, places = conversation.messages, conversation.trained
        run: Run = []
        gap = ""
        known: tuple[list[Message] | None, str] = None, ""  # the last messages rendered
        for place, following in zip_longest(places, places[1:]):
            context = list(context_of(place))
            prompt = known[1] if known[0] == context else self.render(conversation, context)
            reply = self._reply(conversation, context, prompt, messages[place])
            before, later = gap if run else prompt, ""
            if following is not None:
                context += messages[place:following]
                known = context, later = context, self.render(conversation, context)
            # Qwen3 writes an empty reasoning only into the last reply.
            forms = (reply, _NO_REASONING.sub("", reply))
            kept = next((form for form in forms if later.startswith(prompt + form)), None)
            run.append((place, before, kept or reply))
            if kept:
                gap = later[len(prompt) + len(kept) :]
            else:
                yield run
                run = []

    def _linear_runs(self, conversation: Conversation) -> list[Run]:
        """Renders each of many replies after its question alone, which takes linear time.

        Returns nothing unless the pieces add up to the last reply's real prompt.
        """
        messages, places = conversation.messages, conversation.trained
        if len(places) <= FEW_REPLIES:
            return []
        system = list(messages[: roles.leading_system_messages(messages)])
        questions: list[list[Message]] = [[]]
        for message in messages:
            questions.append([message] if message["role"] == "user" else questions[-1])

        def context_of(place: int) -> Sequence[Message]:
            is_outer = place in (places[0], places[-1])
            return messages[:place] if is_outer else system + questions[place]

        try:
            run = next(self._runs(conversation, context_of))
        except (UsageError, SkippedError):
            return []
        prompt = "".join(text for _, *texts in run for text in texts).removesuffix(run[-1][2])
        is_exact = prompt == self.render(conversation, messages[: places[-1]])
        return [run] if is_exact and len(run) == len(places) else []

    def render(
        self, conversation: Conversation, messages: Sequence[Message], *, prompt: bool = True
    ) -> str:
        """Renders messages with a conversation's tools and settings, and the data's date."""
        tools, settings = conversation.tools, {**conversation.settings, **self._clock}
        return self._tokenizer.render(messages, tools, settings, prompt=prompt)

    def _reply(
        self, conversation: Conversation, context: Sequence[Message], prompt: str, message: Message
    ) -> str:
        """The text that the model should write after `prompt`, with its end-of-turn token."""
        apart = with_reasoning_apart(message)
        reasoning, calls = apart.get("reasoning_content", "").strip(), message.get("tool_calls", ())
        if reasoning and not calls:
            message = {**message, "thinking": reasoning}  # gpt-oss's name for it
        whole = self.render(conversation, [*context, message], prompt=False)
        if whole.startswith(prompt):
            reply = whole[len(prompt) :]
        else:
            extra, reply = self._align(conversation, context, message)
            if closing := channels.reasoning_end(extra):
                reply = reply.lstrip().removeprefix(closing.strip()).lstrip()
                reply = (reasoning if reasoning not in reply else "") + closing + reply
            elif extra.strip() and reasoning:  # the prompt has turned reasoning off
                plain = {**apart, "reasoning_content": ""}
                reply = self._reply(conversation, context, prompt, plain)
        if reasoning not in reply:
            self.remarks[_REASONING_LOST] = None
        own = len(self._end.findall(apart["content"]))
        ends = list(self._end.finditer(reply))[own:]
        reply = reply[: ends[0].end()] if ends else reply + "".join(self._ends[:1])
        names = [call["function"]["name"] for call in calls]
        if any(reply.count(name) < names.count(name) for name in names):
            raise SkippedError(_REPLY_LOST)
        if apart["content"].strip() not in reply:
            if not calls:
                raise SkippedError(_REPLY_LOST)
            self.remarks[_TEXT_LOST] = None
        return reply

    def _align(
        self, conversation: Conversation, context: Sequence[Message], message: Message
    ) -> tuple[str, str]:
        """For a reply that does not continue its prompt: what each has after their last common tag.

        Only the texts after the last message are compared, since the earlier ones may differ too.
        """
        marked = [*context[:-1], {**context[-1], "content": context[-1]["content"] + _MARK}]
        prompt = self.render(conversation, marked)
        whole = self.render(conversation, [*marked, message], prompt=False)
        if _MARK not in prompt or _MARK not in whole:
            raise SkippedError(_REPLY_LOST)
        prompt, whole = prompt.rpartition(_MARK)[2], whole.rpartition(_MARK)[2]
        common = len(_OPEN_TAG.sub("", os.path.commonprefix([prompt, whole])))  # noqa: RUF071
        return prompt[common:], whole[common:]

    # Tokens

    def _tokenize(self, run: Run) -> Iterator[Sample]:
        """Tokenizes a run piece by piece: tokenizers start afresh after an end-of-turn token."""
        encode = self._tokenizer.encode_rendered
        sample, end, texts = Sample(), "", list[str]()
        for place, before, reply in run:
            prompt = encode(end + before) if end else []
            if not end or prompt[:1] != sample.tokens[-1:]:
                if sample.tokens:
                    yield sample
                sample, end, before, texts = Sample(), "", "".join([*texts, before]), []
                prompt = encode(before)
            both = encode(end + before + reply)
            texts += [before, reply]
            if both[: len(prompt)] == prompt:
                sample.add(prompt[bool(end) :], both[len(prompt) :], place)
                is_ended = both[-1] in self._tokenizer.ends
                end = self._tokenizer.spell(both[-1]).decode(errors="replace") * is_ended
            else:  # a token spans the boundary, so later prompts have other tokens
                sample.add(prompt[bool(end) :], self._tokenizer.encode_continuation(reply), place)
                end = ""
        yield sample
