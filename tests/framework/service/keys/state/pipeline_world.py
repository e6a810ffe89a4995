"""Shared by the tests of pipelined writes: a shop whose commits can be held, and then be made to fail."""

import asyncio
import contextlib
from types import SimpleNamespace

import synod
from _waiting import wait_until
from framework.state.state_world import once, problem, serving, shop_api
from synod.framework.service.keys.state._pipeline import Pipeline, Pipelines
from synod.framework.state.commit import Committer
from synod.framework.state.location import open_store


class Commits:
    """Sends every write through a pipeline. While commits are held, the first write is one group and the next ones share."""

    def __init__(self, monkeypatch):
        self.sizes, self.errors, self.tasks, self.added = [], [], [], 0
        self._open = asyncio.Event()
        self._open.set()
        apply, add = Committer._apply, Pipeline.add

        async def held(committer, group, outcomes):
            if not any(isinstance(commit.holder, Pipeline) for commit in group):
                return await apply(committer, group, outcomes)
            self.sizes.append(len(group))
            await self._open.wait()
            if (error := self.errors.pop(0) if self.errors else None) is None:
                return await apply(committer, group, outcomes)
            if isinstance(error, synod.OutcomeUnknown):
                await apply(committer, group, {})
            elif len(group) > 1:  # its members are sent again one by one, and the first of them is the cause
                self.errors.insert(0, error)
            raise error

        def counted(*arguments):
            self.added += 1
            return add(*arguments)

        monkeypatch.setattr(Committer, "_apply", held)
        monkeypatch.setattr(Pipeline, "add", counted)
        monkeypatch.setattr(Pipelines, "_is_contended", lambda *_: True)

    def start(self, *writes):
        self._open.clear()
        self.tasks += map(asyncio.ensure_future, writes)

    async def hold(self, *writes):
        """Start each write once the one before it has joined a group."""
        for write in writes:
            before = self.added
            self.start(write)
            await wait_until(lambda: self.added > before or self.tasks[-1].done())  # noqa: B023 -- used at once
            await asyncio.sleep(0)
        assert not any(task.done() for task in self.tasks)

    async def release(self, *errors):
        """Let the groups end with these errors, and return the results of the writes."""
        self.errors, tasks, self.tasks = list(errors), self.tasks, []
        self._open.set()
        return await asyncio.gather(*tasks, return_exceptions=True)


class Shop(Commits):
    def __init__(self, monkeypatch, api=None, **options):
        super().__init__(monkeypatch)
        self.api, self.log = api or shop_api(), []
        options = {"state": True, "atomic": False, "pipelined": True, "session_timeout_ms": 20_000} | options
        self.app = synod.Service("shop", self.api, key="/items/{sku}", **options)

    @contextlib.asynccontextmanager
    async def running(self):
        async with serving(self.app, raise_app_exceptions=False) as self.client:
            self.saver = self.app._instance.saver
            self.store = self.app._instance.storage.store.store
            try:
                yield
            finally:
                await self.release()
            await wait_until(lambda: not self.saver._pipelines.active)

    def post(self, rest="", key=None):
        return self.client.post(f"/items/a{rest}", headers=None if key is None else once(str(key)))

    async def intrude(self, state, response=None, request=None):
        """Write as another owner would."""
        store = await open_store(self.app._state.options, self.app.cell, "shop")
        try:
            await (await store.load("/items/a", SimpleNamespace(fence=lambda: "/state"), request)).save(state, response)
        finally:
            await store.close()

    async def stock(self):
        """Read the stored stock. Requests that need no commit make progress meanwhile."""
        return (await self.app.state_of("/items/a")).get("stock", 0)


def outcomes(responses):
    return [problem(response) if response.status_code > 500 else response.status_code for response in responses]
