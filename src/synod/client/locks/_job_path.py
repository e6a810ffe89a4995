"""Maps a job name to the path of its record, for libraries that allow arbitrary strings as job names."""

from urllib.parse import quote

from synod.base import JOBS_PATH
from synod.wire import path_problem


def job_path(app: str, name: str) -> str:
    """Return `/jobs/APP/NAME`. A `/` in the name becomes `%2F`, and a dot at its beginning `%2E`.

    Names that begin with a dot are those of znodes that are no jobs. Characters that no path may have, such as an emoji, are
    written in the same way.
    """
    name = "".join(map(_escaped, name))
    return f"{JOBS_PATH}/{app}/{'%2E' + name[1:] if name.startswith('.') else name}"


def _escaped(character: str) -> str:
    if character in "%/" or path_problem(f"/_{character}"):
        return quote(character, safe="", errors="surrogatepass")
    return character
