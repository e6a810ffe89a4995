"""The benchmark of `process_request` notices lost writes."""

import pytest
from bench._requests_app import Turn


async def test_a_lost_write_fails_the_turn():
    stored = {}

    def keep_first(key, value):
        stored.setdefault(key, value)
        return stored[key] if value is None else value

    with pytest.raises(RuntimeError, match="but its last write was"):
        await Turn(is_write=True, callers=2, keys=1, seconds=0).in_threads(keep_first)


async def test_a_repeated_token_fails_the_turn():
    with pytest.raises(RuntimeError, match="the same token"):
        await Turn(is_write=True, callers=2, keys=1, seconds=0).in_threads(lambda key, value: 7)
