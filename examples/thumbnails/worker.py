"""A worker that makes thumbnails. Start one for each core, on any machine that can reach the cell: `python worker.py`."""

import io
import logging
import os
import time

from messages import Placeholder, Stored, Upload
from PIL import Image, ImageOps

import synod

SIZE = (160, 160)  # such a JPEG always fits into a stored value
DELAY_S = float(os.environ.get("DELAY_S", "0"))  # imitates a slower machine


class BadPicture(ValueError):
    """The upload is not a picture that this worker can read."""


def thumbnail(picture: bytes) -> bytes:
    """Return a small JPEG of a picture."""
    try:
        with Image.open(io.BytesIO(picture), formats=["JPEG", "PNG", "WEBP"]) as image:
            image.thumbnail(SIZE)
            small = ImageOps.exif_transpose(image).convert("RGB")
    except (OSError, SyntaxError, ValueError, Image.DecompressionBombError) as error:
        raise BadPicture("the upload is not a valid JPEG, PNG or WebP picture, or has too many pixels") from error
    output = io.BytesIO()
    small.save(output, "JPEG", comment=b"")  # the original's comment could be larger than the thumbnail
    return output.getvalue()


def shrink(request: synod.Request[Upload], system: synod.DistributedSystem) -> Stored:
    """Store the thumbnail of an upload. The worker holds the lock on the picture's name."""
    small = thumbnail(request.value.picture)
    time.sleep(DELAY_S)
    system.write(request.key, small)  # refused if this worker has lost the lock
    return Stored(len(small))


def placeholder(request: synod.Request[None], system: synod.DistributedSystem) -> Placeholder | None:
    """Return the size and the average color of a stored thumbnail, if it exists."""
    small = system.read(request.key)
    if small is None:
        return None
    with Image.open(io.BytesIO(small)) as image:
        average = image.resize((1, 1), Image.Resampling.BOX).tobytes()
        return Placeholder(image.width, image.height, f"#{average.hex()}")


if __name__ == "__main__":
    logging.basicConfig()
    with synod.DistributedSystem(
        ["a", "b", "c"],
        namespace="thumbnails",
        handler={"shrink": shrink, "placeholder": placeholder},
        concurrency={"shrink": 1},  # `placeholder` has its own limit, so it does not wait for uploads
    ) as system:
        system.serve_forever()
