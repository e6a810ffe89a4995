"""Path templates, which map a request to its key. The code is pure, so callers compute the same key as instances.

    template                                      covers                                 key of POST /items/5/reserve
    --------------------------------------------  -------------------------------------  ----------------------------
    /items/{sku}                                  this path and all below it, each write /items/5
    POST /items/{sku}/reserve                     this path with this method             /items/5
    POST /items/{sku}/reserve key=/stock/{sku}    the same; the key is named             /stock/5

Without `key=`, a key is the beginning of the path, up to the template's last parameter. A parameter matches one
segment, and may have a type, as in Starlette's routes; `{name:path}` matches the rest of the path.

If several templates cover a request, one with a method wins. Then the first segment in which they differ decides, in this
order: a literal, a typed parameter, an untyped parameter, the rest of the path. A longer template wins over a shorter one. The
order in which templates are declared does not matter.

A key is text here: `/items/5` and `/items/05` are two keys. Instances give typed parameters one spelling afterwards
(`synod.framework.service.routes._key_table`). Callers of every version parse these templates, so their syntax must not grow.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import count, islice
from typing import Final, NamedTuple

from synod.base import BadArguments, UserError

KEY_BYTES_MAX: Final = 1024
"""Maximum length of a key in UTF-8: keys are kept in memory and in the cell, and travel in headers."""

SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS", "TRACE"})  # RFC 9110 s9.2.1

_TEMPLATE: Final = re.compile(r"(?:([A-Za-z]+) +)?(/.*?)(?: +key=(/.*))?")
_PARAMETER: Final = re.compile(r"\{([A-Za-z_]\w*)(?::(\w+))?\}", re.ASCII)
_SLASHES: Final = re.compile("//+")

_PATTERNS: Final = {
    "uuid": "[0-9a-fA-F]{8}(?:-?[0-9a-fA-F]{4}){3}-?[0-9a-fA-F]{12}",
    "int": "[0-9]+",
    "float": r"[0-9]+(?:\.[0-9]+)?",
    "str": "[^/]+",
    "path": "[^/]+",  # its first segment
}
"""Which segments a parameter of each type accepts. The most specific type is the first."""


TYPES: Final = frozenset(_PATTERNS)
"""The types that a parameter of a template can have."""


class KeyTooLong(BadArguments):
    """A request's key is longer than `KEY_BYTES_MAX`; the request was not run."""


