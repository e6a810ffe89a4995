"""What makes two requests with one `Idempotency-Key` the same request."""

from collections.abc import Iterator

from hypothesis import given
from hypothesis import strategies as st

from synod.framework.http.asgi._upload import Upload
from synod.framework.service.kinds import Write
from synod.framework.service.retries._idempotency import ids_of
from synod.framework.shards import RunIds


class Sent(Upload):
    """A body that was read in parts of some size."""

    def __init__(self, body: bytes, size: int) -> None:
        self.whole = body if len(body) <= size else None
        self._whole, self._size = body, size

    def parts(self) -> Iterator[bytes]:
        for at in range(0, len(self._whole), self._size):
            yield self._whole[at : at + self._size]


def ids(body: bytes, *, kind: str = "text/plain", key: str = "1", size: int = 1 << 16) -> RunIds:
    headers = [(b"idempotency-key", key.encode()), (b"content-type", kind.encode())]
    scope = {"method": "POST", "path": "/photos/1", "query_string": b"", "headers": headers}
    return ids_of(Write("request", "/photos/1", headers, Sent(body, size), scope))._replace(sender=None)


def form(boundary: str, photo: bytes, *, quote: str = "", size: int = 1 << 16) -> RunIds:
    edge = b"--" + boundary.encode()
    body = edge + b'\r\nContent-Disposition: form-data; name="photo"\r\n\r\n' + photo + b"\r\n" + edge + b"--\r\n"
    return ids(body, kind=f"multipart/form-data; boundary={quote}{boundary}{quote}", size=size)


@given(photo=st.binary(max_size=30), size=st.integers(1, 40))
def test_a_form_is_the_same_whatever_its_boundary(photo: bytes, size: int) -> None:
    """Libraries choose another one at each repeat. It may lie across two parts of the body."""
    first = form("4f0c-a", photo)
    assert form("9d21b7", photo, size=size) == first == form("a b", photo, quote='"', size=size)
    assert form("4f0c-a", photo + b"!") != first


def test_another_body_is_another_request() -> None:
    assert ids(b"1") == ids(b"1", size=1) != ids(b"2")


def test_an_empty_idempotency_key_is_none() -> None:
    """A request without one has no fingerprint."""
    assert ids(b"1", key="") == ids(b"1", key='""') == RunIds()
