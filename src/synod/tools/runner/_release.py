"""Start each new instance in the release to which a symbolic link such as `current` points at that moment.

The kernel resolves a working directory once, and installers write resolved paths into a virtualenv. So this module notes the
links through which `synod run` was started, and maps every path below a link's old target to its current target. Instances get
resolved paths: a running instance never imports a module from a later release.

Links are looked for in `--chdir`, in the shell's working directory, and in the path of the `synod` command. The working
directory, the virtualenv, `PYTHONPATH` and `PATH` all move to the new release, even for the replacement of a crashed
instance. The log shows the directory that each restart uses.
"""

import contextlib
import os
import sys
from pathlib import Path
from typing import Final, NamedTuple

from ._logging import log

_PATH_VARIABLES: Final = ("PATH", "PYTHONPATH", "VIRTUAL_ENV")


class Release(NamedTuple):
    """Where and how to start an instance."""

    directory: Path
    python: str
    variables: dict[str, str]
    """The environment variables that differ from those of `synod run`."""


class Releases:
    """Finds the current release.

    Args:
        directory: the working directory of this process as the user wrote it, with its links; see `logical_directory`.
        script: the absolute path of the `synod` command, with its links.
    """

    def __init__(self, directory: Path, script: Path) -> None:
        self._directory = directory
        imports = [directory / entry for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep)]
        # Not the programs themselves, nor their `bin`: a virtualenv's python is a link that leads out of the virtualenv.
        paths = (directory, *imports, script.parent.parent, Path(sys.executable).parent.parent)
        links = {link: link.resolve() for path in paths for link in (path, *path.parents) if link.is_symlink()}
        prefixes = [(prefix, link) for link, target in links.items() for prefix in (link, target)]
        self._prefixes = sorted(prefixes, key=lambda pair: -len(pair[0].parts))
        self._first_python = self._moved(sys.executable)
        self._unfollowed = {link: link.resolve() for link in _links_to(directory.resolve())}

    def current(self) -> Release:
        """Return the release to which the links point now."""
        variables = {
            name: os.pathsep.join(map(self._moved, os.environ[name].split(os.pathsep)))
            for name in _PATH_VARIABLES
            if name in os.environ
        }
        directory = Path(self._moved(str(self._directory))).resolve()
        python = self._moved(sys.executable)
        if not os.path.exists(python):  # noqa: PTH110 -- an error would leave a crashed instance without a replacement
            log.warning("the new release has no %s; its instances use the packages of %s", python, self._first_python)
            python = self._first_python
        return Release(directory, python, variables | {"PWD": str(directory)})

    def ignored_link(self) -> Path | None:
        """Return a link that has moved away from the directory in which instances still start.

        A service manager may resolve the link before it starts the command. Following such a link would be a guess: the user
        may have chosen the directory itself, as in a blue-green deployment.
        """
        directory = self.current().directory
        moved = (link for link, target in self._unfollowed.items() if link.resolve() != target)
        return next((link for link in moved if directory.is_relative_to(self._unfollowed[link])), None)

    def _moved(self, text: str) -> str:
        for prefix, link in self._prefixes:
            if Path(text).is_relative_to(prefix):
                return str(link.resolve() / Path(text).relative_to(prefix))
        return text


def logical_directory() -> Path:
    """Return the working directory with the links through which the shell has entered it."""
    named = Path(os.environ.get("PWD", ""))
    with contextlib.suppress(OSError):
        if named.is_absolute() and named.samefile("."):
            return named
    return Path.cwd()


def _links_to(directory: Path) -> list[Path]:
    """Return the links in the three nearest parent directories that point to a directory, or to one of those parents."""
    links: list[Path] = []
    targets = (directory, *directory.parents[:2])
    for parent in directory.parents[:3]:
        with contextlib.suppress(OSError), os.scandir(parent) as entries:
            links += [Path(each) for each in entries if each.is_symlink() and Path(os.path.realpath(each)) in targets]
    return links
