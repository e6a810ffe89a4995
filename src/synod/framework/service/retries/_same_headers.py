"""Keeps callers apart who send the same idempotency key, as two shops do with the receipt number `1001`.

No list can name every header that identifies a caller. So `_MAY_DIFFER` names those that are known to differ between the attempts
of one caller, and a retry must repeat all others. An omission costs a 422 instead of a leak, and the write is still applied once.

    the idempotency key                                        a retry must have the same
    ---------------------------------------------------------  ----------------------------------------------------------
    has 20 characters or more, and is in neither URL nor body  credentials (`_credentials`)
    is any other                                               credentials, host name, and headers except `_MAY_DIFFER`

The hash is stored. So a change to what it covers gives 422 to the retries that cross that upgrade, unless it gets a new field.
"""

import hashlib
import re
import string
from collections.abc import Iterable
from operator import itemgetter
from typing import Final
from urllib.parse import quote

from synod.framework.runs import GENERATED_KEY_PREFIX
from synod.framework.service.kinds import Write

HEADERS_HASH: Final = b"call-headers"
"""The header with which the call of a keyed function carries the hash of its request."""

LONG_KEY_CHARACTERS_MIN: Final = 20
"""The usual random IDs have more: 21 for a Nano ID, 26 for a ULID, and 32 or 36 for a UUID."""

_MAY_DIFFER: Final = frozenset(
    name.encode()
    for names in (
        # the connection, and the encoding of the request and of the response
        "connection expect http2-settings keep-alive priority proxy-connection te trailer transfer-encoding upgrade",
        "accept accept-charset accept-encoding accept-language cache-control pragma user-agent",
        "alt-used early-data grpc-timeout",
        "content-digest content-length content-md5 content-type digest",
        # the way through proxies
        "cdn-loop via x-forwarded-for x-forwarded-port x-forwarded-proto x-forwarded-scheme x-forwarded-server",
        "cf-connecting-ip cf-ipcountry cf-visitor fastly-client-ip fly-client-ip fly-region true-client-ip x-client-ip",
        "x-original-forwarded-for x-real-ip x-azure-clientip x-azure-socketip x-envoy-external-address x-envoy-internal",
        "x-client-port",
        # the IDs of one attempt
        "x-amzn-requestid x-kong-request-id x-unique-id",
        "request-id x-request-id x-correlation-id correlation-id x-ms-client-request-id postman-token x-varnish",
        "cf-ray fly-request-id x-amz-cf-id x-appgw-trace-id x-arr-log-id x-azure-ref x-vercel-id",
        # tracing
        "b3 baggage elastic-apm-traceparent newrelic sentry-trace sw8 traceparent tracestate uber-trace-id",
        "x-amzn-trace-id x-cloud-trace-context x-dynatrace x-span-id x-trace-id",
        "x-datadog-origin x-datadog-parent-id x-datadog-sampling-priority x-datadog-tags x-datadog-trace-id",
        # times, and counts of attempts
        "date x-amz-date x-ms-date x-timestamp x-auth-timestamp x-queue-start x-request-start x-timer",
        "amz-sdk-invocation-id amz-sdk-request x-attempt x-retry-attempt x-retry-count x-stainless-retry-count",
        "x-envoy-attempt-count x-envoy-expected-rq-timeout-ms x-envoy-is-timeout-retry",
        "connect-time total-route-time webhook-timestamp x-request-timestamp",
        "upstash-retried x-slack-retry-num x-slack-retry-reason x-cloudtasks-tasketa x-cloudtasks-taskexecutioncount",
        "x-cloudtasks-taskpreviousresponse x-cloudtasks-taskretrycount x-cloudtasks-taskretryreason",
        # proofs that are made for one attempt
        "dpop x-signature x-nonce x-auth-nonce x-captcha-token x-csrf-token x-csrftoken x-xsrf-token",
    )
    for name in names.split()
)
_MAY_DIFFER_PREFIXES: Final = (b"sec-ch-", b"sec-fetch-", b"synod-", b"x-b3-")

_INSTANCE: Final = re.compile(rb"^(\[.*\]|[\d.]+|localhost)(:\d+)?$|:\d+$")
"""An IP address or a port. A retry may go to those of another instance."""

_FORWARDED_HOST: Final = re.compile(rb'\bhost="?([^";, ]*)', re.IGNORECASE)

_ID: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-z]{20,}", re.IGNORECASE)

_LOWERCASE: Final = bytes(range(256)).lower()
_PUNCTUATION: Final = bytes(set(range(128)) - set((string.ascii_letters + string.digits).encode()))


class SameHeaders:
    """The headers that the retry of one request must repeat. Pass its body to `search`, and then ask for the `hash`."""

    def __init__(self, idempotency_key: str, write: Write) -> None:
        self._key = idempotency_key
        self._headers = [*write.headers]  # the application may add its own
        self._tail = b""
        self._secrets: list[set[bytes]] = []
        """The spellings of each part of the key that only its sender may know. Of `pay-UUID`, that is the UUID."""
        if len(idempotency_key) >= LONG_KEY_CHARACTERS_MIN:
            for part in _ID.findall(idempotency_key) or [idempotency_key]:
                sent = part.encode("latin-1", "replace")
                self._secrets.append({_plain(sent), _plain(quote(sent, safe="").encode())})
        self.search(write.path.encode("utf-8", "surrogatepass") + b"?" + write.query)

    def search(self, part: bytes) -> None:
        """Look for the key in the next part of the request. Others may know what is there, such as the ID of an order."""
        if self._secrets:
            text = self._tail + _plain(part)
            self._secrets = [forms for forms in self._secrets if not any(form in text for form in forms)]
            self._tail = text[-3 * len(self._key) :]  # an escape has three characters

    def hash(self) -> str:
        """Return a hash of the headers, or "" if the key itself tells its sender from other callers."""
        return "" if self._secrets else hash_of_headers(self._key, self._headers)


def hash_of_headers(idempotency_key: str, headers: Iterable[tuple[bytes, bytes]]) -> str:
    """Return a hash of what is equal in all attempts of one caller, or "" for a key that only synod knows."""
    if idempotency_key.startswith(GENERATED_KEY_PREFIX):
        return ""
    digest = hashlib.blake2b(idempotency_key.encode() + b"\n", digest_size=12)
    for name, value in sorted(headers, key=itemgetter(0)):
        if name in (b"host", b"x-forwarded-host", b"forwarded"):
            for host in _FORWARDED_HOST.findall(value) if name == b"forwarded" else value.split(b","):
                if host_name := _INSTANCE.sub(b"", host.strip().lower()):
                    digest.update(b"%s: %s\n" % (name, host_name))
        elif not (name in _MAY_DIFFER or name.startswith(_MAY_DIFFER_PREFIXES) or name == b"idempotency-key"):
            digest.update(b"%s: %s\n" % (name, value))
    return digest.hexdigest()


def carried_hash(call: Write) -> str:
    """Return the hash of the request that has caused a call, or "" if the call has none."""
    return dict(call.headers).get(HEADERS_HASH, b"").decode("latin-1")


def _plain(text: bytes) -> bytes:
    """Drop case and punctuation, in which the spellings of an ID differ."""
    return text.translate(_LOWERCASE, _PUNCTUATION)
