"""uvicorn's HTTP protocol for the public port, corrected for requests that offer a protocol upgrade.

Java's `HttpClient` and `curl --http2` send `Upgrade: h2c` with ordinary requests. The parser treats everything after such headers
as the new protocol, so the body would be lost. A server that declines the offer must serve the request as it is (RFC 9110, section
7.8). The request is therefore parsed again without the offer.
"""

from typing import Any

import httptools

from synod.runtime.http_protocol import LimitedProtocol


class PublicProtocol(LimitedProtocol):
    """Declines every upgrade except the one to a WebSocket."""

    def __init__(self, *args: Any, **options: Any) -> None:  # noqa: ANN401 -- uvicorn's arguments
        super().__init__(*args, **options)
        self.access_log = False  # the application is wrapped in synod's access log
        self.head_without_offer: bytes | None = None
        """The request line and headers that must be parsed again."""
        self.parser = _Parser(self)  # type: ignore[assignment]

    def on_headers_complete(self) -> None:
        """Start the request, unless it offers an upgrade that is declined."""
        if self.parser.should_upgrade() and any(
            name == b"upgrade" and value.strip().lower() != b"websocket" for name, value in self.headers
        ):
            version = self.parser.get_http_version().encode()
            lines = [b"%s %s HTTP/%s" % (self.parser.get_method(), self.url, version)]
            lines += [b"%s: %s" % pair for pair in self.headers if pair[0] not in (b"upgrade", b"http2-settings")]
            self.head_without_offer = b"\r\n".join([*lines, b"", b""])
        else:
            super().on_headers_complete()

    def on_message_complete(self) -> None:
        """End the request's body, unless the request will be parsed again."""
        if self.head_without_offer is None:
            super().on_message_complete()


class _Parser:
    """Wraps the parser of a connection, and replaces that parser after a declined upgrade."""

    def __init__(self, protocol: PublicProtocol) -> None:
        self._protocol = protocol
        self._use(protocol.parser)

    def _use(self, parser: httptools.HttpRequestParser) -> None:
        self._parser = parser
        self.get_http_version, self.get_method = parser.get_http_version, parser.get_method
        self.should_keep_alive, self.should_upgrade = parser.should_keep_alive, parser.should_upgrade

    def __getattr__(self, name: str) -> object:
        return getattr(self._parser, name)

    def feed_data(self, data: bytes) -> None:
        """Parse the next bytes of the connection."""
        while True:
            try:
                self._parser.feed_data(data)
            except httptools.HttpParserUpgrade as upgrade:
                head, self._protocol.head_without_offer = self._protocol.head_without_offer, None
                if head is None:
                    raise
                data = head + data[upgrade.args[0] :]
                self._use(httptools.HttpRequestParser(self._protocol))
                self._parser.set_dangerous_leniencies(lenient_data_after_close=True)  # as uvicorn sets it
            else:
                return