class KeyRules:
    """The templates of a service. Immutable; equal if their texts are.

    Args:
        texts: templates in the forms of the table above.
        root: the path that the application leaves out of its requests' paths, such as `/api`.

    Raises:
        UserError: a template cannot be used, or two templates give the same requests different keys.
    """

    __slots__ = ("_matchers", "_other_writes", "_templates", "root", "texts")

    def __init__(self, texts: Iterable[str], root: str = "") -> None:
        if isinstance(texts, str):
            raise UserError(f"key templates must be a list, not a single string. Write [{texts!r}].")
        templates = {template.text: template for template in map(_parse, texts)}
        self.texts: Final = tuple(sorted(templates))
        """The templates in a canonical form and order, to be stored and compared."""
        self.root: Final = root
        self._templates = [templates[text] for text in self.texts]
        trees: dict[str, _Node] = {}  # by method; "" stands for every method that writes
        for template in self._templates:
            trees.setdefault(template.method, _Node()).add(template)
        self._matchers = {method: _matcher(trees, method) for method in {*trees, *SAFE_METHODS} - {""}}
        self._other_writes = _matcher(trees, "")

    def key_of(self, method: str, path: str) -> str | None:
        """Return the key that a request writes to, or None if no template covers the request.

        Args:
            method: in capitals, as ASGI's `scope["method"]`.
            path: decoded, as ASGI's `scope["path"]` without the `root_path`; a caller gets it from a URL's path by
                `urllib.parse.unquote`. Slashes at its end have no meaning, and several slashes count as one.

        Raises:
            KeyTooLong: the key is longer than 1,024 bytes in UTF-8.
        """
        found = self.match(method, path)
        return None if found is None else found[1]

    def below_root(self, path: str, mount: str = "") -> str:
        """Return a path without the application's root, or else without the path at which the application is mounted."""
        for root in (self.root, mount):
            if root and path.startswith(f"{root}/"):
                return path.removeprefix(root)
        return path

    def match_request(self, method: str, path: str, mount: str = "") -> tuple[str, str] | None:
        """Like `match`, for the whole path of a request. Callers and instances both use it, so that they agree."""
        found = self.match(method, self.below_root(path, mount) if self.root or mount else path)
        if found is None and self.root:  # a template may have been written with the root
            found = self.match(method, path)
        if found is None and path.endswith("\n"):  # Starlette's routes end with `$`, which accepts a line end
            return self.match_request(method, path.rstrip("\n"), mount)
        return found

    def match(self, method: str, path: str) -> tuple[str, str] | None:
        """Return the canonical text of the template that covers a request, and the key. See `key_of`."""
        if "//" in path:  # Litestar serves `//items//5` as `/items/5`
            path = _SLASHES.sub("/", path)
        path = path.rstrip("/")
        matches, templates = self._matchers.get(method, self._other_writes)
        found = matches(path)
        if found is None:
            return None
        template = templates[found.lastindex or 0]
        segments = path.split("/")
        key = template.named_key(segments) if template.is_named else "/".join(segments[: template.end])
        if len(key) > KEY_BYTES_MAX // 4:  # a character has at most 4 bytes
            size = len(key.encode("utf-8", "surrogatepass"))
            if size > KEY_BYTES_MAX:
                raise KeyTooLong(
                    f"the key of this request, {key[:40]}..., has {size:,} bytes, but the limit is {KEY_BYTES_MAX:,}. "
                    "The request was not applied. Use a shorter ID."
                )
        return template.text, key

    def conflict_with(self, other: KeyRules) -> str | None:
        """Return why two versions of a service with these rules must not run side by side, or None if they may.

        They must not if a request has different keys in them: two instances could run writes to one thing at the same
        time. A request that has a key in one version only is no conflict. Such writes exclude each other when the last
        instance of the version without the key has ended; earlier, they are as unprotected as that version leaves them.
        If this were refused, no running service could get its first template, or go back to the version before it.
        """
        if self != other:
            for method, path in _examples(self._templates, other._templates):
                one, two = self.key_of(method, path), other.key_of(method, path)
                if one is not None and two is not None and one != two:
                    return (
                        f"{method} {path} writes to the key {one} in one version and to {two} in the other, so two "
                        "instances could run writes to it at the same time (either keep the old key, or stop all "
                        "instances of one version before you start the other)"
                    )
        return None

    def __eq__(self, other: object) -> bool:
        return self.texts == other.texts if isinstance(other, KeyRules) else NotImplemented

    def __hash__(self) -> int:
        return hash(self.texts)

    def __repr__(self) -> str:
        return f"KeyRules({list(self.texts)!r})"


class _Segment(NamedTuple):
    """A segment of a template.

    Attributes:
        text: the literal text, or the name of the parameter.
        type: the parameter's type; empty if the segment is no parameter.
    """

    text: str
    type: str = ""

    def __str__(self) -> str:
        if not self.type:
            return self.text
        return f"{{{self.text}}}" if self.type == "str" else f"{{{self.text}:{self.type}}}"


class _Template(NamedTuple):
    """A parsed template.

    Attributes:
        text: its canonical form.
        method: empty if it covers each method that writes, and the paths below.
        segments: its path.
        key: the segments of the key: texts, and parts of the request's path.
        end: the key is the path's beginning, up to this segment; None for the whole path.
        is_named: whether the key is no beginning of the path, but made from `key`.
    """

    text: str
    method: str
    segments: tuple[_Segment, ...]
    key: tuple[str | slice, ...]
    end: int | None
    is_named: bool

    @property
    def covers_below(self) -> bool:
        return not self.method or self.end is None

    def named_key(self, path: Sequence[str]) -> str:
        return "".join(f"/{part if isinstance(part, str) else '/'.join(path[part])}" for part in self.key)


