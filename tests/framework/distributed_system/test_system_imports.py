"""`DistributedSystem` stands beside services: a program that uses only the class loads neither services nor tables."""

import subprocess
import sys

import pytest

from _waiting import PATIENCE_S

NAMED_NODES = """
with synod.DistributedSystem(["node1"]) as system, system.lock("a"):
    system.write("a", 1, ttl_s=60)
    system.update(["a", "b"], lambda a, b: (b, a))
    system.read("a"), system.keys(), next(system.watch(prefix="")), next(system.watch("a")), system.locks
"""

FUNCTIONS = """
def count(request):
    state = synod.state()
    state["count"] = state.get("count", 0) + 1
    return state["count"]

with synod.DistributedSystem([count], cell="local", state=True) as system:
    assert [system.process_request(synod.Request("write", "a")).value for _ in range(2)] == [1, 2]
"""

URLS = """
import http.server, threading

class Node(http.server.BaseHTTPRequestHandler):
    def do_PUT(self):
        self.rfile.read(int(self.headers["content-length"]))
        self.send_response(204)
        self.end_headers()

server = http.server.HTTPServer(("127.0.0.1", 0), Node)
threading.Thread(target=server.serve_forever, daemon=True).start()
with synod.DistributedSystem([f"http://127.0.0.1:{server.server_port}"], cell="local") as system:
    assert system.process_request(synod.Request("write", "a", 1))
"""

HANDLER = """
with synod.DistributedSystem(["node1"], handler=lambda request, system: request.value + 1) as system:
    assert system.process_request(synod.Request("write", "a", 1)).value == 2
"""

OF_SERVICES = ("synod.framework.service", "synod.framework.tables", "synod.framework.shards")


def output_of(program):
    command = [sys.executable, "-c", f"import logging, sys, synod\n{program}"]
    return subprocess.check_output(command, text=True, timeout=PATIENCE_S)


@pytest.mark.parametrize(
    "program", [NAMED_NODES, FUNCTIONS, URLS, HANDLER], ids=["names", "functions", "urls", "handler"]
)
def test_a_system_loads_nothing_of_services(program):
    """The names in pickles are aliases in `sys.modules`, so this looks at each module's own name."""
    loaded = output_of(f"{program}\nprint(*(module.__name__ for module in sys.modules.values()))").split()
    assert "synod.framework.distributed_system" in loaded
    assert [name for name in loaded if name.startswith(OF_SERVICES)] == []


def test_a_handler_imports_nothing_of_the_framework_for_its_fencing_token():
    """The handler holds its key, so other requests would wait for the imports."""
    program = """
def handle(request, system):
    before = set(sys.modules)
    assert synod.service.fencing_token() and synod.service.NodeLost
    return sorted(set(sys.modules) - before)

with synod.DistributedSystem(["node1"], handler=handle) as system:
    print(*system.process_request(synod.Request("write", "a")).value)
"""
    assert output_of(program).split() == ["synod.service"]


@pytest.mark.parametrize(("name", "logger"), [("DistributedSystem", "synod.state"), ("fenced", "synod.stores")])
def test_a_key_cannot_forge_a_log_line_in_a_program_without_services(name, logger):
    program = f"""
synod.{name}
logging.basicConfig(stream=sys.stdout, format="%(message)s")
logging.getLogger("{logger}").warning("the key %s", "a\\nERROR forged")
"""
    assert output_of(program).splitlines() == ["the key a\\nERROR forged"]
