"""Resizes the shop's logo, and adapts it to light and dark backgrounds."""

from __future__ import annotations

import io
from functools import lru_cache, reduce
from typing import Final, Literal

from PIL import Image, ImageChops, ImageFilter

from services.orders.catalogue.resizing import image_of_upload

Background = Literal["light", "dark"]

_PIXELS: Final = (480, 120)  # twice the largest size in which it is shown. The file is at most 231 KB
_FAINT: Final = {"light": slice(215, 256), "dark": slice(0, 70)}  # grey levels that are hard to see on each
_WHITE_MIN: Final = 240  # allows for JPEG noise


def logo_of(upload: bytes) -> bytes:
    """Return the PNG file of a logo, with its transparency. Raises `Problem` `invalid_picture`."""
    image = image_of_upload(upload, keeps_alpha=True)
    image.thumbnail(_PIXELS, Image.Resampling.LANCZOS)
    return _png(image)


@lru_cache(2)
def logo_on(background: Background, file: bytes) -> bytes:
    """Return the logo unchanged or, if it would be hard to see, with its lightness inverted and its hues preserved."""
    image = Image.open(io.BytesIO(file), formats=["PNG"]).convert("RGBA")
    *bands, alpha = image.split()
    low, high = reduce(ImageChops.darker, bands), reduce(ImageChops.lighter, bands)
    inverted = [ImageChops.add(ImageChops.subtract(band, low), ImageChops.invert(high)) for band in bands]
    if min(alpha.tobytes()) < 255:  # only the outline touches the background
        outline = alpha.point(lambda value: 255 * (value > 127)).filter(ImageFilter.FIND_EDGES)
        greys = image.convert("L").histogram(outline)
        should_invert = sum(greys[_FAINT[background]]) > sum(greys) / 4
    else:  # a mostly white border counts as transparent, because 3.0.0 flattened logos onto white
        border = low.histogram(alpha.filter(ImageFilter.FIND_EDGES))
        should_invert = background == "dark" and sum(border[_WHITE_MIN:]) > sum(border) / 2
        alpha = low.point(lambda value: 4 * (_WHITE_MIN - value))
    return _png(Image.merge("RGBA", [*inverted, alpha])) if should_invert else file


def _png(image: Image.Image) -> bytes:
    image.save(file := io.BytesIO(), "PNG")
    return file.getvalue()
