"""`Settings`: a typed object that is kept in sync with a znode.

`Settings.__aenter__` loads the first version, and `_follow` applies the later versions.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import os
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Generic, Self, TypeVar

from synod.base import AuthFailed, LocalProtocolError, NoAuth, SynodError, UserError
from synod.client import Cell, CellHandle, ForkGuard, Unavailable, arguments, open_cell, threads, validate_path, waiting

from . import _paths as paths
from ._disk_cache import DiskCache
from ._document import Version
from ._errors import Invalid
from ._input import InputReader
from ._layers import Merged, Override, ignored_variables, merge, try_everywhere, variable
from ._model import Model
from ._publish import Editor
from ._trials import SettingsInstance

if TYPE_CHECKING:
    from synod.server.embedded import LocalCell

_log = logging.getLogger("synod.settings._settings")

T = TypeVar("T")


RETRY_S: Final = 1.0
"""Pause before the settings are followed again after an error."""

STOP_S: Final = 5.0


class Settings(Generic[T]):
    """Dynamic configuration: settings that change while the application runs, as an object of your own class.

        class Shop(BaseModel):                               # or a dataclass
            discount: float = Field(0, ge=0, le=50)

        shop = synod.Settings(Shop, "/settings/shop")
        app = FastAPI(lifespan=shop.lifespan)

        @app.get("/price")
        async def price():
            return 100 - shop.now.discount

    Use it as a `lifespan`, as `async with shop:`, or as `with shop:` in an application without asyncio. If the class
    rejects a version, the error is logged and the last valid version stays in effect.

    Args:
        model: a pydantic model, or a dataclass with plain fields. Fields that the cell may lack need a default.
        path: the znode of the settings.
        cell: the cell's addresses, or a client; None uses the cell that `SYNOD_CELL` or the user's `client.toml`
            specifies. "local" is a cell inside this process, for development.
        environment: such as "staging": applies the values for that environment. None takes it from `SYNOD_ENV`.
        keep: a file that caches the last valid version, so that the application can start while the cell is down.
        timeout: seconds to wait for the cell at startup.
        on_change: called on the event loop with the new object after each change.

    Raises:
        UserError: the class or `on_change` cannot be used.
    """

    def __init__(
        self,
        model: type[T],
        path: str,
        *,
        cell: str | Cell | LocalCell | None = None,
        environment: str | None = None,
        keep: str | os.PathLike[str] | None = None,
        timeout: float = 5.0,
        on_change: Callable[[T], object] | None = None,
    ) -> None:
        validate_path(path)
        if inspect.iscoroutinefunction(on_change):
            raise UserError("on_change is a plain function, which may start a task; this one would never be awaited")
        self._model = Model(model)
        self._path = path
        self._cell_argument = cell
        self._environment = environment
        self._keep = keep
        self._disk_cache = DiskCache(keep)
        self._timeout = arguments.seconds(timeout)
        self._on_change = on_change
        self._merged: Merged[T] | None = None
        self._previous: Merged[T] | None = None  # of the last start; readers get it until the next start has values
        self._override: Override[T] | None = None
        self._refused = ""
        self._latest = Version()  # published, whether it can be used or not
        self._first = asyncio.Event()
        self._client: CellHandle | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._runner: threads.LoopThread | None = None
        self._guard = ForkGuard()  # of the process that watches the settings
        self._warned = self._guard  # of the last forked child that was warned that its values are frozen

    # -- the values ------------------------------------------------------------------------------------

    @property
    def now(self) -> T:
        """The settings as they are. The object never changes: take it once for each request.

        Raises:
            LocalProtocolError: they were not started.
        """
        return self._started().now

    @property
    def version(self) -> int:
        """The published version in `now`; 0 if none was published."""
        return self._started().version

    @property
    def sources(self) -> Mapping[str, str]:
        """For each field, where its value comes from: `default`, `cell`, `cell, staging`, a variable or `override`."""
        return self._started().sources

    @contextlib.contextmanager
    def override(self, values: Mapping[str, Any] | None = None, /, **fields: Any) -> Iterator[T]:  # noqa: ANN401 -- the value of any field
        """Replace some values in this process for the duration of a block, for tests.

            with shop.override(discount=10):
                assert price() == 90

        The settings need not be started. The override applies to all threads and tasks, and takes precedence over the cell
        and over environment variables. Nothing is published, and `on_change` is not called.

        Args:
            values: by field or dotted name, such as "pool.max_total".
            **fields: more values, by field.

        Yields:
            The settings with these values.

        Raises:
            UserError: a field does not exist, or the class rejects a value.
        """
        reader = InputReader(self._model.shape)
        changes = reader.read({**(values or {}), **fields})
        reader.check(self._model.name, outcome="nothing was overridden")
        outer = self._override
        self._override = Override(self._model, self._path, paths.overlay(outer.values if outer else {}, changes))
        try:
            yield self.now
        finally:
            self._override = outer

    def _started(self) -> Merged[T]:
        if (override := self._override) is not None:
            return override.apply(self._merged if self._tasks else None)
        merged = self._merged or self._previous
        if merged is None:
            raise LocalProtocolError(
                f"the settings of {self._path} were not started: use `lifespan`, `async with` or `with`. In a unit test, "
                "use `with settings.override():`"
            )
        if self._guard.is_forked_child and self._warned.is_forked_child:
            self._warned = ForkGuard()
            _log.warning(
                "settings: %s: this process was forked, and keeps the values of that moment: write `with settings:` in it",
                self._path,
            )
        return merged

    def _merge(self, version: Version) -> Merged[T]:
        return merge(self._model, self._path, version, self._place, os.environ)

    def _try(self, version: Version) -> tuple[str, ...]:
        """Raise if a version must not be published; return the changed names in it that the class does not know."""
        try_everywhere(self._model, self._path, version, self._latest, self._place, os.environ)
        return tuple(sorted(set(self._unknown(version, version.changes(self._latest)))))

    def _unknown(self, version: Version, names: frozenset[str]) -> Iterator[str]:
        """Yield the dotted names that the class does not know, among and inside the values with these stored names."""
        reader = InputReader(self._model.shape)
        for place in ("", *version.environments):
            values = version.published(place)
            for name in names & values.keys():
                if paths.field_of(name) in self._model.fields:
                    reader.read({name: values[name]})
                else:
                    yield paths.field_of(name)
        yield from reader.unknown

    @property
    def _place(self) -> str:
        """The environment of this process."""
        return os.environ.get("SYNOD_ENV", "") if self._environment is None else self._environment

    # -- changes ---------------------------------------------------------------------------------------

    async def change(
        self, values: Mapping[str, Any], *, why: str = "", reset: tuple[str, ...] = (), force: bool = False
    ) -> Version:
        """Publish new values of some fields for all instances. They are checked here first.

        Args:
            values: by field, alias or dotted name. "pool.max_total" changes that one value of the group `pool`.
            why: the reason, for the history.
            reset: fields that go back to their default.
            force: also publish names that the class does not know, such as those of a future build.

        Returns:
            The published version.

        Raises:
            UserError: a field does not exist or is a secret, or the class refuses a value. Nothing was published.
        """
        reader = InputReader(self._model.shape)
        plain = reader.read({name: self._model.plain(name, value) for name, value in reader.read(values).items()})
        resets = tuple(given if given in self._latest.values else reader.name(given)[0] for given in reset)
        if not force:
            reader.check(self._model.name)
        version = await self.editor.change(plain, reset=resets, why=why, force=force)
        self._latest = version
        if (
            self._merged is None or version.version > self._merged.version
        ):  # the cell's own notice may come a moment later
            await self._use(version, self._merge(version))
        return version

    @property
    def editor(self) -> Editor:
        """Reads the history, and publishes versions that this program has tried."""
        if self._client is None or self._client.cell is None or not self._client.cell.session_id:
            raise LocalProtocolError(f"the settings of {self._path} are not connected to the cell; nothing was done")
        return Editor(self._client.cell, self._path, self._try)

    # -- with asyncio ----------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def lifespan(self, app: object = None) -> AsyncIterator[None]:  # noqa: ARG002 -- frameworks pass themselves
        """The `lifespan` of a FastAPI or Starlette application; in one of your own, write `async with settings:`."""
        async with self:
            yield

    async def __aenter__(self) -> Self:
        """Read the settings, and begin to follow them.

        Raises:
            Unavailable: the cell cannot be reached, and there is no file to start from.
            UserError: the class refuses the published values, and those of all versions before.
        """
        if self._tasks and not self._guard.is_forked_child:
            raise LocalProtocolError(f"the settings of {self._path} are started already: use one block")
        for ignored, group in ignored_variables(self._model, self._path, os.environ):
            _log.warning(
                "settings: %s: the variable %s has no effect, because a variable sets a whole field: set %s to a JSON object",
                self._path,
                ignored,
                variable(self._path, group),
            )
        self._guard = ForkGuard()
        self._first = asyncio.Event()
        # This may be another cell, as in the next test, so nothing from an earlier start applies.
        self._previous, self._merged = self._merged or self._previous, None
        self._latest, self._disk_cache = Version(), DiskCache(self._keep)
        following = asyncio.get_running_loop().create_task(self._follow())
        self._tasks = [following]
        first = asyncio.ensure_future(self._first.wait())
        try:
            await asyncio.wait({first, following}, timeout=self._timeout, return_when=asyncio.FIRST_COMPLETED)
            if following.done():
                following.result()
            elif not self._first.is_set():
                self._start_without_cell()
        except BaseException:
            await self.__aexit__(None, None, None)
            raise
        finally:
            first.cancel()
        return self

    def _start_without_cell(self) -> None:
        kept = self._disk_cache.load()
        if kept is None:
            raise Unavailable(
                f"the settings of {self._path} were not read within {self._timeout:g} s; with keep=FILE a program starts with the "
                "last ones that it had"
            )
        self._merged = self._merge(kept)
        self._latest = kept  # so that a cell that has lost its data sets nothing back
        self._first.set()  # from now on, new values are a change
        _log.warning("settings: %s: starting with version %d of the file, without the cell", self._path, kept.version)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Stop following; `now` stays as it is."""
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        await waiting.shielded(self._close(tasks))

    async def _close(self, tasks: list[asyncio.Task[None]]) -> None:
        if tasks:
            await asyncio.wait(tasks)
        client, self._client = self._client, None
        if client is not None:
            await client.close()

    async def _follow(self) -> None:
        """Connect, and take each version, until this is cancelled."""
        while True:
            client = self._client = open_cell(self._cell_argument)
            try:
                await self._follow_with(await client.start())
            except Exception as failure:
                if self._merged is None and not (isinstance(failure, SynodError) and _is_transient(failure)):
                    raise  # at the start: no cell is named, or no version can be used
                _log.warning("settings: %s is followed again in %g s: %s", self._path, RETRY_S, failure)
                await client.close()
                await asyncio.sleep(RETRY_S)  # the cell is away

    async def _follow_with(self, cell: Cell) -> None:
        instance = SettingsInstance(cell, self._path, self._model.shape, self._try)
        serving: asyncio.Task[None] | None = None
        try:
            async for change in cell.watch(self._path):
                await self._take(cell, change.data)
                if self._merged is not None:
                    await instance.report(version=self._merged.version, refused=self._refused, environment=self._place)
                    if serving is None:
                        serving = asyncio.get_running_loop().create_task(instance.serve())
                        await instance.listed()
                    self._first.set()
        finally:
            if serving is not None:
                serving.cancel()
                await asyncio.wait({serving})
                await instance.leave()

    async def _take(self, cell: Cell, data: bytes | None) -> None:
        try:
            if not data and (self._latest.version or await Editor(cell, self._path).history()):
                raise ValueError("they were deleted")
            version = self._latest = Version.decode(data)
            merged = self._merge(version)
        except (Invalid, ValueError) as refusal:
            self._refused = str(refusal)
            if self._merged is None:
                self._merged = await self._last_good(cell, refusal)
            used = self._merged.version
            _log.error(
                "settings: %s: the published values are refused, version %d stays: %s", self._path, used, refusal
            )
            return
        self._refused = ""
        await self._use(version, merged)

    async def _use(self, version: Version, merged: Merged[T]) -> None:
        is_new = self._merged is None or self._merged.now != merged.now
        self._merged = merged
        if is_new and self._first.is_set():
            _log.info("settings: %s is at version %d, by %s: %s", self._path, version.version, version.by, version.why)
            self._tell(merged.now)
        await self._disk_cache.save(version)

    async def _last_good(self, cell: Cell, refusal: Exception) -> Merged[T]:
        """Return the latest version in the history that this program can use."""
        for version in await Editor(cell, self._path).history():
            with contextlib.suppress(Invalid):
                return self._merge(version)
        if isinstance(refusal, Invalid) and refusal.variables:
            raise refusal
        raise Invalid(f"the settings of {self._path} cannot be used, nor any version before: {refusal}") from refusal

    def _tell(self, now: T) -> None:
        if self._on_change is not None:
            try:
                self._on_change(now)
            except (Exception, asyncio.CancelledError):  # noqa: BLE001 -- following the znode must continue
                _log.exception("settings: %s: on_change has failed", self._path)

    # -- without asyncio -------------------------------------------------------------------------------

    def __enter__(self) -> Self:
        """As `async with`, with an event loop in a thread of its own."""
        self._runner = threads.enter_block("synod-settings", self)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        runner, self._runner = self._runner, None
        if runner is not None:
            threads.leave_block(runner, self, STOP_S)


def _is_transient(failure: SynodError) -> bool:
    """Whether the same attempt may succeed later."""
    return not isinstance(failure, UserError | AuthFailed | NoAuth)
