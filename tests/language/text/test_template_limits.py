"""A chat template's time and memory are limited, and ordinary ones render as in plain Jinja."""

from __future__ import annotations

import itertools
import tracemalloc
from datetime import datetime
from types import SimpleNamespace

import pytest
from jinja2.sandbox import ImmutableSandboxedEnvironment

from p2pnet.errors import UsageError
from p2pnet.language.text import template_sandbox
from p2pnet.language.text.chat_templates import Template
from p2pnet.language.text.template_sandbox import TemplateLimitError

QUESTION = [{"role": "user", "content": "Hi, you", "items": 1}]
BIG = "{% set big = 'x' * 9000 %}"


def repeated(first: str, step: str, times: int = 24) -> str:
    """A template that replaces `ns.x` by `step` that often, and writes it."""
    loop = f"{{% for _ in range({times}) %}}{{% set ns.x = {step} %}}{{% endfor %}}"
    return f"{{% set ns = namespace(x={first}) %}}{loop}{{{{ ns.x }}}}"


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(template_sandbox, "VALUE_SIZE_MAX", 20_000)


@pytest.mark.parametrize(
    "source",
    [
        *(
            f"{BIG}{{{{ {expression} }}}}"
            for expression in (
                "'x' * 50000000", "5000000 * [0]", "9 ** 999999", "1 | round(-999999)",
                "'x'.center(50000000)", "'x'.zfill(50000000)", "'x' | center(50000000)",
                "'%50000000d' % 1", "'%*d' | format(50000000, 1)", "'%(a)s' * 1000 % {'a': big}",
                "'{:50000000}'.format(1)", "'{:{}}'.format(1, 50000000)",
                "('{0}' * 3000).format(big)", "('{0.x}' * 3000).format(namespace(x=big))",
                "big.replace('', big)", "big | replace('x', new=big)", "big.join(big)",
                "big | map('upper') | join(big)", "('\n' * 9000) | indent(big, blank=true)",
                "[1] | tojson(indent=50000000)", "[1] | batch(5000000, 0) | list",
                "[1] | slice(500000) | list", "[big] | sort(attribute='0,' * 3000)",
                "([1] * 500) | map(attribute='a', default=big) | sort",
                "([namespace(x=big)] * 500) | join(attribute='x')", "big.strip(big)",
                "strftime_now('%999Y' * 3000)", " ~ ".join(["big"] * 1000),
            )
        ),
        repeated("'xx'", "ns.x + ns.x"),
        repeated("'xx'", "ns.x ~ ns.x"),
        repeated("3", "ns.x * ns.x", 20),
        repeated("[]", "[ns.x, ns.x]", 20),
        repeated("{}", "dict(a=ns.x, b=ns.x)", 20),
        repeated("()", "(ns.x,)", 500),
        repeated("[]", "ns.x | select", 500),
        repeated("'\"'", "ns.x | tojson"),
        BIG + repeated("1", "namespace(before=ns.x, text=big + 'y')", 1000),
        BIG + "{% for _ in range(1000) %}{{ big }}{% endfor %}",
        BIG + "{% for _ in range(1000) %}{% set copy = big[1:] %}{% endfor %}",
        "{% for _ in range(900) %}{% for _ in range(900) %}x{% endfor %}{% endfor %}",
        "{% macro f(n) %}{{ f(n - 1, varargs, varargs) if n else varargs }}{% endmacro %}"
        "{{ f(20) }}",
    ],
    ids=lambda source: source.removeprefix(BIG)[:70],
)  # fmt: skip
@pytest.mark.usefixtures("small")
def test_a_large_value_is_refused_before_it_is_allocated(source: str) -> None:
    template = Template(source, {})
    tracemalloc.start()
    try:
        with pytest.raises(TemplateLimitError, match="import the model with another"):
            template.write(QUESTION)
        assert tracemalloc.get_traced_memory()[1] < 2 << 20
    finally:
        tracemalloc.stop()


def test_constants_are_not_computed_while_compiling() -> None:
    tracemalloc.start()
    try:
        Template("{{ 'x' * 50000000 }}{{ 'x' | center(50000000) }}{{ '%50000000d' is odd }}", {})
        assert tracemalloc.get_traced_memory()[1] < 2 << 20
    finally:
        tracemalloc.stop()


def set_clocks(monkeypatch: pytest.MonkeyPatch, *, cpu_s: float) -> None:
    """Each reading of the clock takes a second, of which the thread runs for `cpu_s`."""
    ticks = itertools.count()
    clocks = SimpleNamespace(monotonic=ticks.__next__, thread_time=lambda: next(ticks) * cpu_s)
    monkeypatch.setattr(template_sandbox, "time", clocks)


