"""A file system in memory that models no crashes holds each byte once."""

import tracemalloc

import pytest

from synod.core.storage import MemoryFileSystem

SIZE = 8 << 20


@pytest.mark.parametrize("preallocated", [0, SIZE])
def test_a_file_is_stored_once(preallocated):
    fs, data = MemoryFileSystem(models_crashes=False), b"x" * SIZE
    tracemalloc.start()
    try:
        file = fs.create("/log", preallocated)
        file.pwrite(0, data)
        file.sync()
        used, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert used < 1.5 * SIZE
    assert fs.open("/log").pread(0, SIZE) == data


def test_a_crash_is_refused_instead_of_emptying_the_files():
    with pytest.raises(AssertionError):
        MemoryFileSystem(models_crashes=False).copy().crash(lambda: True)
