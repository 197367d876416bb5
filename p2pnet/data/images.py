"""Loads images from a folder that has one subfolder per class, like torchvision's ImageFolder."""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from p2pnet.base.installation import needs_package
from p2pnet.base.text import counted
from p2pnet.data import arrays
from p2pnet.data.arrays import Array, Samples
from p2pnet.data.labels import Names, normalize_label, remap_labels
from p2pnet.data.references import files_of
from p2pnet.errors import UsageError

_HEIF = (".heic", ".heif")
IMAGE_SUFFIXES = (
    ".png", ".jpg", ".jpeg", ".bmp", ".gif", ".webp", ".tif", ".tiff", ".avif", *_HEIF
)  # fmt: skip
IMAGES_BYTES_MAX = 16 << 30
PIXELS_MAX = 100_000_000  # of one image
_SHOWN = 8  # unreadable files named in an error
_SPLITS = {"train", "training", "test", "testing", "val", "valid", "validation", "dev", "eval"}

log = logging.getLogger(__name__)


def has_images(place: str) -> bool:
    """Whether `place` is an image, a pattern for images, or a folder whose data are images."""
    path = Path(place).expanduser()
    if not os.path.isdir(path):  # unlike Path.is_dir, this accepts overlong names
        return path.suffix.lower() in IMAGE_SUFFIXES
    beside = {entry.suffix.lower() for entry in path.iterdir() if entry.is_file()}
    has_own_images = not beside.isdisjoint(IMAGE_SUFFIXES) and beside.isdisjoint(
        arrays.ARRAY_SUFFIXES
    )
    return has_own_images or any(map(_images, _folders(path)))


class _BrokenError(UsageError):
    """A file is not a valid image."""


