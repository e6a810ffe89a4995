"""Operations on path templates such as `/posts/{post:int}:like`. All of them are pure functions of strings.

Unlike the templates that callers read (`synod.framework.directory.KeyRules`), a segment may mix parameters with literal text.
"""

import re
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Final

PARAMETER: Final = re.compile(r"\{(\w+)(?::(\w+))?\}")
"""Matches a parameter; the groups are its name and its type."""

LANGUAGE: Final = "{django_language}"
"""The segment that Django's `i18n_patterns` puts in front of a path."""

_CACHED_MAX: Final = 4096
"""Maximum number of cached results for each function: startup compares each pair of keys."""

_VERSION: Final = re.compile(rf"api|v\d+(?:[._]\d+)*(?:(?:alpha|beta)\d*)?|{re.escape(LANGUAGE)}")
_SUFFIX: Final = re.compile(r"(?<=\})(?:[.:;]\{\w+(?::\w+)?\}|[^\w{}/][^{}/]*|_[^{}/]*)+(?=/|$)")
_FORMAT: Final = re.compile(r"(?<=\})[.:;]\{(?:format|fmt|action|verb)(?::\w+)?\}(?=/|$)")
_PATTERNS: Final = {
    "int": "[0-9]+",
    "float": r"[0-9]+(?:\.[0-9]+)?",
    "uuid": "[0-9a-fA-F]{8}(?:-?[0-9a-fA-F]{4}){3}-?[0-9a-fA-F]{12}",
    "path": ".*",
}


def segments(path: str) -> list[str]:
    """Return the segments of a path. Repeated and trailing slashes have no meaning."""
    return [segment for segment in path.split("/") if segment]


def joined(parts: list[str]) -> str:
    """Return the path that consists of these segments."""
    return "/" + "/".join(parts)


def names(path: str) -> list[str]:
    """Return the names of the parameters, in order."""
    return [found[1] for found in PARAMETER.finditer(path)]


@lru_cache(_CACHED_MAX)
def shape(path: str) -> str:
    """Return a path without the names and types of its parameters, such as `/orders/{}`."""
    return PARAMETER.sub("{}", path)


def stored_shape(key: str) -> str:
    """Like `shape`, but distinguish the parameters that span segments, as in `/files/{path}`."""
    return PARAMETER.sub(lambda found: "{path}" if found[2] == "path" else "{}", joined(segments(key)))


def fill(path: str, values: Mapping[str, str]) -> str:
    """Replace each parameter by its value."""
    return PARAMETER.sub(lambda found: values[found[1]], path)


@lru_cache(_CACHED_MAX)
def is_plain(path: str) -> bool:
    """Return whether `KeyRules` can express a path: parameters are whole segments, and only the last may span several."""
    parts = segments(path)
    is_whole = all("{" not in part or PARAMETER.fullmatch(part) for part in parts)
    return is_whole and not any(part.endswith(":path}") for part in parts[:-1])


def default_key(path: str) -> str:
    """Return a path up to its last parameter, or an empty string if it has none."""
    parts = [part for part in segments(without_format(path)) if part != LANGUAGE]
    while parts and "{" not in parts[-1]:
        parts.pop()
    return joined(parts) if parts else ""


def without_suffixes(path: str) -> str:
    """Remove what follows a parameter in its segment: `:like`, `.json` or `.{extension}`."""
    return _SUFFIX.sub("", path)


def without_format(path: str) -> str:
    """Remove the suffixes that never identify a resource, such as `.{format}` and `:{action}`."""
    return _FORMAT.sub("", path)


@lru_cache(_CACHED_MAX)
def split_version(path: str) -> tuple[str, str]:
    """Split a path into a prefix such as `/api/v2`, which may be empty, and the rest."""
    parts = segments(path)
    end = next((at for at, part in enumerate(parts) if not _VERSION.fullmatch(part)), len(parts))
    return joined(parts[:end]).rstrip("/"), joined(parts[end:])


@lru_cache(_CACHED_MAX)
def without_version(path: str) -> str:
    """Remove segments such as `api` and `v2` in front of the first parameter."""
    head, brace, tail = path.partition("{")
    return "/".join(part for part in head.split("/") if not _VERSION.fullmatch(part)) + brace + tail


def regex_of(path: str, patterns: Mapping[str, str], *, covers_below: bool) -> re.Pattern[str]:
    """Return the regular expression for the requests of a path.

    Args:
        path: the template.
        patterns: the framework's regular expressions, by parameter. Other parameters follow their type.
        covers_below: whether longer paths match, too.
    """
    try:
        return re.compile(pattern_of(path, patterns, covers_below=covers_below))
    except re.error:
        if not patterns:
            raise
        return regex_of(path, {}, covers_below=covers_below)  # a pattern may refer to a group by its number


def pattern_of(path: str, patterns: Mapping[str, str], *, covers_below: bool) -> str:
    """Return the text that `regex_of` compiles."""
    literals = PARAMETER.split(path.rstrip("/"))[::3]
    regex = re.escape(literals[0])
    for at, (found, literal) in enumerate(zip(PARAMETER.finditer(path), literals[1:], strict=True)):
        pattern = patterns.get(found[1]) or _PATTERNS.get(found[2], "[^/]+")
        is_hidden = (
            found[1] in names(path)[at + 1 :]
        )  # a route may repeat a name of its mount, and then its value counts
        regex += f"({'?:' if is_hidden else f'?P<{found[1]}>'}{pattern}){re.escape(literal)}"
    return regex + ("(?:/|$)" if covers_below else "/?$")


def samples(path: str) -> Iterator[dict[str, str]]:
    """Yield distinct values for the parameters of a path: words first, then values that every type accepts."""
    for untyped in ("\ue000{}\ue001", "{:0>32}"):
        forms = {"int": "97531{:0>4}", "float": "86420{:0>4}.5", "uuid": "{:a>32}"}
        yield {found[1]: forms.get(found[2], untyped).format(at) for at, found in enumerate(PARAMETER.finditer(path))}


def unfill(text: str, path: str, values: Mapping[str, str]) -> str:
    """Replace the sample values in a text by the parameters of `path` that they stand for."""
    for found in PARAMETER.finditer(path):
        text = text.replace(values[found[1]], found[0])
    return text
