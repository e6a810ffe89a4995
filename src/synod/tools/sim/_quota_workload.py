"""A workload for the features that depend on the feature level: quotas, TTL znodes and containers.

No history checker covers these znodes. The replicas must agree on them at every level, through crashes, snapshots and the raise of
the level itself. The comparison of their states and each tree's invariants check that.
"""

from typing import Final

from synod.wire import (
    CREATE_CONTAINER,
    CREATE_TTL,
    ERR_QUOTA_EXCEEDED,
    OPEN_ACL,
    Create,
    Delete,
    Multi,
    Reader,
    ReplyHeader,
    Request,
    SetData,
)

lazy from ._clients import Client

SHARE: Final = 0.1
"""The share of a client's requests that are of this kind."""

QUOTA: Final = "/zookeeper/quota/limited"
NAMES: Final = 4


class QuotaWorkload:
    """Creates, writes and deletes TTL znodes and containers, and sets quotas."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._rng = client.world.stream(f"limited {client.id}")

    def begins(self) -> bool:
        """Ask for something of this kind, if it is its turn."""
        if not self._client.world.plan.versions or self._rng.random() >= SHARE:
            return False
        self._client.ask(self._request(), self._answer)
        return True

    def _request(self) -> Request:
        rng = self._rng
        name = f"/limited/{rng.randrange(NAMES)}"
        value = bytes(rng.randrange(20))
        ttl = Create(name, value, OPEN_ACL, CREATE_TTL, with_stat=True, ttl_ms=rng.choice((1, 500, 5_000)))
        container = Create(name, value, OPEN_ACL, CREATE_CONTAINER, with_stat=True)
        limits = b"countHardLimit=%d;byteHardLimit=%d" % (rng.randrange(1, 6), rng.randrange(60))
        return rng.choice(
            (
                Create("/limited", b""),
                ttl,
                ttl,
                container,
                Create(f"{name}/child", value),
                Delete(f"{name}/child"),
                Delete(name),
                SetData(name, value),
                Multi((SetData("/limited", value), ttl, Delete(f"{name}/child"))),
                Create(QUOTA, b""),
                Create(f"{QUOTA}/zookeeper_limits", limits),
                SetData(f"{QUOTA}/zookeeper_limits", limits),
                Delete(f"{QUOTA}/zookeeper_limits"),
            )
        )

    def _answer(self, header: ReplyHeader | None, _reader: Reader) -> None:
        if header is not None:
            self._client.finished += 1
            if header.err == ERR_QUOTA_EXCEEDED:
                self._client.world.count("quota refused")
