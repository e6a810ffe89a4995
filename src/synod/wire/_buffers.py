"""Converts the buffers that callers pass into `bytes`, the only kind that compiled code accepts."""

type Buffer = bytes | bytearray | memoryview


def bytes_of(buffer: Buffer) -> bytes:
    """Copy any sequence of bytes, including an `mmap` or an `array` of bytes.

    Raises:
        TypeError: it is no buffer, or its items are not single bytes.
    """
    data = memoryview(buffer).tobytes()
    if len(data) != len(buffer):
        raise TypeError(f"the items of this {type(buffer).__name__} are not single bytes, so call its tobytes()")
    return data
