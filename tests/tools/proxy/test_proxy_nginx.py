"""The manual's nginx configuration, in front of machines that fail."""

import socket
import subprocess

import pytest

from _cells import free_ports
from _waiting import wait_for
from tools.proxy.proxy_parts import Machine, call
from tools.runner.runner_guide import configuration
from tools.runner.runner_process import refuses

pytestmark = pytest.mark.requires("nginx")


@pytest.fixture
def nginx(tmp_path):
    """Its port, and its two machines."""
    (port,) = free_ports(1)
    with (
        Machine() as first,
        Machine() as second,
        subprocess.Popen(configuration("nginx", tmp_path, port, (first.server_port, second.server_port))) as process,
    ):
        try:
            wait_for(lambda: not refuses(port))
            yield port, first, second
        finally:
            process.terminate()


def test_a_machine_that_is_cut_off_fails_no_read(nginx):
    """Reads go to the other machine."""
    port, first, second = nginx
    first.status = 503
    assert {call(port) for _ in range(4)} == {(200, second.address)}


@pytest.mark.parametrize("headers", [{}, {"Idempotency-Key": "7f3a"}])
def test_a_post_is_never_sent_twice(nginx, headers):
    """nginx cannot know whether a route stores its response."""
    port, first, second = nginx
    assert call(port, "/crash", "POST", b"", headers)[0] == 502
    assert (first.paths + second.paths).count("/crash") == 1


def test_a_route_that_fails_everywhere_takes_no_machine_out(nginx):
    """The other routes keep both machines."""
    port, first, second = nginx
    assert {call(port, "/503")[0] for _ in range(4)} == {503}
    assert {call(port) for _ in range(4)} == {(200, first.address), (200, second.address)}


def test_a_machine_sees_its_caller_leave(nginx):
    """Admission depends on that."""
    port, first, _ = nginx
    with socket.create_connection(("127.0.0.1", port)) as caller:
        caller.sendall(b"GET /hold HTTP/1.1\r\nHost: shop\r\n\r\n")
        wait_for(lambda: first.paths)
    wait_for(first.caller_left.is_set)
