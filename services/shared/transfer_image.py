"""The image shown with the bank transfer instructions, usually an Alipay or WeChat Pay QR code.

It decides who receives the money, so only the operator can set it. It is one of the overlay's static files, which are
backed up, copied to a server, and served unchanged.
"""

from __future__ import annotations

import hashlib
import io
import os
from typing import Final
from urllib.parse import quote

from services.shared.overlay import Overlay
from services.shared.serving.serve import CannotServe
from services.shared.untrusted_files import read_inside

_SUFFIXES: Final = (".png", ".jpg", ".jpeg")  # a static file's name determines its content type


def transfer_image_name() -> str:
    return os.environ.get("BANK_TRANSFER_IMAGE", "").strip()


def transfer_image_url(overlay: Overlay) -> str:
    """Validate the image and return its URL path, or an empty string if none is set. Raises `CannotServe`."""
    name = transfer_image_name()
    if not name:
        return ""
    if name not in overlay.static or not name.lower().endswith(_SUFFIXES):
        raise CannotServe(
            "invalid_setting",
            f"BANK_TRANSFER_IMAGE: {name} is not a .png or .jpg file in the overlay's static/ directory. "
            "Copy the image there, and give only its name, such as pay.png",
        )
    from PIL import Image  # the storefront does not otherwise load Pillow

    try:
        content = read_inside(overlay.static[name], f"static/{name}")
        with Image.open(io.BytesIO(content), formats=("PNG", "JPEG")) as image:
            image.load()
    except Exception as error:  # Pillow has no common exception class for damaged files
        detail = f"BANK_TRANSFER_IMAGE: cannot read {name} as an image. Save it again as PNG or JPEG"
        raise CannotServe("invalid_setting", detail) from error
    version = hashlib.blake2b(content, digest_size=8).hexdigest()  # a cached code would pay the previous account
    return f"/static/{quote(name)}?v={version}"