class _Node:
    """A node in the tree of templates, which has one level for each path segment."""

    __slots__ = ("below", "here", "literals", "parameters")

    def __init__(self) -> None:
        self.literals: dict[str, _Node] = {}
        self.parameters: dict[str, _Node] = {}  # by type, in the order of `_PATTERNS`
        self.here: _Template | None = None  # for exactly this path
        self.below: _Template | None = None  # for this path and all below it

    def add(self, template: _Template) -> None:
        node = self
        for text, kind in template.segments:
            if kind:
                node.parameters.setdefault(kind, _Node())
                node.parameters = {known: node.parameters[known] for known in _PATTERNS if known in node.parameters}
                node = node.parameters[kind]
            else:
                node = node.literals.setdefault(text, _Node())
        present = node.below if template.covers_below else node.here
        if present is not None and present.key != template.key:
            raise UserError(
                f"the templates {present.text!r} and {template.text!r} give the same requests different keys. Remove "
                "one of them."
            )
        if template.covers_below:
            node.below = template
        else:
            node.here = template

    def pattern(self, templates: list[_Template]) -> str:
        """Return a regular expression for the rest of a path, whose alternatives start with the most specific template.

        Each template ends in an empty group, and is appended to `templates` in the order of those groups.
        """
        steps = [(re.escape(text), node) for text, node in self.literals.items()]
        steps += [(_PATTERNS[kind], node) for kind, node in self.parameters.items()]
        alternatives = [f"/{segment}{node.pattern(templates)}" for segment, node in steps]
        for template, end in ((self.here, r"\Z()"), (self.below, "(?![^/])()")):
            if template is not None:
                templates.append(template)
                alternatives.append(end)
        return f"(?:{'|'.join(alternatives)})"


def _matcher(
    trees: dict[str, _Node], method: str
) -> tuple[Callable[[str], re.Match[str] | None], dict[int, _Template]]:
    """Return the function that matches the paths of a method's requests, and the template for each of its groups."""
    # Frameworks answer HEAD with the function for GET.
    order = dict.fromkeys([method, "GET" if method == "HEAD" else method, method if method in SAFE_METHODS else ""])
    templates: list[_Template] = []
    pattern = "|".join([trees[name].pattern(templates) for name in order if name in trees])
    return re.compile(pattern or "(?!)").match, dict(enumerate(templates, 1))


def _parse(text: str) -> _Template:
    """Parse a template.

    Raises:
        UserError: it cannot be used.
    """
    found = _TEMPLATE.fullmatch(text.strip()) if isinstance(text, str) else None
    if found is None:
        raise _bad(text, "its path must start with a slash")
    method, path, named = found[1] or "", found[2], found[3]
    segments = tuple(_parse_segment(text, segment) for segment in path.rstrip("/").split("/")[1:])
    places = {
        segment.text: slice(at, None if segment.type == "path" else at + 1)
        for at, segment in enumerate(segments, 1)
        if segment.type
    }
    if len(places) < sum(1 for segment in segments if segment.type):
        raise _bad(text, "two of its parameters have the same name")
    if any(segment.type == "path" for segment in segments[:-1]):
        raise _bad(text, "only its last segment can be a parameter of the type path")
    last = max((place.start for place in places.values()), default=0)
    beginning = tuple(places[segment.text] if segment.type else segment.text for segment in segments[:last])
    key = beginning if named is None else _parse_key(text, named, places)
    if not key:
        raise _bad(text, "it has no parameter. To give all of its requests one key, add that key, such as key=/all")
    canonical = "".join(f"/{segment}" for segment in segments) or "/"
    if method:
        canonical = f"{method.upper()} {canonical}"
    if key != beginning:
        canonical = f"{canonical} key={named.rstrip('/')}"
    end = None if "path" in [segment.type for segment in segments] else last + 1
    return _Template(canonical, method.upper(), segments, key, end, is_named=key != beginning)


