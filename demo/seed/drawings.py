"""Draws flat illustrations for test products.

    Path("cup.png").write_bytes(image_for("A blue cup"))

The product name determines the shape (`shapes.toml`) and colour. Unknown products are drawn as a parcel.
"""

from __future__ import annotations

import io
import re
import tomllib
import zlib
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

from PIL import Image, ImageColor, ImageDraw

from demo.seed.outlines import parse_drawing

_IMAGE_SIZE: Final = 800  # pixels; twice the thumbnail size, and enough for a product page
_SUPERSAMPLING: Final = 2  # Pillow does not antialias, so draw larger and scale down
_FILL_RATIO: Final = 0.62  # the shape's longer side as a fraction of the image

_DRAWINGS: Final[dict[str, str]] = tomllib.loads(Path(__file__).with_name("shapes.toml").read_text(encoding="utf-8"))
SHAPES: Final = {word: drawing for words, drawing in _DRAWINGS.items() for word in words.split(", ")}


class Colour(NamedTuple):
    """A product colour and its matching background."""

    main: str
    back: str


# Keyed by the colour and material words that may appear in a product name.
_NAMED_COLOURS: Final = {
    "blue": Colour("#5585b5", "#dde8f1"),
    "terracotta, copper, cognac": Colour("#c5764e", "#f4e4d8"),
    "sage": Colour("#8aa88b", "#e4ebdf"),
    "ochre, yellow, brass": Colour("#dba93f", "#f4ead0"),
    "petrol": Colour("#35808a", "#d9eae9"),
    "pink, rose": Colour("#d58c8f", "#f6e4e2"),
    "navy": Colour("#3d5280", "#dfe3ee"),
    "green, olive, moss": Colour("#788a4c", "#e9ebd8"),
    "purple, plum": Colour("#8d6b9c", "#eae2ee"),
    "red": Colour("#c44f47", "#f5e0db"),
    "orange": Colour("#e58a3c", "#f8e7d3"),
    "white": Colour("#f7f5f0", "#bccdd6"),
    "cream, sand": Colour("#e6d3ae", "#e0e8e2"),
    "grey, steel, stainless, aluminium": Colour("#8d99a4", "#e3e7ea"),
    "black, cast-iron": Colour("#484d56", "#e8e4dd"),
    "oak, ash, natural, wooden, wood, bamboo, cork": Colour("#c39a63", "#f0e8da"),
    "brown, walnut, leather": Colour("#8a5d41", "#eee3d8"),
}
_COLOURS: Final = {word: colour for words, colour in _NAMED_COLOURS.items() for word in words.split(", ")}
_FALLBACK_COLOURS: Final = tuple(_NAMED_COLOURS.values())[:9]
# Fixed inks. `main`, `dark`, `light` and `back` depend on the product's colour.
_INKS: Final = {
    "ink": "#33373f", "steel": "#aab3bc", "white": "#fffdf9", "cream": "#f6dfb2", "wood": "#c99b66", "brown": "#6b4a37",
    "gold": "#edb94d", "red": "#d4614f", "leaf": "#6a9a6b", "moss": "#4f7f5a",
}  # fmt: skip

Rgb = tuple[int, ...]


class Motif(NamedTuple):
    """The shape and colour that fully determine an image. `drawing` is a value of `SHAPES`."""

    drawing: str
    colour: Colour


def image_for(name: str) -> bytes:
    """Return a deterministic PNG image for a product name."""
    file = io.BytesIO()
    draw(motif_for(name, zlib.crc32(name.encode()))).save(file, "PNG")
    return file.getvalue()


def motif_for(name: str, colour_index: int) -> Motif:
    """Return the motif for a product name. `colour_index` selects a fallback if the name mentions no colour."""
    shape = _last_match(SHAPES, name.partition(",")[0]) or "parcel"  # "French Press, 1 cup" is not a cup
    colour = _last_match(_COLOURS, name)
    return Motif(
        SHAPES[shape], _COLOURS[colour] if colour else _FALLBACK_COLOURS[colour_index % len(_FALLBACK_COLOURS)]
    )


def draw(motif: Motif) -> Image.Image:
    side = _IMAGE_SIZE * _SUPERSAMPLING
    inks = _inks(motif.colour)
    polygons = parse_drawing(motif.drawing)
    points = [point for polygon in polygons if polygon.ink != "back" for point in polygon.points]
    xs = [point.real for point in points]
    ys = [point.imag for point in points]
    width = max(xs) - min(xs)
    height = max(ys) - min(ys)
    centre = complex(min(xs) + width / 2, min(ys) + height / 2)
    # Square shapes look larger than slim ones, so draw them slightly smaller.
    scale = side * _FILL_RATIO / max(width, height, 0.56 * (width + height))
    image = Image.new("RGB", (side, side), inks["back"])
    pen = ImageDraw.Draw(image)
    floor = side / 2 + height * scale / 2
    radius_x = width * scale * 0.52
    radius_y = side * 0.018
    pen.ellipse((side / 2 - radius_x, floor - radius_y, side / 2 + radius_x, floor + radius_y), inks["shadow"])
    for ink, outline in polygons:
        transformed = ((point - centre) * scale + complex(side, side) / 2 for point in outline)
        pen.polygon([(round(point.real), round(point.imag)) for point in transformed], inks[ink])
    return image.reduce(_SUPERSAMPLING)


def _last_match(phrases: Iterable[str], name: str) -> str:
    """Return the phrase that ends last in `name`, or "". Longer phrases win ties, so "egg cup" beats "cup"."""
    text = f" {' '.join(re.findall(r'[a-z]+', name.lower()))} "
    matches = ((text.rfind(f" {phrase.replace('-', ' ')} "), phrase) for phrase in phrases)
    ranked = [(start + len(phrase), len(phrase), phrase) for start, phrase in matches if start >= 0]
    return max(ranked)[2] if ranked else ""


def _inks(colour: Colour) -> dict[str, Rgb]:
    inks: dict[str, Rgb] = {name: ImageColor.getrgb(code) for name, code in (_INKS | colour._asdict()).items()}
    main = inks["main"]
    dark = inks["ink"]
    is_pale = min(main) > 230  # lighter tones and white would be invisible
    return inks | {
        "dark": _blend(main, (20, 20, 35), 0.07 if is_pale else 0.24),
        "light": _blend(main, dark, 0.08) if is_pale else _blend(main, inks["white"], 0.36),
        "white": _blend(main, inks["steel"], 0.4) if is_pale else inks["white"],
        "shadow": _blend(inks["back"], dark, 0.08),
    }


def _blend(first: Rgb, second: Rgb, ratio: float) -> Rgb:
    return tuple(round(start + (end - start) * ratio) for start, end in zip(first, second, strict=True))
