"""A worker that saves pages from a shared list. Run any number of them on one cell: `python crawler.py NAME`.

todo/URL        a page that is not saved yet
pages/URL       the saved copies of a page. It is a list, so that an audit would see a second save
hosts/HOST      a lock, so that a host serves one worker at a time
workers/NAME    a heartbeat, which expires after its worker has ended
"""

import contextlib
import logging
import random
import signal
import sys
import threading
import time
from collections.abc import Iterator
from urllib.parse import urlsplit

import httpx2

import synod

log = logging.getLogger("crawler")


def connect() -> synod.DistributedSystem:
    """Connect to the cell in `SYNOD_CELL`."""
    return synod.DistributedSystem(["node1", "node2", "node3"], namespace="crawler")


@contextlib.contextmanager
def heartbeat(system: synod.DistributedSystem, name: str) -> Iterator[None]:
    """Keep the worker's key alive during a block. A thread renews the key, because a download can be slow."""
    stopped = threading.Event()

    def renew() -> None:
        while not stopped.is_set():
            try:
                system.write(f"workers/{name}", "running", ttl_s=5, timeout=1)
            except synod.SynodError as error:
                log.warning("missed a heartbeat: %s", error)
            stopped.wait(1)

    thread = threading.Thread(target=renew, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()


def save_page(system: synod.DistributedSystem, http: httpx2.Client, url: str) -> None:
    """Download and save a page. A crash at any line leaves the page either saved or on the list."""
    with system.lock(f"hosts/{urlsplit(url).netloc}", timeout=0):
        if system.read(f"todo/{url}"):  # another worker may have saved the page since the listing
            response = http.get(url)
            page = {"status": response.status_code, "text": response.text}
            # Both keys change together, and only if this worker still holds the host's lock.
            system.update([f"todo/{url}", f"pages/{url}"], lambda _, copies: (None, [*copies, page]), default=[])


def crawl(system: synod.DistributedSystem, http: httpx2.Client) -> None:
    """Save pages until the list is empty. After an error, the list shows what is left to do."""
    while True:
        try:
            todo = system.keys(prefix="todo/")
            if not todo:
                return
            random.shuffle(todo)  # spreads the workers over the hosts
            for key in todo:
                with contextlib.suppress(synod.LockNotAcquired):  # skip a busy host
                    save_page(system, http, key.removeprefix("todo/"))
        except synod.UserError:
            raise  # a retry would fail too, as for a page that is too large
        except (synod.NotApplied, synod.OutcomeUnknown, httpx2.TransportError) as error:
            log.warning("retrying: %s", error)
        time.sleep(0.2)


def main(name: str) -> None:
    """Run a worker. Ctrl-C and SIGTERM close its system, which releases its lock immediately."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: sys.exit())
    with connect() as system, heartbeat(system, name), httpx2.Client(headers={"User-Agent": name}) as http:
        crawl(system, http)


if __name__ == "__main__":
    main(sys.argv[1])
