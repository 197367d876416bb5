"""Pictures in folders that are named after their classes, as samples for a network."""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from p2pnet.base.text import counted
from p2pnet.data import arrays
from p2pnet.data.arrays import Samples
from p2pnet.data.labels import Names, normalize_name, remap_labels
from p2pnet.data.references import files_of
from p2pnet.errors import UsageError

Array = np.ndarray[Any, np.dtype[Any]]

_APPLE = (".heic", ".heif")
SUFFIXES = (
    ".png", ".jpg", ".jpeg", ".bmp", ".gif", ".webp", ".tif", ".tiff", ".avif", *_APPLE
)  # fmt: skip
BYTES_MAX = 16 << 30
PIXELS_MAX = 100_000_000  # of one picture
_SHOWN = 8  # files that cannot be read
_SPLITS = {"train", "training", "test", "testing", "val", "valid", "validation", "dev", "eval"}

log = logging.getLogger(__name__)


def has_images(place: str) -> bool:
    """Whether it is a picture, a pattern for some, or a folder in which they are the data."""
    path = Path(place).expanduser()
    if not os.path.isdir(path):  # also of a name that is too long
        return path.suffix.lower() in SUFFIXES
    beside = {it.suffix.lower() for it in path.iterdir() if it.is_file()}
    lie_here = not beside.isdisjoint(SUFFIXES) and beside.isdisjoint(arrays.SUFFIXES)
    return lie_here or any(map(_pictures, _folders(path)))


class _BrokenError(UsageError):
    """A file that is no picture."""


class ImageFolder:
    """The pictures in a folder, by the folders in it.

    Without `needs_labels`, `place` may be whatever `has_images`.

    Raises:
        UsageError: the folders are no classes.
    """

    def __init__(self, place: str, *, needs_labels: bool = True) -> None:
        self.folder = Path(place).expanduser()
        self.classes: tuple[str, ...] = ()
        if not needs_labels:
            is_folder = self.folder.is_dir()
            self.files = (
                _pictures(self.folder) if is_folder else [*map(Path, files_of(place, SUFFIXES))]
            )
            self.labels = np.empty((len(self.files), 0), np.int64)
            return
        folders = _folders(self.folder) if self.folder.is_dir() else []
        found = {normalize_name(it.name): _pictures(it) for it in folders}
        self.classes = tuple(sorted(name for name, files in found.items() if files))
        if not self.classes:
            raise UsageError(
                f"{self.folder} has no folders of pictures: each class needs a folder of its "
                "own, such as cats and dogs"
            )
        if {name.lower() for name in self.classes} <= _SPLITS:
            raise UsageError(
                f"{' and '.join(self.classes)} in {self.folder} are no classes: name one of these "
                f"folders, such as {self.folder / self.classes[-1]}"
            )
        self.files = [file for name in self.classes for file in found[name]]
        numbers = [[number] * len(found[name]) for number, name in enumerate(self.classes)]
        self.labels = np.array([it for row in numbers for it in row], np.int64)

    def number_by(self, known: Sequence[str], whose: str) -> None:
        """Gives classes the numbers that they have elsewhere; raises as `remap_labels`."""
        self.labels = remap_labels(self.labels, self.classes, known, whose)
        self.classes = tuple(known)

    def samples(self, wanted: Sequence[int] = ()) -> Samples:
        """All of them as float32 from 0 to 1, [colours, height, width] as wanted.

        They are scaled, and cut at the sides that are too long. Without a wish they stay as large
        as they are, which must be the same for all.

        Raises:
            UsageError: the package pillow is missing, or a file is damaged.
        """
        try:
            from PIL import Image
        except ImportError:
            raise UsageError(
                f"{self.folder} needs the package pillow: pip install p2pnet[pictures]"
            ) from None
        Image.MAX_IMAGE_PIXELS = PIXELS_MAX
        if any(file.suffix.lower() in _APPLE for file in self.files):
            _open_apples()
        if wanted and (len(wanted) != 3 or wanted[0] not in (1, 3)):
            raise UsageError(
                f"{self.folder} has pictures, but the network takes samples of {list(wanted)}, not "
                "of [3, height, width]"
            )
        size = (0, 0) if not wanted else (wanted[2], wanted[1])
        colours = wanted[0] if wanted else 3
        if not size[0]:
            size = self._opened(self.files[0]).size
        shape = (len(self.files), colours, size[1], size[0])
        if 4 * np.prod(shape, dtype=np.int64) > BYTES_MAX:
            raise UsageError(f"{self.folder} has more pictures than fit into memory: divide it")
        x, others, broken = np.empty(shape, np.float32), set(), []
        for place, file in enumerate(self.files):
            try:
                picture = self._opened(file)
            except _BrokenError as error:
                broken.append(str(error))
                continue
            with picture:
                if picture.size != size:
                    others.add(picture.size)
                    if not wanted:
                        raise UsageError(
                            f"{file} is {_shown(picture.size)}, but {self.files[0].name} is "
                            f"{_shown(size)}: only a network says what size they should get, so "
                            "name the folder when you train"
                        )
                x[place] = _numbers(picture, colours, size)
        if broken:
            more = f"; and {len(broken) - _SHOWN} more" * (len(broken) > _SHOWN)
            raise UsageError(f"{'; '.join(broken[:_SHOWN])}{more}. Move them elsewhere")
        numbered = ", ".join(f"{name} = {at}" for at, name in enumerate(self.classes[:10]))
        log.warning(
            "%s: %s%s%s", self.folder, counted(len(self.files), "picture"),
            f" of {numbered}" * bool(numbered),
            f", scaled to {_shown(size)}; what is too long is cut at both ends" * bool(others),
        )  # fmt: skip
        return Samples(x, self.labels, Names(self.classes))

    def _opened(self, file: Path) -> Any:
        from PIL import Image, ImageOps, UnidentifiedImageError

        try:
            with Image.open(file) as picture:
                turned = ImageOps.exif_transpose(picture)  # as phones turn them
                return _in_8_bits(turned, picture.format)
        except UnidentifiedImageError:
            raise _BrokenError(f"{file} is no picture") from None
        except (OSError, ValueError, SyntaxError, Image.DecompressionBombError) as error:
            raise _BrokenError(f"{file} is damaged, or no picture: {error}") from None


