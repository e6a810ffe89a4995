"""Turns counters into their recent rates, which the instances of services and the workers report to operators."""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

type Counts = dict[str, list[float]]

SAMPLE_S: Final = 10.0
"""Pause between two samples of the request counter."""

SAMPLES: Final = 3
"""Samples that are kept. The rate thus covers 20 to 30 s, which evens out a few requests per second."""

WINDOW_S: Final = SAMPLES * SAMPLE_S


class Rates:
    """The recent rates of counters. They are sampled without viewers too, so that the first report covers a whole window."""

    def __init__(self, counts: Callable[[], Counts]) -> None:
        self._counts = counts
        self._loop = asyncio.get_running_loop()
        self._samples: deque[tuple[float, Counts]] = deque(maxlen=SAMPLES)
        self._sample()

    def _sample(self) -> None:
        self._samples.append((self._loop.time(), self._counts()))
        self._timer = self._loop.call_later(SAMPLE_S, self._sample)

    def per_second(self, name: str, counts: Sequence[float]) -> list[float]:
        """Return the mean rates of some counters since the oldest sample; none if the counters have not changed."""
        (then, sample), now = self._samples[0], self._loop.time()
        before = sample.get(name) or [0] * len(counts)
        if now <= then or counts == before:
            return []
        return [(new - old) and round((new - old) / (now - then), 6) for old, new in zip(before, counts, strict=True)]

    def close(self) -> None:
        """Stop sampling."""
        self._timer.cancel()