@pytest.mark.parametrize(
    "source",
    [
        "{% set r = range(99) %}{% for _ in r %}{% for _ in r %}{% endfor %}{% endfor %}",
        "{% for _ in range(99) if false %}{% endfor %}",
        "{% macro f(n) %}{% if n %}{{ f(n - 1) }}{{ f(n - 1) }}{% endif %}{% endmacro %}{{ f(9) }}",
        "{% if 'x' in messages %}{% endif %}" * 20,
        "{% set _ = range(99) | map('abs') | max %}",
    ],
)
def test_a_slow_template_is_stopped(source: str, monkeypatch: pytest.MonkeyPatch) -> None:
    set_clocks(monkeypatch, cpu_s=1)
    template = Template(source, {})
    for use in (lambda: template.write(QUESTION), lambda: template.reply_suffix):
        with pytest.raises(TemplateLimitError, match="takes over 10 s"):
            use()


def test_a_paused_or_busy_machine_is_not_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    set_clocks(monkeypatch, cpu_s=0.001)
    assert Template("{% for _ in range(99) %}x{% endfor %}", {}).write(QUESTION) == "x" * 99


@pytest.mark.parametrize(
    ("source", "reason"),
    [
        ("{% macro f() %}{{ f() }}{% endmacro %}{{ f() }}", "recursion"),
        ("{% for _ in [1] recursive %}{{ loop([1]) }}{% endfor %}", "recursion"),
        ("{{ 'x'.expandtabs(9) }}", "expandtabs is not supported"),
        ("{{ (1).to_bytes(9, 'big') }}", "to_bytes is not supported"),
        ("{{ dict.update({}, a=1) }}", "update"),
        ("{{ lipsum(9) }}", "lipsum"),
        ("{{ 'x' | urlize }}", "urlize"),
        ("{{ '%9d' is odd }}", "a number is expected"),
        ("{{ raise_exception('\x1b' * 9000) }}", ": {501}$"),
        ("x" * 2_000_000, "has over 1,048,576 characters"),
    ],
    ids=lambda text: repr(text[:30]),
)
def test_what_cannot_be_bounded_is_an_error(source: str, reason: str) -> None:
    with pytest.raises(UsageError, match=reason):
        Template(source, {}).write(QUESTION)


@pytest.mark.usefixtures("small")
def test_the_limits_grow_with_the_conversation() -> None:
    messages = [{"role": role, "content": "é😀" * 500} for role in ("user", "assistant") * 200]
    source = "{% for m in messages %}{{ '<' + m.role + '>' + m.content | trim }}{% endfor %}"
    appending = repeated("''", "ns.x ~ '<' ~ messages[_].content + '>'", 400)
    for each in (source, appending):
        assert len(Template(each, {}).write(messages)) > 400_000


@pytest.mark.parametrize(
    "source",
    [
        "{{ messages[0].content.split(', ')[::-1] | join('-') ~ 1 ~ missing ~ none }}",
        "{{ messages[0].items() | list }} {{ messages[0]['items'] }} {{ messages[0].missing }}",
        "{{ '%s: %5.1f 2024' % ('a', 2) }} {{ '{}/{b:>4}'.format(1, b=2) }} {{ 7 % 4 - 2 ** 3 }}",
        "{% for a, b in {'b': 1, 'a': (2,)} | dictsort if b %}{{ loop.length }}{{ b }}{% endfor %}",
        "{{ ', '.join(messages | map(attribute='role') | unique) }} {{ '=' * 3 }} {{ 4 is even }}",
        "{% set text %}a\nb{% endset %}{% filter upper %}{{ text | indent(2) }}{% endfilter %}",
        "{% set ns = namespace(l=[]) %}{% for m in messages %}"
        "{% set ns.l = ns.l + [dict(m, a=1)] %}"
        "{{ loop.cycle(1, 2) }}{{ m.role.replace('u', 'v') }}{% endfor %}{{ ns.l | sort }}",
        "{{ ('<' | safe) + '<' }} {{ strftime_now('%d %b %Y') }} {{ 2.55 | round(1) }}",
    ],
)
def test_ordinary_templates_render_as_in_jinja(source: str) -> None:
    clock = {"strftime_now": datetime(2024, 7, 26).strftime}
    expected = ImmutableSandboxedEnvironment().from_string(source).render(clock, messages=QUESTION)
    assert Template(source, {}).write(QUESTION, (), clock) == expected