def _open_apples() -> None:
    """Has pillow read what phones of Apple write."""
    try:
        from pi_heif import register_heif_opener
    except ImportError:
        raise UsageError(
            "pictures in .heic need the package pi-heif: pip install p2pnet[pictures]"
        ) from None
    register_heif_opener()


def _in_8_bits(picture: Any, kind: str | None) -> Any:
    """Of more bits pillow would cut off what is brighter than 255."""
    from PIL import Image

    if picture.mode[0] not in "IF":
        return picture
    if not picture.mode.startswith("I;16") and kind != "PNG":
        raise ValueError("save it with 8 or 16 bits a pixel")
    return Image.fromarray((np.asarray(picture) / 257).round().astype(np.uint8))


def _numbers(picture: Any, colours: int, size: tuple[int, int]) -> Array:
    from PIL import ImageOps

    if picture.mode in ("RGBA", "LA", "PA") or "transparency" in picture.info:
        white = picture.convert("RGBA")
        picture = white.copy()
        picture.paste((255, 255, 255, 255), (0, 0, *picture.size))
        picture.alpha_composite(white)
    picture = picture.convert("RGB" if colours == 3 else "L")
    if picture.size != size:
        picture = ImageOps.fit(picture, size)
    pixels = np.asarray(picture, np.float32) / np.float32(255)
    return pixels.transpose(2, 0, 1) if colours == 3 else pixels[None]


def _shown(size: tuple[int, int]) -> str:
    return f"{size[0]} x {size[1]}"


def _folders(path: Path) -> list[Path]:
    return [Path(it.path) for it in os.scandir(path) if it.is_dir() and it.name[0] != "."]


def _pictures(folder: Path) -> list[Path]:
    """The pictures in a folder and those in it, in the order of their names."""
    found = (it for it in folder.rglob("*") if it.suffix.lower() in SUFFIXES)
    return sorted(it for it in found if it.name[0] != ".")