class ImageFolder:
    """The images in a folder, labelled by their subfolders.

    Without `needs_labels`, `place` may be anything that `has_images` accepts.

    Raises:
        UsageError: the subfolders are not classes.
    """

    def __init__(self, place: str, *, needs_labels: bool = True) -> None:
        self.folder = Path(place).expanduser()
        self.classes: tuple[str, ...] = ()
        if not needs_labels:
            files = (
                _images(self.folder) if self.folder.is_dir() else files_of(place, IMAGE_SUFFIXES)
            )
            self.files = [Path(file) for file in files]
            self.labels: Array = np.empty((len(self.files), 0), np.int64)
            return
        folders = _folders(self.folder) if self.folder.is_dir() else []
        found: dict[str, list[Path]] = {}
        for folder in folders:
            found.setdefault(normalize_label(folder.name), []).extend(_images(folder))
        self.classes = tuple(sorted(name for name, files in found.items() if files))
        if not self.classes:
            raise UsageError(
                f"{self.folder} has no folders of images: each class needs a folder of its "
                "own, such as cats and dogs"
            )
        if {name.lower() for name in self.classes} <= _SPLITS:
            raise UsageError(
                f"{' and '.join(self.classes)} in {self.folder} are not classes: name one of these "
                f"folders, such as {self.folder / self.classes[-1]}"
            )
        self.files = [file for name in self.classes for file in found[name]]
        counts = [len(found[name]) for name in self.classes]
        self.labels = np.repeat(np.arange(len(counts), dtype=np.int64), counts)

    def number_by(self, known: Sequence[str], whose: str) -> None:
        """Renumbers the classes in the order of `known`. Raises as `remap_labels`."""
        self.labels = remap_labels(self.labels, self.classes, known, whose)
        self.classes = tuple(known)

    def samples(self, wanted: Sequence[int] = ()) -> Samples:
        """Loads all images as float32 from 0 to 1, in the `wanted` shape [channels, height, width].

        Images are resized and centre-cropped. Without `wanted` they keep their size, which must be
        the same for all.

        Raises:
            UsageError: the package pillow is missing, or a file is damaged.
        """
        with needs_package(self.folder, "pillow"):
            from PIL import Image
        Image.MAX_IMAGE_PIXELS = PIXELS_MAX
        if any(file.suffix.lower() in _HEIF for file in self.files):
            with needs_package("an image in .heic", "pi-heif"):
                from pi_heif import register_heif_opener  # the format of iPhones
            register_heif_opener()
        if wanted and (len(wanted) != 3 or wanted[0] not in (1, 3)):
            raise UsageError(
                f"{self.folder} has images, but the network takes samples of {list(wanted)}, not "
                "of [3, height, width]"
            )
        size = (wanted[2], wanted[1]) if wanted else self._opened(self.files[0]).size
        channels = wanted[0] if wanted else 3
        shape = (len(self.files), channels, size[1], size[0])
        if 4 * np.prod(shape, dtype=np.int64) > IMAGES_BYTES_MAX:
            raise UsageError(f"{self.folder} has more images than fit into memory: split it")
        x, others, broken = np.empty(shape, np.float32), set(), []
        for place, file in enumerate(self.files):
            try:
                image = self._opened(file)
            except _BrokenError as error:
                broken.append(str(error))
                continue
            with image:
                if image.size != size:
                    others.add(image.size)
                    if not wanted:
                        raise UsageError(
                            f"{file} is {_shown(image.size)}, but {self.files[0].name} is "
                            f"{_shown(size)}: their size depends on the network, so "
                            "name the folder when you train"
                        )
                x[place] = _pixels(image, channels, size)
        if broken:
            more = f"; and {len(broken) - _SHOWN} more" * (len(broken) > _SHOWN)
            raise UsageError(f"{'; '.join(broken[:_SHOWN])}{more}. Move them elsewhere")
        numbered = ", ".join(f"{name} = {at}" for at, name in enumerate(self.classes[:10]))
        log.warning(
            "%s: %s%s%s", self.folder, counted(len(self.files), "image"),
            f" of {numbered}" * bool(numbered),
            f", resized and centre-cropped to {_shown(size)}" * bool(others),
        )  # fmt: skip
        return Samples(x, self.labels, Names(self.classes))

    def _opened(self, file: Path) -> Any:
        from PIL import Image, ImageOps, UnidentifiedImageError

        try:
            with Image.open(file) as image:
                turned = ImageOps.exif_transpose(image)  # phones store the orientation in EXIF
                return _in_8_bits(turned, image.format)
        except UnidentifiedImageError:
            raise _BrokenError(f"{file} is not an image") from None
        except (OSError, ValueError, SyntaxError, Image.DecompressionBombError) as error:
            raise _BrokenError(f"{file} is damaged, or not an image: {error}") from None


def _in_8_bits(image: Any, kind: str | None) -> Any:
    """Scales a 16-bit image to 8 bits. pillow would clip values above 255 instead."""
    from PIL import Image

    if image.mode[0] not in "IF":
        return image
    if not image.mode.startswith("I;16") and kind != "PNG":
        raise ValueError("save it with 8 or 16 bits a pixel")
    return Image.fromarray((np.asarray(image) / 257).round().astype(np.uint8))


def _pixels(image: Any, channels: int, size: tuple[int, int]) -> Array:
    from PIL import ImageOps

    if image.mode in ("RGBA", "LA", "PA") or "transparency" in image.info:
        white = image.convert("RGBA")
        image = white.copy()
        image.paste((255, 255, 255, 255), (0, 0, *image.size))
        image.alpha_composite(white)
    image = image.convert("RGB" if channels == 3 else "L")
    if image.size != size:
        image = ImageOps.fit(image, size)
    pixels = np.asarray(image, np.float32) / np.float32(255)
    return pixels.transpose(2, 0, 1) if channels == 3 else pixels[None]


def _shown(size: tuple[int, int]) -> str:
    return f"{size[0]} x {size[1]}"


def _folders(path: Path) -> list[Path]:
    return [entry for entry in path.iterdir() if entry.name[0] != "." and os.path.isdir(entry)]


def _images(folder: Path) -> list[Path]:
    """Returns the images in a folder and its subfolders, sorted by path."""
    found = (path for path in folder.rglob("*") if path.suffix.lower() in IMAGE_SUFFIXES)
    return sorted(path for path in found if path.name[0] != ".")
