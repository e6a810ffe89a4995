"""What the tests of examples/tickets share: a mail server."""

import contextlib
import email
import re
import socketserver
import threading


class _SmtpSession(socketserver.StreamRequestHandler):
    def handle(self):
        with contextlib.suppress(ConnectionError):  # the instance was killed
            self.wfile.write(b"421 try later\r\n" if self.server.is_down else b"220 ready\r\n")
            for line in self.rfile:
                command = line.strip().upper()
                if command == b"DATA":
                    self.wfile.write(b"354 continue\r\n")
                    self._receive()
                self.wfile.write(b"221 bye\r\n" if command == b"QUIT" else b"250 ok\r\n")

    def _receive(self):
        text = b""
        for line in self.rfile:
            if line == b".\r\n":
                message = email.message_from_bytes(text)
                show, seat = re.fullmatch(r"Your ticket for (.+), seat (\d+)", message["Subject"]).groups()
                self.server.tickets[message["Message-ID"]] = (show, seat, message["To"].partition("@")[0])
                return
            text += line


@contextlib.contextmanager
def mail_server():
    """Yield a server whose `tickets` maps each Message-ID to (show, seat, user). It rejects mail while `is_down`."""
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), _SmtpSession) as server:
        server.tickets, server.is_down = {}, False
        server.address = f"127.0.0.1:{server.server_address[1]}"
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield server
        finally:
            server.shutdown()
