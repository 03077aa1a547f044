"""Derives readable `#rrggbb` colours from the shop's brand colour, using WCAG 2 contrast ratios."""

from __future__ import annotations

from typing import Final

BLACK: Final = "#000000"
WHITE: Final = "#ffffff"
_TEXT_CONTRAST_MIN: Final = 4.5  # level AA


def contrast(first: str, second: str) -> float:
    """Return the contrast ratio of two colours, from 1 to 21."""
    darker, lighter = sorted(map(_luminance, (first, second)))
    return (lighter + 0.05) / (darker + 0.05)


def text_colour_for(background: str) -> str:
    """Return black or white, whichever is more readable. One of them reaches level AA on any background."""
    return max((WHITE, BLACK), key=lambda text: contrast(text, background))


def readable_colour(colour: str, background: str) -> str:
    """Return a colour, darkened or lightened just enough to be readable as text on a background."""
    pairs = list(zip(_channels(colour), _channels(text_colour_for(background)), strict=True))
    mixes = (
        "#" + bytes(start + (end - start) * percent // 100 for start, end in pairs).hex() for percent in range(101)
    )
    return next(mix for mix in mixes if contrast(mix, background) >= _TEXT_CONTRAST_MIN)


def _channels(colour: str) -> bytes:
    return bytes.fromhex(colour[1:])


def _luminance(colour: str) -> float:
    values = (channel / 255 for channel in _channels(colour))
    red, green, blue = (value / 12.92 if value <= 0.04045 else ((value + 0.055) / 1.055) ** 2.4 for value in values)
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue
