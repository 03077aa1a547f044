"""Resizes the shop's logo, and adapts it to light and dark backgrounds."""

from __future__ import annotations

import io
from functools import lru_cache, reduce
from typing import Final, Literal

from PIL import Image, ImageChops, ImageFilter

from services.orders.catalogue.resizing import decode_upload

Background = Literal["light", "dark"]

_DIMENSIONS_MAX: Final = (480, 120)  # twice the largest display size; the file is at most 231 KB
_FAINT_LEVELS: Final = {"light": slice(215, 256), "dark": slice(0, 90)}  # grey levels with too little contrast
_WHITE_MIN: Final = 240  # allows for JPEG noise


def resize_logo(upload: bytes) -> bytes:
    """Convert an upload to a PNG logo, preserving transparency. Raises `Problem` `invalid_picture`."""
    image = decode_upload(upload, keep_alpha=True)
    image.thumbnail(_DIMENSIONS_MAX, Image.Resampling.LANCZOS)
    return _encode_png(image)


@lru_cache(2)
def adapt_logo(background: Background, file: bytes) -> bytes:
    """Return the logo unchanged or, if it would be hard to see, with its lightness inverted and its hues preserved."""
    image = Image.open(io.BytesIO(file), formats=["PNG"]).convert("RGBA")
    *bands, alpha = image.split()
    min_channel = reduce(ImageChops.darker, bands)
    grey = image.convert("L")
    lighter = grey.point(lambda value: 255 - 2 * value)
    darker = grey.point(lambda value: 2 * value - 255)
    inverted = [ImageChops.subtract(ImageChops.add(band, lighter), darker) for band in bands]
    opaque = alpha.point(lambda value: 255 * (value > 127))
    if 0 in opaque.tobytes():  # only the outline touches the background
        outline = grey.histogram(opaque.filter(ImageFilter.FIND_EDGES))
        body = grey.histogram(opaque)
        faint_outline, faint_body = (
            sum(part[_FAINT_LEVELS[background]]) / (sum(part) or 1) for part in (outline, body)
        )
        has_own_background = faint_outline > 0.98 and faint_outline - faint_body > 0.03
        should_invert = faint_outline > 0.25 and not has_own_background
    else:  # a mostly white border counts as transparent, because 3.0.0 flattened logos onto white
        border = min_channel.histogram(opaque.filter(ImageFilter.FIND_EDGES))
        should_invert = background == "dark" and sum(border[_WHITE_MIN:]) > sum(border) / 2
        alpha = min_channel.point(lambda value: 4 * (_WHITE_MIN - value))
    return _encode_png(Image.merge("RGBA", [*inverted, alpha])) if should_invert else file


def _encode_png(image: Image.Image) -> bytes:
    image.save(file := io.BytesIO(), "PNG")
    return file.getvalue()
