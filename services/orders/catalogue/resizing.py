"""Turns an uploaded image into the two WebP files that the shop shows.

The upload itself is never kept or served. Only its pixels are copied. So nothing else reaches a customer: not the place
where a photo was taken, and not a script that somebody has hidden in the file.
"""

from __future__ import annotations

import hashlib
import io
from typing import Final, Literal

from msgspec import Struct
from PIL import Image, ImageCms
from PIL.ExifTags import Base
from PIL.JpegImagePlugin import JpegImageFile
from PIL.PngImagePlugin import PngImageFile
from PIL.WebPImagePlugin import WebPImageFile

from services.shared.problems import Problem

Size = Literal["small", "large"]

# A small file can unpack to gigabytes. A photo of 24 megapixels passes, and each copy of its pixels takes 100 MB.
PIXELS_MAX: Final = 25_000_000
SIDE_PIXELS_MAX: Final = 16_384  # each row and each column costs memory of its own, also in an image that is 1 wide
# The decoder passes over all pixels for each scan of a JPEG. Usual files have 1 to 10. Other data in the file may look
# like the beginning of a scan, about 16 times in each MiB.
_SCANS_MAX: Final = 200

# The side of the square that a size fits into, and its largest file. Both files together fit well into one transaction
# of the store (1.5 MiB).
SIDES: Final[dict[Size, int]] = {"small": 400, "large": 1000}
FILE_BYTES_MAX: Final[dict[Size, int]] = {"small": 80 * 1024, "large": 400 * 1024}
_QUALITIES: Final = (75, 60, 30, 5)  # the first one is used whose file is small enough
_EFFORT: Final = 2  # of 0 to 6. More effort saves some bytes, but `seed` makes hundreds of images

# How to turn an image upright, by the orientation in its EXIF data.
_UPRIGHT: Final = {
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_270,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_90,
}


class ResizedImage(Struct, frozen=True):
    """An image as the shop keeps it: a WebP file for each size, and a hash of these files in 16 hexadecimal digits."""

    hash: str
    files: dict[Size, bytes]


def resize_upload(upload: bytes) -> ResizedImage:
    """Return the image of a JPEG, PNG or WebP file. This may take seconds, so call it in a thread. Raises `Problem`
    `invalid_picture`.

    The image is upright, and has the colours of sRGB. Transparent parts become white. Of an animation, it is the
    first frame."""
    return image_of(image_of_upload(upload))


def image_of_upload(upload: bytes, *, keeps_alpha: bool = False) -> Image.Image:
    """Return the pixels from which `resize_upload` makes its files. Raises `Problem` `invalid_picture`."""
    decoder = _decoder_for(upload)
    try:
        with decoder(io.BytesIO(upload)) as image:  # this reads only the header
            if image.width * image.height > PIXELS_MAX or max(image.size) > SIDE_PIXELS_MAX:
                raise _too_many_pixels()
            return _plain(image, keeps_alpha)
    except Problem:
        raise
    except Image.DecompressionBombError:
        raise _too_many_pixels() from None
    except Exception as error:  # Pillow has no common class for the errors of damaged files
        detail = f"The {decoder.format} file is damaged or incomplete. Save it again, and send the new file"
        raise Problem("invalid_picture", detail) from error


def image_of(image: Image.Image) -> ResizedImage:
    """Return the resized files of an RGB image. A small image is not enlarged. Raises `Problem` `invalid_picture`."""
    files = {size: _encoded(_fitted(image, side), FILE_BYTES_MAX[size]) for size, side in SIDES.items()}
    return image_of_files(files)


def image_of_files(files: dict[Size, bytes]) -> ResizedImage:
    """Return the image with these files, the small one first."""
    return ResizedImage(hashlib.blake2b(b"".join(files.values()), digest_size=8).hexdigest(), files)


def _decoder_for(upload: bytes) -> type[JpegImageFile | PngImageFile | WebPImageFile]:
    """Return the decoder for the first bytes of a file. Pillow has dozens of others, which must never see an upload."""
    if upload.startswith(b"\xff\xd8\xff"):
        if upload.count(b"\xff\xda") > _SCANS_MAX:
            raise Problem("invalid_picture", f"The JPEG file has more than {_SCANS_MAX} scans. Save it again")
        return JpegImageFile
    if upload.startswith(b"\x89PNG\r\n\x1a\n"):
        return PngImageFile
    if upload.startswith(b"RIFF") and upload[8:12] == b"WEBP":
        return WebPImageFile
    raise Problem("invalid_picture", "The file is not a JPEG, PNG or WebP image. Save it in one of these formats")


def _too_many_pixels() -> Problem:
    limits = f"{PIXELS_MAX // 10**6} million pixels, and {SIDE_PIXELS_MAX} on each side"
    return Problem("invalid_picture", f"An image may have at most {limits}. Make it smaller")


def _plain(image: Image.Image, keeps_alpha: bool) -> Image.Image:
    """Decode an image. Return its pixels in RGB or RGBA, upright, and at most as large as the largest size."""
    side = max(SIDES.values())
    image.draft(None, (side, side))  # a JPEG can be decoded at a fraction of its size
    image.load()
    turn, profile = _UPRIGHT.get(image.getexif().get(Base.Orientation, 1)), image.info.get("icc_profile")
    if image.mode == "I;16":  # `convert` would make every value above 255 white
        image = image.point(lambda value: value / 257).convert("L")
        image.info.pop("transparency", None)  # it names a grey of 16 bits, which would now mean other pixels
    alpha = None
    if image.has_transparency_data and keeps_alpha:
        image = _fitted(image if image.mode == "RGBA" else image.convert("RGBA"), side)
        image, alpha = image.convert("RGB"), image.getchannel("A")
    elif image.has_transparency_data:
        with_alpha = image if image.mode == "RGBA" else image.convert("RGBA")
        image = Image.new("RGB", image.size, "white")
        image.paste(with_alpha, mask=with_alpha)
    elif image.mode not in ("RGB", "CMYK", "L"):
        image = image.convert("RGB")
    image = _in_srgb(_fitted(image, side), profile)
    if alpha is not None:
        image.putalpha(alpha)
    image.info.clear()
    return image if turn is None else image.transpose(turn)


def _in_srgb(image: Image.Image, profile: bytes | None) -> Image.Image:
    """Return a copy with the colours that browsers assume if a file has no colour profile."""
    if not profile:
        return image.convert("RGB")
    try:
        converted = ImageCms.profileToProfile(
            image, io.BytesIO(profile), ImageCms.createProfile("sRGB"), outputMode="RGB"
        )
    except ImageCms.PyCMSError:  # the profile is damaged, or is for another mode. Browsers also ignore it then
        return image.convert("RGB")
    assert converted is not None
    return converted


def _fitted(image: Image.Image, side: int) -> Image.Image:
    scale = side / max(image.size)
    if scale >= 1:
        return image
    if image.size == (2 * side, 2 * side):  # the drawings of `seed`: this is ten times as fast
        return image.reduce(2)
    size = max(1, round(image.width * scale)), max(1, round(image.height * scale))
    return image.resize(size, Image.Resampling.LANCZOS, reducing_gap=2.0)


def _encoded(image: Image.Image, bytes_max: int) -> bytes:
    for quality in _QUALITIES:
        file = io.BytesIO()
        image.save(file, "WEBP", quality=quality, method=_EFFORT)
        if file.tell() <= bytes_max:
            return file.getvalue()
    raise Problem("invalid_picture", "The image has too much fine detail to be stored. Make it smaller")
