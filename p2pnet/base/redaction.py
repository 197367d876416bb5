"""Removes local paths and URLs' secrets from texts that leave this machine.

A path usually has its user's name in it, and a URL may have a password, or a token in its query.
"""

from __future__ import annotations

import os
import re

from p2pnet.base.text import printable

HIDDEN_PATH = "<path>"
_URL = re.compile(r"(?!file:)([a-z][a-z0-9+]{0,15}://)(?:[^/?#]*@)?([^?#]*).*", re.I | re.DOTALL)
_URL_IN_TEXT = re.compile(r"\b[a-z][a-z0-9+]{0,15}://\S*[^\s:;,.'\")]", re.I)
# A folder's name may have spaces. Multiaddrs and libp2p's protocols only look like paths.
_PATH_IN_TEXT = re.compile(
    r"(?:\bfile://|\bunix:|(?<![^\s'\"`(\[{<=:,])(?:~|\.\.?)?)/"
    r"(?!(?:ip[46]|dns\w*|p2p|ipfs|p2pnet[\w.]*)/)"
    r"(?:[^/:]{0,254}[^/:\s'\"`(\[=]/)+(?:[^\s'\"`]*[^\s:;,.'\"`)\]])?"
)
# C:\..., C:/..., \\server\..., ~\... or ..\...; an OSError's message doubles the backslashes.
_WINDOWS_PATH_IN_TEXT = re.compile(
    r"(?:(?:\\{2,4}\?\\{1,2})?\b[A-Za-z]:(?:\\+|/(?!/))|(?<![^\s'\"`(\[{<=:,])(?:\\{2,}|(?:~|\.\.?)\\+))"
    r"(?:[^\\/:]{0,254}[^\\/:\s'\"`(\[=][\\/]+)*(?:[^\s'\"`]*[^\s:;,.'\"`)\]])?"
)


def public_url(url: str) -> str:
    """A URL without its credentials, query and fragment."""
    return _URL.sub(r"\1\2", url)


def public_name(place: str) -> str:
    """The last part of a path, or of a URL's path. The user's home directory is called "home"."""
    if _URL.match(place):
        return public_url(place).rstrip("/").rpartition("/")[2]
    name = os.path.basename(os.path.normpath(place))
    is_home = name.startswith("~") or name == os.path.basename(os.path.expanduser("~"))
    return "home" if is_home else name


def public_place(place: str) -> str:
    """What others may know about where a file came from: its `public_url`, or its own name."""
    return public_url(place) if _URL.match(place) else public_name(place)


def redacted(text: str) -> str:
    """An error message as peers may see it: one printable line, without paths or URLs' secrets."""
    text = printable(text)
    if "/" not in text and "\\" not in text:
        return text
    home = os.path.expanduser("~")
    if " " in home:  # otherwise its end could not be told from the next word
        for spelling in (home, home.replace("\\", "\\\\"), home.replace("\\", "/")):
            text = text.replace(spelling, "/home/user")
    text = _URL_IN_TEXT.sub(lambda url: public_url(url[0]), text)
    return _PATH_IN_TEXT.sub(HIDDEN_PATH, _WINDOWS_PATH_IN_TEXT.sub(HIDDEN_PATH, text))
