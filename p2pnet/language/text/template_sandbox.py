"""Jinja's sandbox, with limits on the time and memory of a rendering.

It runs in the calling thread: a subprocess would add a round trip to each rendering, and memory
limits for processes are not portable. Instead, templates are instrumented. Every value that they
create is measured, and the clock is read after every operation and loop iteration. An operation
whose cost is not linear in its operands is estimated before it runs, or is not offered.
"""

from __future__ import annotations

import re
import string
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextvars import ContextVar
from functools import wraps
from sys import getrefcount, getsizeof
from types import BuiltinMethodType, GeneratorType, MethodType
from typing import Any

from jinja2 import Template, TemplateError, meta, nodes
from jinja2.runtime import Context, LoopContext
from jinja2.sandbox import ImmutableSandboxedEnvironment
from jinja2.utils import Namespace, missing
from jinja2.visitor import NodeTransformer

from p2pnet.errors import SpecError

TEMPLATE_CHARS_MAX = 1 << 20
CPU_S_MAX = 10.0
# One value has about this many characters, plus a multiple of what the template was given.
VALUE_SIZE_MAX, SIZE_PER_INPUT = 1 << 22, 4
BYTES_PER_SIZE = 64  # all values together have that many times as many bytes
_LONG_TEXT, _LONG_TEXTS_WATCHED = 1024, 16  # characters; texts
_ITEM_SIZE = 16  # of a number, and of a container without its items
_INT_BITS_MAX = 1 << 14  # Python prints no longer ones
_DATE_SIZE_PER_CHAR = 1024  # of a pattern: the buffer that `strftime` may allocate
_SCANS_PER_CHAR = 1024  # character comparisons that cost as much as creating a character


class TemplateLimitError(SpecError):
    """A template has exceeded a limit, which is its fault and not the conversation's."""

    def __init__(self, excess: str) -> None:
        super().__init__(
            f"the model's chat template {excess}: import the model with another --chat-template"
        )


