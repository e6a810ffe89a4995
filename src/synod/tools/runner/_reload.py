"""`synod run --reload`: restart the instances whenever a source file changes.

The old instances stop before the new ones start, unlike in a rolling restart. A request that is sent after a save therefore waits
for the new code, and the new code may have other keys. If the new code does not start, the port responds with 503 until the next
change.

SIGHUP also triggers a reload. To keep the pause short, `--linger` defaults to 0 and `--drain` to 1 s, which cancels
longer requests.

Virtual environments, `node_modules` and hidden directories are ignored. Databases, logs and uploads cause no reload
unless they are included. In a pattern, `**` matches any depth, and a directory matches all its files. The options for
directories and patterns can be repeated.

Start with `reload_on_changes`.
"""

import asyncio
import contextlib
import importlib.util
import os
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final, NoReturn

import watchfiles

from synod.base import UserError

from ._logging import log
from ._supervisor import Supervisor, report_result

PATTERNS: Final = ("*.py", ".env")
"""The files that are always watched. Databases, logs and uploads are not, since the application itself writes them."""

_IGNORED_DIRECTORIES: Final = frozenset({"__pycache__", "node_modules", "site-packages"})
_ENVIRONMENT_MARKERS: Final = ("pyvenv.cfg", "conda-meta")


class Sources:
    """The files whose changes cause a reload.

    Args:
        directories: watched with their subdirectories, except hidden ones and virtualenvs.
        patterns: globs such as `*.html` for files to watch in addition to `PATTERNS`.
        excluded: globs for files that never cause a reload.
    """

    def __init__(self, directories: Sequence[Path], patterns: Iterable[str] = (), excluded: Iterable[str] = ()) -> None:
        self.directories = [directory.resolve() for directory in directories]
        self._patterns = _split(patterns)
        self._excluded = _split(excluded)
        self._base = Path.cwd()

    def includes(self, path: Path) -> bool:
        """Return whether a change of this file, or the arrival of this directory, causes a reload."""
        if path.name.startswith(".#"):  # a lock file of Emacs
            return False
        if any(self._matches(path, pattern) for pattern in self._excluded):
            return False
        if any(map(path.match, PATTERNS)) or any(self._matches(path, pattern) for pattern in self._patterns):
            return self._is_watched(path.parent)
        # A directory that is moved into place produces no events for its files.
        return path not in self.directories and self._is_watched(path) and any(map(self.includes, path.glob("*.py")))

    def unmatched(self) -> list[str]:
        """Return the additional patterns that match no watched file."""
        return [each for each in self._patterns if not any(self._matches(path, each) for path in self._files())]

    def _files(self) -> Iterator[Path]:
        for directory in self.directories:
            for parent, children, names in os.walk(directory):
                children[:] = [child for child in children if self._is_watched(Path(parent, child))]
                yield from (Path(parent, name) for name in names)

    def _matches(self, path: Path, pattern: str) -> bool:
        """Return whether a pattern matches a file or one of its directories. A relative pattern matches at any depth."""
        glob = Path(pattern)
        is_on_another_drive = path.drive != self._base.drive
        names = path if glob.is_absolute() or is_on_another_drive else Path(os.path.relpath(path, self._base))
        return _starts_with(names.parts, ("**", *glob.parts)) or path.match(pattern)

    def _is_watched(self, directory: Path) -> bool:
        for each in (directory, *directory.parents):
            if each in self.directories:
                return True
            if each.name.startswith(".") or each.name in _IGNORED_DIRECTORIES:
                return False
            if any((each / marker).exists() for marker in _ENVIRONMENT_MARKERS):
                return False
        return False

    async def changes(self) -> AsyncIterator[set[Path]]:
        """Yield the files of each burst of changes.

        Raises:
            UserError: the system cannot watch the directories.
        """

        def is_relevant(change: watchfiles.Change, name: str) -> bool:
            with contextlib.suppress(OSError):  # it is unreadable, or gone again
                path = Path(name)
                return (change == watchfiles.Change.added or not path.is_dir()) and self.includes(path)
            return False

        try:
            async for burst in watchfiles.awatch(
                *self.directories, watch_filter=is_relevant, ignore_permission_denied=True
            ):
                yield {Path(name) for _, name in burst}
        except (OSError, RuntimeError, ExceptionGroup) as error:
            raise UserError(
                f"cannot watch for changes: {error!r}. Watch fewer directories with --reload-dir, or set "
                "WATCHFILES_FORCE_POLLING=true"
            ) from error


def _split(options: Iterable[str]) -> list[str]:
    return [pattern.strip() for option in options for pattern in option.split(",") if pattern.strip()]


def _starts_with(names: Sequence[str], globs: Sequence[str]) -> bool:
    """Match the first components of a path. `**` stands for any number of them, unlike in `Path.match`."""
    if not globs:
        return True
    if globs[0] == "**":
        return any(_starts_with(names[skipped:], globs[1:]) for skipped in range(len(names) + 1))
    return bool(names) and fnmatchcase(names[0], globs[0]) and _starts_with(names[1:], globs[1:])


async def reload_on_changes(instances: Supervisor, sources: Sources) -> NoReturn:
    """Keep the instances on the current code until this task is cancelled. SIGHUP reloads as well."""
    changed: set[Path] = set()

    async def watch() -> None:
        async for paths in sources.changes():
            changed.update(paths)
            instances.restart_wanted.set()

    for pattern in sources.unmatched():
        log.warning("--reload-include %r matches no watched file yet; check the pattern and --reload-dir", pattern)
    log.info("watching %s for changes", ", ".join(map(str, sources.directories)))
    try:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(watch())
            while True:
                serving = tasks.create_task(_serve(instances))
                await instances.restart_wanted.wait()
                log.info("reloading: %s", _describe(changed))
                serving.cancel()
                await asyncio.wait([serving])
                instances.unavailable.stop()
                await instances.stop_all()
                instances.restart_wanted.clear()
                while changed:
                    _remove_bytecode(changed.pop())
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from None


async def _serve(instances: Supervisor) -> None:
    requests = set(instances.requests)
    is_started = await instances.start_all()
    report_result(requests, None if is_started else instances.failure)
    if not is_started:
        await instances.stop_all()
        if not instances.is_stopping:
            log.error("the application did not start: see the messages above; waiting for a file to change")
            instances.unavailable.start(
                "The application failed to start. See the output of `synod run`; it retries when you save a file."
            )


def _describe(changed: set[Path]) -> str:
    if not changed:
        return "SIGHUP was received"
    return f"{min(changed)} changed" if len(changed) == 1 else f"{min(changed)} and {len(changed) - 1} more changed"


def _remove_bytecode(source: Path) -> None:
    """Python compares only the size and the whole seconds of a file's time, so it can miss the second of two quick saves."""
    if source.suffix == ".py":
        with contextlib.suppress(OSError):
            Path(importlib.util.cache_from_source(source)).unlink()
