"""The codecs read and write the protocol's bytes.

The expected bytes are written by hand, from the protocol's documents.
"""

import pytest

from _cases import in_one_test
from synod import wire
from synod.base import LocalProtocolError
from wire.wire_golden import REPLIES, REQUESTS, STAT, h


@in_one_test(("request_", "op", "record"), REQUESTS)
def test_requests_have_the_protocols_bytes(request_, op, record):
    """Each request is encoded to, and decoded from, exactly the expected bytes."""
    body = h(record)
    expected = (8 + len(body)).to_bytes(4, "big") + h("00000007") + op.to_bytes(4, "big", signed=True) + body
    assert wire.encode_request(7, request_) == expected
    assert wire.decode_request(expected[4:]) == (wire.RequestHeader(7, op), request_)


@in_one_test(("op", "body", "value"), REPLIES)
def test_replies_have_the_protocols_meaning(op, body, value):
    """The bytes of each reply are decoded to the expected values."""
    header, reader = wire.decode_reply(h("00000007 0000000000000009 00000000" + body))
    assert header == wire.ReplyHeader(7, 9, 0)
    assert wire.decode_reply_body(op, reader) == value
    assert reader.left == 0


def test_reply_bodies_are_packed_as_they_are_read():
    """A reply body that the server encodes is decoded to the same values by the client."""
    stat, acl = STAT, (wire.ACL(31, "digest", "u:h"),)
    assert wire.decode_reply_body(15, wire.Reader(wire.pack_path_stat("/a", stat))) == ("/a", stat)
    assert wire.decode_reply_body(4, wire.Reader(wire.pack_data(b"v", stat))) == (b"v", stat)
    assert wire.decode_reply_body(12, wire.Reader(wire.pack_children_stat(["a"], stat))) == (("a",), stat)
    assert wire.decode_reply_body(6, wire.Reader(wire.pack_acl(acl, stat))) == (acl, stat)
    assert wire.decode_reply_body(107, wire.Reader(wire.pack_ids([wire.Id("ip", "x")]))) == (wire.Id("ip", "x"),)
    packed = wire.pack_multi([(1, 0, wire.pack_string("/a")), (5, 0, stat.encode()), (-1, -103, b"")])
    assert wire.take_multi(wire.Reader(packed)) == (
        wire.MultiResult(1, 0, "/a"),
        wire.MultiResult(5, 0, stat),
        wire.MultiResult(-1, -103),
    )
    assert wire.encode_event(wire.WatcherEvent(1, 3, "/a"), 5) == h(
        "0000001e ffffffff 0000000000000005 00000000 00000001 00000003 00000002 2f61"
    )


def test_the_connect_packets_read_only_byte_is_optional():
    """Clients up to 3.3 omit the byte, and expect a reply without it."""
    record = h("00000000 0000000000000009 00002710 0000000000000005 00000002 abcd")
    old = wire.ConnectRequest(9, 10_000, 5, h("abcd"), None)
    new = old._replace(read_only=True)
    assert wire.encode_connect_request(old) == record
    assert wire.encode_connect_request(new) == record + b"\x01"
    assert wire.decode_connect_request(record) == old
    assert wire.decode_connect_request(record + b"\x01") == new
    reply = h("00000000 00002710 0000000000000005 00000002 abcd")
    assert wire.encode_connect_response(10_000, 5, h("abcd"), None) == reply
    assert wire.decode_connect_response(reply) == wire.ConnectResponse(10_000, 5, h("abcd"), None)
    assert wire.decode_connect_response(reply + b"\x00").read_only is False


def test_null_strings_buffers_and_vectors_are_read_as_empty():
    """Java clients send null where Python clients send an empty value."""
    assert wire.decode_request(h("00000001 00000001 00000002 2f61 ffffffff ffffffff 00000000"))[1] == wire.Create(
        "/a", b"", ()
    )
    assert wire.take_children(wire.Reader(h("ffffffff"))) == ()
    assert wire.Reader(h("ffffffff")).take_string() == ""


def test_values_that_do_not_fit_the_protocol_are_refused():
    """A number, string or frame that does not fit the protocol is refused before anything is sent."""
    with pytest.raises(LocalProtocolError):
        wire.encode_request(1, wire.Delete("/a", 1 << 31))
    with pytest.raises(LocalProtocolError):
        wire.pack_long(1 << 63)
    with pytest.raises(LocalProtocolError):
        wire.pack_string("\ud800")
    with pytest.raises(LocalProtocolError, match="Nothing was sent"):
        wire.encode_request(1, wire.SetData("/a", bytes(wire.FRAME_BYTES_MAX)))
    with pytest.raises(LocalProtocolError):
        wire.framed(bytes(wire.FRAME_BYTES_MAX + 1))
    with pytest.raises(LocalProtocolError):
        wire.Envelope(4, b"", ((2, b""), (1, b""))).encode()
