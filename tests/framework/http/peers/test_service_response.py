"""The parser of a peer's answer: the same result however the bytes arrive, and no second request after anything odd."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from synod.framework.http.peers._parser import FAREWELL, HEAD_BYTES_MAX, Malformed, ResponseParser

INTERIM = b"HTTP/1.1 103 Early Hints\r\nlink: </a>\r\n\r\n"
KNOWN = b"HTTP/1.1 200 OK\r\nX-A: 1\r\ncontent-length: 6\r\n\r\nabcdef"
CHUNKED = (
    b"HTTP/1.1 200 OK\r\nX-A: 1\r\ntransfer-encoding: chunked\r\n\r\n4\r\nabcd\r\n2\r\nef\r\n0\r\nx-trailer: 1\r\n\r\n"
)


def parsed(data: bytes, *, is_head: bool = False) -> ResponseParser:
    response = ResponseParser(is_head=is_head)
    response.feed(data)
    return response


@given(st.sampled_from([KNOWN, CHUNKED, INTERIM + KNOWN]), st.sets(st.integers(1, 60)))
def test_an_answer_is_the_same_however_it_is_cut(answer, cuts):
    """Interim answers and trailers are not part of it."""
    response = ResponseParser(is_head=False)
    borders = [0, *sorted(cut for cut in cuts if cut < len(answer)), len(answer)]
    for start, end in pairwise(borders):
        assert not response.is_complete
        response.feed(answer[start:end])
    assert response.is_complete
    assert response.is_reusable
    assert response.status == 200
    assert response.headers[0] == (b"x-a", b"1")
    assert len(response.headers) == 2
    assert response.take() == b"abcdef"
    assert response.take() == b""


@pytest.mark.parametrize(("status", "is_head"), [(200, True), (204, False), (304, False)])
def test_some_answers_have_no_body_whatever_their_headers_say(status, is_head):
    """Waiting for the body that `content-length` describes would never end."""
    response = parsed(b"HTTP/1.1 %d X\r\ncontent-length: 5\r\n\r\n" % status, is_head=is_head)
    assert response.is_complete
    assert response.is_reusable


@pytest.mark.parametrize(
    "more", [KNOWN, b"H", b"junk", b"\x00"], ids=["a second answer", "its beginning", "junk", "a zero"]
)
def test_nothing_may_follow_an_answer(more):
    """A later request would take these bytes for its own answer."""
    response = parsed(KNOWN + more)
    assert response.take() == b"abcdef"
    assert response.is_complete
    assert not response.is_reusable


def test_a_body_after_a_head_request_is_not_taken_for_the_next_answer():
    """The peer is wrong about HEAD, so the connection cannot be trusted."""
    response = parsed(KNOWN, is_head=True)
    assert response.is_complete
    assert not response.parts
    assert not response.is_reusable


@pytest.mark.parametrize(
    "answer",
    [
        b"SSH-2.0-OpenSSH\r\n",
        b"HTTP/1.1 200 OK\r\ncontent-length: 1\r\ncontent-length: 2\r\n\r\n",
        b"HTTP/1.1 200 OK\r\ncontent-length: 1\r\ntransfer-encoding: chunked\r\n\r\n",
        b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\nxyz\r\n",
        b"HTTP/1.1 101 Switching\r\nconnection: upgrade\r\nupgrade: x\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nx: " + b"a" * HEAD_BYTES_MAX,
    ],
    ids=["another protocol", "two lengths", "two framings", "bad chunk", "upgrade", "endless header"],
)
def test_a_malformed_response_is_refused(answer):
    """The connection is closed, and the caller learns that the outcome is unknown."""
    with pytest.raises(Malformed):
        parsed(answer)


def test_the_end_of_the_connection_can_be_the_end_of_the_body():
    """Answers without a length are allowed, and end the connection."""
    response = parsed(b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\nabc")
    assert response.is_until_closed
    assert not response.is_complete
    assert not response.is_reusable
    assert not parsed(b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 3\r\n\r\nab").is_until_closed


def test_a_farewell_is_no_answer():
    """An application's own 408 is one."""
    assert parsed(FAREWELL).is_farewell
    assert not parsed(FAREWELL).status
    own = parsed(b"HTTP/1.1 408 Request Timeout\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")
    assert own.status == 408
    assert not own.is_farewell
