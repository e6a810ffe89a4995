"""The replicas of a sample's cell, each a `synod serve` of the release or of the working tree."""

import contextlib
import json
import urllib.request
from pathlib import Path

from _waiting import wait_for

CELL_ID = "5a" * 16
_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Replicas(contextlib.ExitStack):
    """A cell whose data directories are `FOLDER/1`, `FOLDER/2` and so on.

    A data directory stores the peer addresses of all replicas, so a cell of several needs the sample's fixed ports. Nobody
    connects to the address of a replica that is alone, so that replica listens on a free port instead.

    Args:
        settings: further lines at the top of each config, such as `limits.snapshot_log_bytes = 262144`.
        has_peers: whether a replica that begins alone needs a fixed port, because others will join it.
    """

    def __init__(self, sample, folder, count=1, settings="", *, cell_id=CELL_ID, has_peers=False):
        super().__init__()
        self._sample = sample
        self.folder = Path(folder)
        self.ids = range(1, count + 1)
        self.running = {}
        self.client_ports = {number: sample.free_port() for number in self.ids}
        self.http_ports = {number: sample.free_port() for number in self.ids}
        self.hosts = ",".join(map(self.host, self.ids))
        if count > 1 or has_peers:
            stored = listening = sample.fixed_ports[:count]
        else:
            stored, listening = [1], [sample.free_port()]
        peers = ", ".join(f'{{id = {number}, address = "127.0.0.1:{stored[number - 1]}"}}' for number in self.ids)
        for number in self.ids:
            self.config(number).write_text(
                f"{settings}\n"
                f"id = {number}\n"
                f'cell_id = "{cell_id}"\n'
                f'data_dir = "{self.directory(number).absolute()}"\n'
                f'listen.client = "{self.host(number)}"\n'
                f'listen.peer = "127.0.0.1:{listening[number - 1]}"\n'
                f'listen.http = "127.0.0.1:{self.http_ports[number]}"\n'
                f"peers = [{peers}]\n"
                + ("timing.first_wait_ms = 0\n" if sample.is_since("0.2.0") or not sample.is_writing else "")
            )
        self.callback(self.stop)

    def host(self, number):
        return f"127.0.0.1:{self.client_ports[number]}"

    def directory(self, number):
        return self.folder / str(number)

    def config(self, number):
        return self._sample.scratch / f"{self.folder.name}-{number}.toml"

    def output(self, number):
        return self.config(number).with_suffix(".out").read_text(errors="replace")

    def format(self, *numbers):
        for number in numbers or self.ids:
            self._sample.synod("format", self.config(number))

    def launch(self, *numbers):
        """Start replicas, or all, without waiting for them."""
        for number in numbers or self.ids:
            config, stack = self.config(number), contextlib.ExitStack()
            process = stack.enter_context(self._sample.process(config.stem, "-m", "synod", "serve", config))
            self.running[number] = (process, stack)

    def start(self, *numbers):
        """Start replicas, or all, and wait until they serve."""
        self.launch(*numbers)
        wait_for(lambda: all(self.get(number, "/readyz") is not None for number in numbers or self.ids), "the cell")

    def stop(self, *numbers):
        """Stop replicas, or all, with SIGTERM."""
        for number in numbers or list(self.running):
            self.running.pop(number)[1].close()

    def kill(self):
        """Stop all replicas as a crash does."""
        for process, _ in self.running.values():
            process.kill()
        self.stop()

    def get(self, number, path):
        """Return the body of a replica's response, or None if the replica does not respond with success."""
        assert self.running[number][0].poll() is None, f"replica {number} has exited"
        url = f"http://127.0.0.1:{self.http_ports[number]}{path}"
        with contextlib.suppress(OSError), _DIRECT.open(url, timeout=20) as response:
            return response.read()
        return None

    def status(self, number):
        return json.loads(wait_for(lambda: self.get(number, "/status"), f"the status of replica {number}"))
