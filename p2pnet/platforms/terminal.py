"""The terminal's modes and job control, the encoding of standard streams, and shell quoting."""

from __future__ import annotations

import errno
import os
import re
import shlex
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, TextIO

if sys.platform != "win32":
    import termios

_VIRTUAL_TERMINAL_PROCESSING = 4  # a console mode of Windows


def prepare_streams() -> None:
    """On Windows, gives redirected standard streams the encoding and newlines of other systems."""
    if sys.platform == "win32":
        for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
            stream = getattr(sys, name)
            if stream is None:  # pythonw.exe has no console
                setattr(sys, name, open(os.devnull, mode, encoding="utf-8"))  # noqa: SIM115
            elif stream.isatty() or os.environ.get("PYTHONIOENCODING"):
                continue
            elif mode == "r":  # PowerShell may send a byte order mark
                stream.reconfigure(encoding="utf-8-sig", errors="replace")
            else:
                stream.reconfigure(encoding="utf-8", newline="\n")


def is_broken_pipe(error: Exception) -> bool:
    """Whether an error says that our output has no reader. Windows reports that as EINVAL."""
    if sys.platform == "win32" and isinstance(error, OSError) and error.errno == errno.EINVAL:
        try:
            sys.stdout.flush()
        except OSError:
            return True
    return isinstance(error, BrokenPipeError)


def command_line(*words: str) -> str:
    """Quotes words for this system's shell. Windows's Command Prompt knows only double quotes."""
    if sys.platform == "win32":
        return " ".join(
            word if re.fullmatch(r"[\w:=./\\-]+", word) else f'"{word}"' for word in words
        )
    else:
        return shlex.join(words)


def can_quote(word: str) -> bool:
    """Whether `command_line` keeps a word as text. Windows's two shells share no escapes."""
    return sys.platform != "win32" or not re.search(r'["`“”„]|\$[\w({?^$:]|[%!].*[%!]', word)


def is_terminal(stream: TextIO) -> bool:
    """Like `isatty`, which on Windows is also true of NUL, the input of many scripts."""
    return stream.isatty() and _is_console(stream)


def enable_escape_sequences(out: TextIO) -> bool:
    """Whether a terminal follows ANSI escape sequences, which a Windows console is asked to do."""
    if sys.platform == "win32":
        return _is_console(out, new_mode=_VIRTUAL_TERMINAL_PROCESSING)
    else:
        return os.environ.get("TERM", "dumb") != "dumb"


def _is_console(stream: TextIO, new_mode: int = 0) -> bool:
    """Whether Windows has a console for a stream, and lets it add a mode; True elsewhere."""
    if sys.platform == "win32":
        import msvcrt

        import pywintypes
        import win32console

        try:
            handle = msvcrt.get_osfhandle(stream.fileno())
            console: Any = win32console.PyConsoleScreenBufferType(handle)
            mode = console.GetConsoleMode()
            if new_mode:
                console.SetConsoleMode(mode | new_mode)
        except pywintypes.error:
            return False
    return True


def is_foreground(out: TextIO) -> bool:
    """Whether this process is in the foreground: not after `p2pnet join &`, or Ctrl-Z and `bg`."""
    if sys.platform == "win32":
        return True
    else:
        try:
            return os.tcgetpgrp(out.fileno()) == os.getpgrp()
        except OSError:  # the terminal is gone
            return False


def disable_echo(out: TextIO) -> None:
    """Hides typed keys. Windows shows them only while a program reads them."""
    # Changing the mode in the background would stop this process.
    if sys.platform != "win32" and is_foreground(out):
        with suppress(termios.error):  # the terminal is gone
            modes = termios.tcgetattr(out)
            modes[3] &= ~termios.ECHO
            termios.tcsetattr(out, termios.TCSANOW, modes)


@contextmanager
def without_echo(out: TextIO, on_continue: Callable[[], None]) -> Iterator[None]:
    """Hides typed keys, and calls `on_continue` from a signal handler after Ctrl-Z and `fg`."""
    if sys.platform == "win32":
        yield
    else:
        modes = termios.tcgetattr(out)
        before = signal.signal(signal.SIGCONT, lambda number, frame: on_continue())
        disable_echo(out)
        try:
            yield
        finally:
            if is_foreground(out):  # otherwise the shell owns the terminal and its modes
                with suppress(termios.error):
                    # TCSAFLUSH would do both, but waits for a terminal whose output is held.
                    termios.tcflush(out, termios.TCIFLUSH)
                    termios.tcsetattr(out, termios.TCSANOW, modes)
            signal.signal(signal.SIGCONT, before)
