"""The benchmark's idle sessions end, even on a ZooKeeper that has forgotten their last request."""

import socket
from concurrent.futures import ThreadPoolExecutor

from bench._sessions import CLOSE_FRAME, Sessions


def accept_session(listener):
    sock, _ = listener.accept()
    sock.recv(64)
    sock.sendall(bytes(41))
    return sock


def serve_forgetfully(listener):
    """Close a session only after another client has connected. Return its last request."""
    with accept_session(listener) as first, accept_session(listener) as second:
        second.recv(64)
        return first.recv(64)


def test_a_server_that_has_forgotten_a_close_is_woken():
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as threads:
        listener.settimeout(20)
        last_request = threads.submit(serve_forgetfully, listener)
        with Sessions([listener.getsockname()[1]], 1, 10_000):
            pass
        assert last_request.result() == CLOSE_FRAME