def _parse_segment(template: str, text: str) -> _Segment:
    parameter = _PARAMETER.fullmatch(text)
    if parameter is not None:
        kind = parameter[2] or "str"
        if kind not in _PATTERNS:
            raise _bad(template, f"the type {kind!r} is unknown; the types are {', '.join(sorted(_PATTERNS))}")
        return _Segment(parameter[1], kind)
    if not text:
        raise _bad(template, "it has an empty segment")
    if "{" in text or "}" in text:
        raise _bad(template, f"{text!r} is not a valid parameter; a parameter is a whole path segment, such as {{sku}}")
    return _Segment(text)


def _parse_key(template: str, text: str, places: dict[str, slice]) -> tuple[str | slice, ...]:
    key: list[str | slice] = []
    for segment in (_parse_segment(template, part) for part in text.rstrip("/").split("/")[1:]):
        if segment.type and segment.text not in places:
            raise _bad(template, f"its path has no parameter {segment.text!r}")
        key.append(places[segment.text] if segment.type else segment.text)
    return tuple(key)


def _bad(text: object, why: str) -> UserError:
    return UserError(
        f"{text!r} is not a valid key template: {why}. Examples: '/items/{{sku}}', 'POST /chats/{{chat}}/run'"
    )


def _examples(ours: Sequence[_Template], theirs: Sequence[_Template]) -> Iterator[tuple[str, str]]:
    """Yield requests that a template of each side covers, for each pair that matters, and for each length of path.

    Their segments are new texts wherever both templates allow that. So a template that covers an example also covers
    each other request of this length that the pair covers, and two sets of rules that differ for any request differ for
    an example.
    """
    both = (*ours, *theirs)
    taken = {segment.text for template in both for segment in template.segments}
    taken.update(part for template in both for part in template.key if isinstance(part, str))
    longest = max(len(template.segments) for template in both) + 1
    # For each place in a path, from the least specific type to the most specific one. The last is a number and a UUID.
    texts = ([f"x{n}", f"{n}.5", f"{n}", f"{n:a>32}", f"{n:0>32}"] for n in count(1))
    new = list(islice(filter(taken.isdisjoint, texts), longest))
    methods = {template.method for template in both}
    unnamed = next((method for method in ("POST", "PUT", "PATCH", "DELETE") if method not in methods), "WRITE")
    # If both sides have both templates, they also agree which one goes first.
    kept = {template.text for template in ours} & {template.text for template in theirs}
    for one in ours:
        for two in theirs:
            if one.text in kept and two.text in kept:
                continue
            if one.method == two.method or not (one.method and two.method):
                for path in _common_paths(one, two, new):
                    yield one.method or two.method or unnamed, path


def _common_paths(one: _Template, two: _Template, new: Sequence[Sequence[str]]) -> Iterator[str]:
    """Yield a path of each length that both templates cover, up to that of `new`, which has new texts for each place."""
    pair = (one, two)
    shortest = max(len(template.segments) for template in pair)
    longest = min([len(new), *(len(template.segments) for template in pair if not template.covers_below)])
    path = ""
    for at in range(longest if shortest <= longest else 0):
        segments = [template.segments[at] for template in pair if at < len(template.segments)]
        texts = [segment.text for segment in segments if not segment.type] or new[at]
        fitting = next((text for text in texts if all(_fits(segment, text) for segment in segments)), None)
        if fitting is None:
            return
        path = f"{path}/{fitting}"
        if at + 1 >= shortest:
            yield path


def _fits(segment: _Segment, text: str) -> object:
    return re.fullmatch(_PATTERNS[segment.type], text) if segment.type else segment.text == text
