"""Run a replica for `synod serve`, without importing click.

Parsing options with click costs 30 ms at each start, and 1.7 MiB of memory that a replica would never release. This module
therefore parses the common forms of the command itself. Anything else, such as `--help` or a usage error, is left to the
declaration in `_serve_command`.
"""

import functools
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from synod.runtime.paths import is_directory
lazy from synod.server import load_config, log_to_stderr
lazy from synod.server import serve as run

lazy from ._data_dir import format_replica, give_to_service
lazy from ._page_edits import edit


def plain(words: Sequence[str]) -> tuple[str, list[str], bool] | None:
    """Return CONFIG, settings and `--format` of `serve CONFIG`; None for any other command line."""
    if not words or words[0] != "serve":
        return None
    configs: list[str] = []
    settings: list[str] = []
    formats = False
    rest = iter(words[1:])
    for word in rest:
        if word == "--set":
            setting = next(rest, None)
            if setting is None:
                return None
            settings.append(setting)
        elif word.startswith("--set="):
            settings.append(word.removeprefix("--set="))
        elif word == "--format":
            formats = True
        elif word.startswith("-"):
            return None
        else:
            configs.append(word)
    if len({setting.partition("=")[0].strip() for setting in settings}) < len(settings):  # `_repeats` warns about it
        return None
    return (configs[0], settings, formats) if len(configs) == 1 else None


def serve(config: str, settings: Sequence[str], formats: bool = False) -> NoReturn:
    """Run one replica in the foreground until SIGTERM; with `formats`, first format an empty data directory."""
    read = functools.partial(load_config, config, settings)
    found = read()
    log_to_stderr(found.log, found.id)
    if formats and _is_empty(found.data_dir):
        format_replica(found, found.data_dir, config)
        give_to_service(config, found.data_dir)
    raise SystemExit(run(found, read, edit))


def _is_empty(data_dir: str) -> bool:
    """Whether a directory is unused. A new volume may contain `lost+found`, where fsck puts what it recovers."""
    path = Path(data_dir)
    return not is_directory(path) or all(entry.name == "lost+found" for entry in path.iterdir())