class _Budget:
    """What one rendering may still use."""

    def __init__(self, variables: Mapping[str, Any]) -> None:
        self._variables: Mapping[str, Any] | None = variables  # None: they have been measured
        self._size_max, self._bytes = VALUE_SIZE_MAX, 0
        self._sizes: dict[int, tuple[int, object]] = {}  # by id; the reference keeps it unique
        self._long_texts = deque[str]()
        self._cpu_deadline = time.thread_time() + CPU_S_MAX
        self._due = time.monotonic() + CPU_S_MAX

    def spend(self, size_bytes: int) -> None:
        """Counts allocated memory, and checks the time."""
        self._bytes += size_bytes
        if self._bytes > BYTES_PER_SIZE * self._size_max:
            self.allow(self._bytes // BYTES_PER_SIZE)
        if time.monotonic() > self._due:  # cheaper than the CPU clock, which ignores pauses
            if (left := self._cpu_deadline - time.thread_time()) <= 0:
                raise TemplateLimitError(f"takes over {CPU_S_MAX:g} s")
            self._due = time.monotonic() + left

    def allow(self, size: float) -> None:
        """Raises TemplateLimitError if a value of this size is too large."""
        if size > self._size_max and self._variables is not None:
            variables, self._variables = self._variables, None
            self._size_max += SIZE_PER_INPUT * self.size(variables)
        if size > self._size_max:
            raise TemplateLimitError("needs too much memory")

    def created(self, value: Any) -> Any:
        """Counts a new value, and returns it."""
        if type(value) is not str:
            self.allow(self.size(value))
            self.spend(getsizeof(value))
            return value
        if len(value) > _LONG_TEXT:
            self.allow(len(value))
            self._watch(value)
        self.spend(value.__sizeof__())  # five times as fast as `getsizeof`
        return value

    def _watch(self, text: str) -> None:
        """Refunds texts that are dropped soon, as when a template appends to one in a loop."""
        self._long_texts.append(text)
        if len(self._long_texts) > _LONG_TEXTS_WATCHED:
            oldest, unshared = self._long_texts.popleft(), object()
            if getrefcount(oldest) == getrefcount(unshared):
                self._bytes -= getsizeof(oldest)

    def size(self, value: Any) -> int:
        """About the length of a value's text, which also bounds the cost of comparing it.

        An item counts as often as it occurs. Each level of nesting adds a share, which bounds the
        depth: hashing a deep tuple would overflow the C stack.
        """
        if isinstance(value, str):
            return len(value)
        if isinstance(value, int):
            if value.bit_length() > _INT_BITS_MAX:
                raise TemplateLimitError("computes too large a number")
            return _ITEM_SIZE + value.bit_length() // 3
        if known := self._sizes.get(id(value)):
            return known[0]
        if isinstance(value, MethodType | BuiltinMethodType):
            return self.size(value.__self__)
        if not isinstance(value, Collection):
            return _ITEM_SIZE
        items = [*value, *value.values()] if isinstance(value, Mapping) else value
        return self._remember(value, sum(map(self.size, items)) + _ITEM_SIZE * (1 + len(items)))

    def lazily(self, items: Iterable[Any], operands: object) -> Iterator[Any]:
        """Counts the items of a generator, which is nested in the operands that it refers to."""

        def counted() -> Iterator[Any]:
            total = 0
            for item in items:
                total += self.size(self.created(item)) + _ITEM_SIZE
                self.allow(total)
                yield item

        generator = counted()
        self.allow(self._remember(generator, self.size(operands)))
        return generator

    def _remember(self, value: object, size: int) -> int:
        self._sizes[id(value)] = (size := size + size // 16), value
        self._bytes += 256  # for the entry
        return size


_budget = ContextVar[_Budget]("budget")


# Upper bounds on the results of operations, in terms of `_Budget.size`. They take the operands.


def _size(value: Any) -> int:
    return _budget.get().size(value)


def _padded(text: Any, width: Any = 0, *_: Any) -> int:
    return width if isinstance(width, int) else _size(width)


def _scanned(text: Any, *others: Any, **named: Any) -> int:
    """For searches that take quadratic time at worst."""
    return _size(text) * sum(map(_size, (*others, *named.values()))) // _SCANS_PER_CHAR


def _replaced(text: Any, old: Any, new: Any, count: Any = None) -> int:
    return str(text).count(str(old)) * len(str(new))


def _joined(items: Collection[Any], d: Any = "", attribute: Any = None) -> int:
    return len(items) * len(str(d))


def _indented(text: Any, width: Any = 4, first: Any = False, blank: Any = False) -> int:
    return len(str(text).splitlines()) * _padded(text, width)


def _formatted(pattern: Any, *values: Any, **named: Any) -> int:
    """For `%`. Its widths have three digits at most."""
    if re.search(r"[%)][-+ #\d.]*?(\*|\d{4})", text := str(pattern)):
        raise TemplateLimitError("formats a value too wide")
    return text.count("%") * (_size((values, named)) + 1000)


def _formatted_fields(text: str, *values: Any, **named: Any) -> int:
    """Likewise for `str.format`."""
    fields = [(name, spec or "") for _, name, spec, _ in string.Formatter().parse(text)]
    if any("." in (name or "") or re.search(r"\{|\d{4}", spec) for name, spec in fields):
        raise TemplateLimitError("formats a value too wide")
    return len(fields) * (_size((values, named)) + 1000)


def _json(
    value: Any, ensure_ascii: Any = False, indent: Any = None, separators: Any = None, *_: Any,
    **named: Any,
) -> int:  # fmt: skip
    each = _padded(value, indent or 0) + sum(map(_size, separators or ()))
    return each and each * _size(value) // _ITEM_SIZE


def _product(left: Any, right: Any) -> int:
    count, items = (left, right) if isinstance(left, int) else (right, left)
    is_repeated = isinstance(count, int) and isinstance(items, Collection)
    return int(count) * _size(items) if is_repeated else 0


def _power(base: Any, exponent: Any) -> int:
    if isinstance(base, int) and isinstance(exponent, int):
        _size(1 << max(0, min((base.bit_length() - 1) * exponent, _INT_BITS_MAX)))
    return 0


def _numbers_only(*values: Any, **named: Any) -> int:
    """For operations that would also subtract sets, or format a string."""
    if any(isinstance(value, Collection) for value in (*values, *named.values())):
        raise TypeError("a number is expected")
    return 0


def _rounded(value: Any, precision: Any = 0, method: Any = "") -> int:
    return _numbers_only(value) + _power(10, abs(precision))


def _sort_keys(items: Any, reverse: Any = 0, case_sensitive: Any = 0, attribute: Any = "") -> int:
    return _size(items) * (1 + str(attribute).count(","))


_Bounds = Mapping[str, Callable[..., float] | None]  # None: the cost is linear

_OPERATORS: _Bounds = {
    **dict.fromkeys(("+", "/", "//")),
    "-": _numbers_only,
    "*": _product,
    "**": _power,
    "%": lambda left, right: _formatted(left, right) if isinstance(left, str) else 0,
}
_METHODS: _Bounds = {
    **dict.fromkeys((
        "capitalize", "casefold", "copy", "count", "endswith", "find", "get", "index", "isalnum",
        "isalpha", "isascii", "isdecimal", "isdigit", "isidentifier", "islower", "isnumeric",
        "isprintable", "isspace", "istitle", "isupper", "items", "keys", "lower", "partition",
        "removeprefix", "removesuffix", "split", "splitlines", "startswith", "swapcase", "title",
        "upper", "values",
    )),
    **dict.fromkeys(("center", "ljust", "rjust", "zfill"), _padded),
    **dict.fromkeys(("lstrip", "rstrip", "strip"), _scanned),
    **dict.fromkeys(("rfind", "rindex", "rpartition", "rsplit"), _scanned),
    **dict.fromkeys(("format", "format_map"), _formatted_fields),
    "join": lambda separator, items: _joined(items, separator),
    "replace": _replaced,
}  # fmt: skip
_LINEAR_METHODS = frozenset(name for name, bound in _METHODS.items() if bound is None)
_FILTERS: _Bounds = {
    **dict.fromkeys((
        "abs", "attr", "capitalize", "count", "d", "default", "dictsort", "e", "escape", "first",
        "float", "forceescape", "int", "items", "last", "length", "list", "lower", "map", "max",
        "min", "random", "reject", "rejectattr", "reverse", "safe", "select", "selectattr",
        "string", "title", "truncate", "unique", "upper", "urlencode", "wordcount",
    )),
    "batch": lambda value, linecount, fill_with=None: linecount * _size([fill_with]),
    "center": lambda value, width=80: width,
    "format": _formatted,
    "indent": _indented,
    "join": _joined,
    "replace": _replaced,
    "round": _rounded,
    "slice": None,
    "sort": _sort_keys,
    "sum": lambda values, attribute=None, start=0: _numbers_only(start),
    "tojson": _json,
    "trim": _scanned,
}  # fmt: skip


def _bounded(function: Callable[..., Any], bound: Callable[..., float] | None) -> Any:
    """Wraps a filter or a test. Jinja cannot evaluate it while compiling, without a budget."""
    first = int(hasattr(function, "jinja_pass_arg"))  # it is first given a context
    is_search = bound is _scanned  # which is linear without a text to search for

    @wraps(function)
    def call(*args: Any, **named: Any) -> Any:
        budget = _budget.get()
        if bound is not None and (not is_search or len(args) + len(named) > 1):
            args = _listed(args)
            budget.allow(bound(*args[first:], **named))
        result = function(*args, **named)
        if isinstance(result, GeneratorType | reversed):
            return budget.lazily(result, (args[first:], named))
        if result is args[first]:
            budget.spend(0)
            return result
        return budget.created(result)

    return call


def _listed(args: tuple[Any, ...]) -> tuple[Any, ...]:
    """Replaces iterators by lists, so that their items can be counted."""
    if not any(hasattr(type(arg), "__next__") for arg in args):
        return args
    created = _budget.get().created
    return tuple(created(list(arg)) if isinstance(arg, Iterator) else arg for arg in args)


def _checked_arguments(
    function: Any, owner: object, args: tuple[Any, ...], named: Mapping[str, Any]
) -> tuple[Any, ...]:
    """Checks a call of a function, or of a method of `owner`. Returns its positional arguments."""
    budget = _budget.get()
    budget.allow(sum(map(budget.size, (*args, *named.values()))))
    if isinstance(owner, int | float | type | Collection):
        if function.__name__ not in _METHODS:
            raise TemplateError(f"the method {function.__name__} is not supported")
        if bound := _METHODS[function.__name__]:
            args = _listed(args)
            budget.allow(bound(owner, *args, **named))
    elif getattr(function, "__name__", "").startswith("strftime"):
        budget.allow(_DATE_SIZE_PER_CHAR * budget.size(args))
    return args


def _created(value: Any) -> Any:
    return _budget.get().created(value)


def _shallow(value: Any) -> Any:
    """Counts a value that has no more items than its operands, such as a slice."""
    _budget.get().spend(getsizeof(value))
    return value


def _written(value: Any) -> Any:
    """Counts output, which is buffered."""
    budget = _budget.get()
    budget.spend(value.__sizeof__() if type(value) is str else _ITEM_SIZE * budget.size(value))
    return value


def _concatenated(parts: Iterable[Any]) -> str:
    texts, budget = list(map(str, parts)), _budget.get()
    budget.allow(sum(map(len, texts)))
    return str(budget.created("".join(texts)))


def _tilde(operands: tuple[Any, ...]) -> Any:
    """Jinja's operator `~`."""
    budget = _budget.get()
    budget.allow(sum(map(budget.size, operands)))
    return budget.created("".join(map(str, operands)))


class _Instrumenter(NodeTransformer):
    """Adds counting to the nodes for which Jinja has no hook, as filters."""

    def generic_visit(self, node: nodes.Node, *args: Any, **kwargs: Any) -> nodes.Node:
        node = super().generic_visit(node)
        match node:
            case nodes.Output():
                node.nodes = [_through(_written, child) for child in node.nodes]
            case nodes.For():
                node.body.insert(0, nodes.ExprStmt(_through(_shallow, nodes.Const(None))))
                node.test = node.test and _through(_shallow, node.test)
            case nodes.Concat():
                return _through(_tilde, nodes.Tuple(node.nodes, "load"))
            case nodes.List() | nodes.Dict() | nodes.Tuple(ctx="load"):
                return _through(_created, node)
            case nodes.Compare(ops=[nodes.Operand(op="eq" | "ne", expr=nodes.Const())]):
                pass
            case nodes.Test(args=[], kwargs=[], dyn_args=None, dyn_kwargs=None) if (
                node.name not in ("lower", "upper")
            ):
                pass  # these take constant time too
            case nodes.Compare() | nodes.Test() | nodes.Getitem(arg=nodes.Slice()):
                return _through(_shallow, node)
        return node


def _through(function: Callable[..., Any], node: nodes.Node) -> nodes.Expr:
    return nodes.Filter(node, function.__name__, [], [], None, None, lineno=node.lineno)


class _Namespace(Namespace):
    def __repr__(self) -> str:
        return "<Namespace>"  # its attributes change, so it has no size


class Sandbox(ImmutableSandboxedEnvironment):
    """Compiles and renders untrusted templates.

    Args:
        to_json: the filter `tojson`, with transformers' arguments.
        options: of Jinja's `Environment`.
    """

    intercepted_binops = frozenset(_OPERATORS)
    concat = staticmethod(_concatenated)

    def __init__(self, to_json: Callable[..., str], **options: Any) -> None:
        super().__init__(optimized=False, **options)
        known = {**self.filters, "tojson": to_json}
        self.filters = {name: _bounded(known[name], bound) for name, bound in _FILTERS.items()}
        self.filters |= {f.__name__: f for f in (_created, _shallow, _written, _tilde)}
        tests: Mapping[str, Any] = self.tests
        for name in ("divisibleby", "even", "odd"):
            self.tests[name] = _bounded(tests[name], _numbers_only)
        self.globals["namespace"] = _Namespace
        self.globals["dict"] = lambda *args, **named: dict(*args, **named)  # the class has `update`
        del self.globals["lipsum"]

    def load(self, source: str) -> tuple[Template, set[str]]:
        """Returns a compiled template, and the variables that it reads."""
        if len(source) > TEMPLATE_CHARS_MAX:
            raise TemplateError(f"it has over {TEMPLATE_CHARS_MAX:,} characters")
        tree = _Instrumenter().visit(self.parse(source))
        tree.set_environment(self)
        template = self.from_string(tree)
        template.globals = dict(template.globals)  # a ChainMap is slow to copy at each rendering
        return template, meta.find_undeclared_variables(tree)

    def render(self, template: Template, variables: Mapping[str, Any]) -> str:
        """Raises TemplateLimitError, or whatever the template raises."""
        token = _budget.set(_Budget(variables))
        try:
            return template.render(variables)
        finally:
            _budget.reset(token)

    def call_binop(self, context: Context, operator: str, left: Any, right: Any) -> Any:
        budget = _budget.get()
        if bound := _OPERATORS[operator]:
            budget.allow(bound(left, right))
        return budget.created(self.binop_table[operator](left, right))

    def call(self, context: Context, function: Any, /, *args: Any, **named: Any) -> Any:
        budget, method = _budget.get(), getattr(function, "__wrapped__", function)
        given = {key: value for key, value in named.items() if key not in _JINJAS_KEYWORDS}
        owner = method.__self__ if isinstance(method, MethodType | BuiltinMethodType) else None
        if type(owner) is str and method.__name__ in _LINEAR_METHODS:  # the usual case
            result = function(*args, **given)
        else:
            args = _checked_arguments(method, owner, args, given)
            result = super().call(context, function, *args, **named)
        if isinstance(owner, str) and isinstance(result, list | tuple):
            budget.spend(getsizeof(owner) + _ITEM_SIZE * len(result))  # for its pieces
        return budget.created(result)

    def getitem(self, obj: Any, argument: Any) -> Any:
        """See Jinja's `SandboxedEnvironment`. Filters call it too, for `attribute`."""
        if type(obj) is dict and type(argument) is str and argument in obj:
            return obj[argument]
        value, budget = super().getitem(obj, argument), _budget.get()
        is_measured = isinstance(obj, dict | list | tuple)  # as a part of `obj`
        budget.spend(0 if is_measured else budget.size(value))
        return value

    def getattr(self, obj: Any, attribute: str) -> Any:
        """As Jinja's, with shortcuts for the usual types that pay for the instrumentation."""
        if type(obj) is dict and attribute not in _DICT_ATTRIBUTES:
            return obj[attribute] if attribute in obj else self.undefined(obj=obj, name=attribute)
        if type(obj) in _SAFE_TYPES and not attribute.startswith(("_", "format")):
            value = getattr(obj, attribute, missing)
            return self.undefined(obj=obj, name=attribute) if value is missing else value
        return super().getattr(obj, attribute)


_JINJAS_KEYWORDS = ("_loop_vars", "_block_vars")
_SAFE_TYPES = (str, _Namespace, LoopContext)
_DICT_ATTRIBUTES = frozenset(dir(dict))
