"""Instances of one application behind a load balancer, each with its own version of synod.

    with Fleet(Site(tmp_path, SYNOD_CELL=synod_cell.hosts), Path(__file__).with_name("shop.py")) as fleet:
        old, new = fleet.start(PREVIOUS), fleet.start(NEW)
        old.post("/items/5")

For a rolling deploy, call `start` and `stop_oldest` inside `under_load`, and let the callers send through `balanced`.
"""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

from _waiting import wait_for
from releases.processes import PATIENCE_S


class Fleet:
    """Serves the `app` of a Python file. `versions` has the version behind each HTTP client, including those that have left."""

    def __init__(self, site, file):
        self.site, self.file, self.versions = site, file, {}
        self._instances, self._busy, self._lock = {}, [], threading.Lock()

    def __enter__(self):
        return self

    def __exit__(self, *error):
        with contextlib.ExitStack() as stack:
            for running in self._instances.values():
                stack.push(running)

    def start(self, version, **variables):
        """Start an instance, and return its HTTP client."""
        running = contextlib.ExitStack()
        http = running.enter_context(self.site.instance(version, self.file, **variables))
        with self._lock:
            self._instances[http], self.versions[http] = running, version
        return http

    def stop_oldest(self):
        """Stop an instance after its last response."""
        with self._lock:
            running = self._instances.pop(http := next(iter(self._instances)))
        with running:
            wait_for(lambda: http not in self._busy, "its last response", PATIENCE_S)

    @contextlib.contextmanager
    def balanced(self, number=0):
        """Yield the client of an instance, which is not stopped meanwhile. Consecutive numbers go round the instances."""
        with self._lock:
            self._busy.append(http := [*self._instances][number % len(self._instances)])
        try:
            yield http
        finally:
            with self._lock:
                self._busy.remove(http)


@contextlib.contextmanager
def under_load(*callers):
    """Call each function again and again in its own thread, with 0, 1, 2 and so on.

    Yields a function that waits until each caller has made so many more calls. It raises the exception of a failed caller.
    """
    is_over, counts = threading.Event(), [0] * len(callers)

    def repeat(index):
        while not is_over.is_set():
            callers[index](counts[index])
            counts[index] += 1

    def raise_failure():
        for future in futures:
            if future.done():
                future.result()

    def wait_for_calls(more):
        wanted = [count + more for count in counts]

        def have_called():
            raise_failure()
            return all(count >= least for count, least in zip(counts, wanted, strict=True))

        wait_for(have_called, f"{more} more calls", PATIENCE_S)

    with ThreadPoolExecutor(len(callers)) as pool:
        futures = [pool.submit(repeat, index) for index in range(len(callers))]
        try:
            yield wait_for_calls
        finally:
            is_over.set()
    raise_failure()
