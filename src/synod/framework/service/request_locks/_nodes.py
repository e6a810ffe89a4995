"""The nodes of a `DistributedSystem`: local functions, URLs, or the registered instances of a service.

A balancing policy picks among them. This module is thread-safe, because a `DistributedSystem` is.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, TypeVar

from synod.base import BadArguments, UserError, call_locked
from synod.client import ForkGuard
from synod.framework.balance import Endpoint, Lease, LoadReport, MemberStatistics, NoEndpoint, Outcome, View
from synod.framework.service.transport import PolicyChoice, make_balancer, now_micros

T = TypeVar("T")

Handler = Callable[[Any], Any]
NodeChoice = str | Iterable[Handler | str]

URL_SCHEMES = ("http://", "https://")


class SignalSafeMutex:
    """A mutex that rejects nested calls from one thread.

    A signal handler can interrupt the main thread while it holds the mutex. The handler would deadlock on a plain
    mutex, and would see half-updated data with a reentrant one.

    A signal handler may also raise at any point; `call_locked` still releases the mutex.
    """

    def __init__(self) -> None:
        self._mutex = threading.RLock()
        self._is_taken = False

    def __call__(self, function: Callable[..., T], *args: object) -> T:
        """Call the function when no other thread is in here.

        Raises:
            UserError: the caller is a signal handler that has interrupted its thread in here.
        """
        return call_locked(self._mutex, lambda: self._call(function, *args))

    def _call(self, function: Callable[..., T], *args: object) -> T:
        if self._is_taken:
            raise UserError(
                "a signal handler sent a request while the interrupted code was picking a node. Nothing was sent. "
                "Set an event in the signal handler, and send the request from your main code."
            )
        self._is_taken = True
        try:
            return function(*args)
        finally:
            self._is_taken = False


class Nodes:
    """The nodes to which requests can be sent, and the policy that picks one.

    Args:
        nodes: handlers and URLs, or the name of a registered service, or one URL.
        policy: a name of `synod.balance.POLICY_NAMES`, or a function that makes a rule.

    Attributes:
        service: the name of the service to discover, or None if the nodes were listed.

    Raises:
        UserError: the list is empty, an item is neither a function nor a URL, or the policy does not exist.
    """

    def __init__(self, nodes: NodeChoice, policy: PolicyChoice, *, seed: int | None = None) -> None:
        self._turn = SignalSafeMutex()
        self._make_balancer = partial(make_balancer, policy, seed=seed)
        self._balancer = self._make_balancer()
        self._view = View()
        self._fork_guard = ForkGuard("this system")
        self._handlers: dict[str, Handler] = {}
        self.service: str | None = None
        if isinstance(nodes, str) and not nodes.startswith(URL_SCHEMES):
            self.service = nodes
            return
        listed = [nodes] if isinstance(nodes, str) else list(nodes)
        if not listed:
            raise UserError("a system needs at least one node: a function, a URL, or the name of a service")
        digits = len(str(len(listed)))  # so that names sort in the order of the list
        self.take_view(View.of(self._listed(f"{i:0{digits}}", node) for i, node in enumerate(listed)))

    def _listed(self, name: str, node: Handler | str) -> Endpoint:
        if callable(node):
            self._handlers[name] = node
            return Endpoint(name, getattr(node, "__name__", repr(node)))
        if isinstance(node, str) and node.startswith(URL_SCHEMES):
            return Endpoint(name, node)
        raise UserError(
            f"{node!r} is not a node. Pass a function that takes a request, or a URL such as http://host:port"
        )

    def take_view(self, view: View) -> None:
        """Replace the nodes."""
        self._view = view
        self._turn(self._balancer.update, view, now_micros())

    def statistics(self) -> tuple[MemberStatistics, ...]:
        """Return what the policy knows of each node."""
        return self._turn(self._balancer.statistics)

    def start(self) -> None:
        """Seed the policy again in a forked child: otherwise all workers would pick the same nodes in the same order."""
        if self._fork_guard.is_forked_child:
            self._fork_guard, self._turn, self._balancer = (
                ForkGuard("this system"),
                SignalSafeMutex(),
                self._make_balancer(),
            )
            self.take_view(self._view)

    def pick(self, key: bytes, tried: set[str]) -> Lease:
        """Choose a node that is not in `tried`, and add it there.

        Raises:
            NoEndpoint: there is no node, or none that is not in `tried`.
        """
        try:
            lease = self._turn(self._balancer.pick, now_micros(), key, tried)
        except NoEndpoint as none:
            raise none if self.service is None else NoEndpoint(f"{self.service}: {none}") from None
        tried.add(lease.endpoint.name)
        return lease

    def done(self, lease: Lease, outcome: Outcome, began: int, report: LoadReport | None = None) -> None:
        """Tell the policy the outcome of a request."""
        now = now_micros()
        self._turn(lease.done, outcome, now, now - began, report)

    def handler(self, lease: Lease) -> Handler | None:
        """The function that was picked, or None if the node is an address."""
        return self._handlers.get(lease.endpoint.name)

    def node(self, lease: Lease) -> Handler | str:
        """The picked node in the form in which it was given: the function or the address."""
        return self._handlers.get(lease.endpoint.name) or lease.endpoint.address


def check_request(request: Any) -> tuple[bool, str | bytes]:  # noqa: ANN401 - any object with these attributes
    """Whether a request writes, and its key.

    Raises:
        ValueError: the type is neither "write" nor "read".
        BadArguments: the key is neither str nor bytes.
    """
    kind = getattr(request, "type", None)
    if kind not in ("write", "read"):
        raise ValueError(f'a request\'s type must be "write" or "read", got {kind!r}')
    key = getattr(request, "key", None)
    if not isinstance(key, str | bytes):
        raise BadArguments(f"a request's key must be str or bytes, got {type(key).__name__}")
    return kind == "write", key
