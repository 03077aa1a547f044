"""Draws images for the products of test data: a flat illustration on a soft background.

    Path("cup.png").write_bytes(image_for("A blue cup"))

The name of the product decides the shape (`shapes.toml`) and the colour. An unknown thing is drawn as a parcel.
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

from demo.seed.outlines import polygons_of

_SIDE: Final = 800  # pixels: twice the small size of an image, and enough for the page of a product
_FINER: Final = 2  # Pillow draws hard edges. So draw this many times larger, and then reduce the image
_SHARE: Final = 0.62  # of the image's side, for the longer side of the thing

_DRAWINGS: Final[dict[str, str]] = tomllib.loads(Path(__file__).with_name("shapes.toml").read_text(encoding="utf-8"))
SHAPES: Final = {word: drawing for words, drawing in _DRAWINGS.items() for word in words.split(", ")}


class Colour(NamedTuple):
    """The colour of a thing, and of the background that suits it."""

    main: str
    back: str


# By the words of a name that mean them. A material has the colour that people expect of it.
_NAMED: Final = {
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
_COLOURS: Final = {word: colour for words, colour in _NAMED.items() for word in words.split(", ")}
_FREE_COLOURS: Final = tuple(_NAMED.values())[:9]  # for names that say no colour
# The inks that are the same in every image. The others are `main`, `dark`, `light` and `back`.
_INKS: Final = {
    "ink": "#33373f", "steel": "#aab3bc", "white": "#fffdf9", "cream": "#f6dfb2", "wood": "#c99b66", "brown": "#6b4a37",
    "gold": "#edb94d", "red": "#d4614f", "leaf": "#6a9a6b", "moss": "#4f7f5a",
}  # fmt: skip

Rgb = tuple[int, ...]


class Motif(NamedTuple):
    """All that an image depends on. `drawing` is a value of `SHAPES`."""

    drawing: str
    colour: Colour


def image_for(name: str) -> bytes:
    """Return a PNG file for a product with this name. The same name always gives the same image."""
    file = io.BytesIO()
    draw(motif_of(name, zlib.crc32(name.encode()))).save(file, "PNG")
    return file.getvalue()


def motif_of(name: str, choice: int) -> Motif:
    """Return the motif for a product's name. If the name says no colour, the number `choice` picks one of nine."""
    thing = _last_of(SHAPES, name.partition(",")[0]) or "parcel"  # "French Press, 1 cup" is not a cup
    colour = _last_of(_COLOURS, name)
    return Motif(SHAPES[thing], _COLOURS[colour] if colour else _FREE_COLOURS[choice % len(_FREE_COLOURS)])


def draw(motif: Motif) -> Image.Image:
    """Return the square image of a motif, in the mode RGB."""
    side, inks, polygons = _SIDE * _FINER, _inks(motif.colour), polygons_of(motif.drawing)
    points = [point for polygon in polygons if polygon.ink != "back" for point in polygon.points]
    xs, ys = [point.real for point in points], [point.imag for point in points]
    width, height = max(xs) - min(xs), max(ys) - min(ys)
    middle = complex(min(xs) + width / 2, min(ys) + height / 2)
    # A thing that fills its square looks larger than a slim one. So it is drawn a little smaller.
    scale = side * _SHARE / max(width, height, 0.56 * (width + height))
    image = Image.new("RGB", (side, side), inks["back"])
    pen = ImageDraw.Draw(image)
    floor, across, deep = side / 2 + height * scale / 2, width * scale * 0.52, side * 0.018
    pen.ellipse((side / 2 - across, floor - deep, side / 2 + across, floor + deep), inks["shadow"])
    for ink, outline in polygons:
        placed = ((point - middle) * scale + complex(side, side) / 2 for point in outline)
        pen.polygon([(round(point.real), round(point.imag)) for point in placed], inks[ink])
    return image.reduce(_FINER)


def _last_of(known: Iterable[str], name: str) -> str:
    """Return the known words that stand last in a name, or an empty text. "Egg cup" wins over "cup"."""
    text = f" {' '.join(re.findall(r'[a-z]+', name.lower()))} "
    places = ((text.rfind(f" {words.replace('-', ' ')} "), words) for words in known)
    return max(((at + len(words), len(words), words) for at, words in places if at >= 0), default=(0, 0, ""))[2]


def _inks(colour: Colour) -> dict[str, Rgb]:
    inks: dict[str, Rgb] = {name: ImageColor.getrgb(code) for name, code in (_INKS | colour._asdict()).items()}
    main, dark = inks["main"], inks["ink"]
    is_pale = min(main) > 230  # then a lighter tone, and white parts, could not be seen on it
    return inks | {
        "dark": _mixed(main, (20, 20, 35), 0.07 if is_pale else 0.24),
        "light": _mixed(main, dark, 0.08) if is_pale else _mixed(main, inks["white"], 0.36),
        "white": _mixed(main, inks["steel"], 0.4) if is_pale else inks["white"],
        "shadow": _mixed(inks["back"], dark, 0.08),
    }


def _mixed(first: Rgb, second: Rgb, share: float) -> Rgb:
    return tuple(round(one + (other - one) * share) for one, other in zip(first, second, strict=True))
