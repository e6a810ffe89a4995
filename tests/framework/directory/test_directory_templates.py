"""Which key a request writes to: the callers and all instances must agree, or two of them run writes to one thing at once."""

import contextlib
import itertools
import re

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from _cases import in_one_test
from synod.base import UserError
from synod.framework.directory import KeyRules, KeyTooLong

names = st.text(st.characters(exclude_characters="/"), min_size=1, max_size=5)


@in_one_test(
    ("template", "method", "path", "key"),
    [
        ("/items/{sku}", "POST", "/items/5", "/items/5"),
        ("/items/{sku}", "PURGE", "/items/5/", "/items/5"),
        ("/items/{sku}", "DELETE", "/items/5/reserve/now//", "/items/5"),
        ("/items/{sku}", "PUT", "/items/a b/ü", "/items/a b"),
        ("/items/{sku}", "GET", "/items/5", None),
        ("/items/{sku}", "HEAD", "/items/5", None),
        ("GET /next/{id}", "HEAD", "/next/5", "/next/5"),  # frameworks answer it with the function for GET
        ("/items/{sku}", "POST", "/items/", None),
        ("/items/{sku}", "POST", "/items//5", "/items/5"),
        ("/items/{sku}", "POST", "//items/5", "/items/5"),
        ("/items/{sku}", "POST", "x/items/5", None),
        ("/items/{sku}", "POST", "/orders/5", None),
        ("/items/{sku}", "POST", "/", None),
        ("/items/{sku}", "POST", "", None),
        ("/{tenant}/items/{sku}/lines", "POST", "/t/items/5/lines/3", "/t/items/5"),
        ("/{tenant}/items/{sku}/lines", "POST", "/t/items/5", None),
        ("POST /chats/{chat}/run", "POST", "/chats/17/run", "/chats/17"),
        ("POST /chats/{chat}/run", "POST", "/chats/17/run/", "/chats/17"),
        ("POST /chats/{chat}/run", "PUT", "/chats/17/run", None),
        ("POST /chats/{chat}/run", "POST", "/chats/17/run/it", None),
        ("POST /chats/{chat}/run", "POST", "/chats/17", None),
        ("GET /chats/{chat}/next", "GET", "/chats/17/next", "/chats/17"),
        ("POST /a/{x}/b/{y}", "POST", "/a/1/b/2", "/a/1/b/2"),
        ("POST /a/{x}/b/{y} key=/a/{x}", "POST", "/a/1/b/2", "/a/1"),
        ("POST /a/{x}/b/{y} key=/c/{y}/{x}/d", "POST", "/a/1/b/2", "/c/2/1/d"),
        ("/reserve/{sku} key=/items/{sku}", "POST", "/reserve/5/now", "/items/5"),
        ("POST /reindex key=/index", "POST", "/reindex", "/index"),
        ("POST / key=/root", "POST", "/", "/root"),
        ("POST / key=/root", "POST", "/items", None),
        ("/ key=/all", "POST", "/items/5", "/all"),
        ("POST /files/{name:path}", "POST", "/files/a/b/c", "/files/a/b/c"),
        ("POST /files/{name:path}", "POST", "/files", None),
        ("PUT /v/{v}/{name:path} key=/f/{name}", "PUT", "/v/2/a/b", "/f/a/b"),
        ("POST /items/{sku:int}", "POST", "/items/5", "/items/5"),
        ("POST /items/{sku:int}", "POST", "/items/five", None),
        ("POST /items/{sku:float}", "POST", "/items/5.5", "/items/5.5"),
        (
            "POST /u/{u:uuid}",
            "POST",
            "/u/00000000-0000-0000-0000-00000000000a",
            "/u/00000000-0000-0000-0000-00000000000a",
        ),
    ],
)
def test_a_template_says_which_key_a_request_writes_to(template, method, path, key):
    """The forms of a template, and what each covers."""
    assert KeyRules([template]).key_of(method, path) == key


@given(names, st.lists(names, max_size=3), st.sampled_from(["", "/", "//"]))
def test_both_forms_give_one_key(sku, below, end):
    """A service may mark some routes and have a template for the others: they exclude each other."""
    path = "/".join(["/items", sku, *below]) + end
    route = "POST /items/{id}" + "".join(f"/{{p{number}}}" for number in range(len(below)))
    key = KeyRules(["/items/{sku}"]).key_of("POST", path)
    assert key == f"/items/{sku}"
    assert KeyRules([f"{route} key=/items/{{id}}"]).key_of("POST", path) == key
    assert KeyRules(["/items/{sku}", "POST /items/{sku}/reserve"]).key_of("POST", f"/items/{sku}/reserve") == key


@pytest.mark.parametrize(
    ("path", "key"),
    [
        ("/items/5", "/items/5"),
        ("/items/all", "/all"),
        ("/items/5/parts/6", "/items/5/parts/6"),
        ("/items/5/parts", "/items/5"),
        ("/items/all/parts/6", "/all"),
        ("/items/all/mend", "/items/all"),
        ("/orders/6", "/orders/6"),
        ("/orders/6/pay", "/pay/6"),
        ("/orders/six/pay", "/orders/six"),
    ],
)
def test_the_most_specific_template_wins_in_any_order(path, key):
    """A template with a method goes first, a literal segment before a parameter, a longer template before a shorter one."""
    templates = [
        "/{kind}/{id}",
        "/items/all key=/all",
        "/items/{sku}/parts/{part}",
        "POST /items/{sku}/mend",
        "POST /orders/{order:int}/pay key=/pay/{order}",
    ]
    assert {KeyRules(order).key_of("POST", path) for order in itertools.permutations(templates)} == {key}


@in_one_test(
    ("templates", "why"),
    [
        ([""], "start with a slash"),
        (["items/{sku}"], "start with a slash"),
        (["POST"], "start with a slash"),
        ([None], "start with a slash"),
        (["/"], "empty segment|no parameter"),
        (["/items"], "no parameter"),
        (["POST /items/all"], "no parameter"),
        (["/items//{sku}"], "empty segment"),
        (["/items/{sku}/{sku}"], "same name"),
        (["/items/{sku"], "a parameter is a whole path segment"),
        (["/items/{sku}.json"], "a parameter is a whole path segment"),
        (["/items/{}"], "a parameter is a whole path segment"),
        (["/items/{sku:number}"], "unknown; the types are float, int"),
        (["/files/{name:path}/publish"], "only its last segment"),
        (["/items/{sku} key=/items/{id}"], "no parameter 'id'"),
        (["/items/{sku} key=/"], "no parameter|empty segment"),
        (["/items/{sku}", "/items/{id} key=/{id}"], "different keys"),
        (["POST /items/{sku}", "POST /items/{id} key=/{id}"], "different keys"),
        ("/items/{sku}", "a list"),
    ],
)
def test_a_bad_template_is_refused_with_the_reason(templates, why):
    """A service with a template that covers nothing would run without protection."""
    with pytest.raises(UserError, match=why):
        KeyRules(templates)


def test_templates_have_a_canonical_form():
    """The cell stores the texts, and versions compare them."""
    rules = KeyRules(
        ["post  /chats/{chat:str}/run/", " /items/{sku}/ ", "/items/{sku} key=/items/{sku}", "PUT /a/{b} key=/{b}/"]
    )
    assert rules.texts == ("/items/{sku}", "POST /chats/{chat}/run", "PUT /a/{b} key=/{b}")
    assert KeyRules(rules.texts) == rules
    assert hash(KeyRules(reversed(rules.texts))) == hash(rules)
    assert rules != KeyRules([])
    assert KeyRules([]).key_of("POST", "/items/5") is None


@pytest.mark.parametrize("letter", ["a", "ü", "€", "\N{GRINNING FACE}", "\ud800"])
def test_a_key_has_at_most_1024_bytes(letter):
    """A longer one is refused before the request runs."""
    rules = KeyRules(["/{key}"])
    size = len(letter.encode("utf-8", "surrogatepass"))
    longest = letter * (1023 // size)
    assert rules.key_of("POST", f"/{longest}/below") == f"/{longest}"
    with pytest.raises(KeyTooLong, match=r"1,0\d\d bytes.*was not applied"):
        rules.key_of("POST", f"/{longest}{letter}")


# A small world, in which all requests can be tried.
SEGMENTS = ("a", "7", "7.5", "c")
PATHS = ["/" + "/".join(path) for length in (1, 2, 3, 4) for path in itertools.product(SEGMENTS, repeat=length)]
METHODS = ("POST", "PUT", "PATCH")


@st.composite
def templates(draw):
    kinds = draw(st.lists(st.sampled_from(["a", "7", "{%}", "{%}", "{%:int}", "{%:float}"]), min_size=1, max_size=3))
    if draw(st.integers(0, 9)) == 0:
        kinds.append("{%:path}")
    segments = [kind.replace("%", f"p{number}") for number, kind in enumerate(kinds)]
    parameters = re.findall(r"p\d", "".join(segments))
    method = draw(st.sampled_from(["", "", "POST ", "PUT "]))
    key = draw(st.sampled_from([None, None, "k", *parameters]))
    if key is None and parameters:
        return f"{method}/{'/'.join(segments)}"
    return f"{method}/{'/'.join(segments)} key=/{f'{{{key}}}' if key in parameters else 'k'}"


def rules_of(texts: list[str]) -> KeyRules:
    """The rules, without the templates that give a request another key than an earlier one of the same shape."""
    rules = KeyRules([])
    for text in texts:
        with contextlib.suppress(UserError):
            rules = KeyRules([*rules.texts, text])
    return rules


some_rules = st.lists(templates(), max_size=4).map(rules_of)


def covers(template: str, method: str, path: str) -> tuple[tuple[int, ...], str] | None:
    """How specific a template is for a request, smaller being more so, and the key; None if it does not cover it."""
    left, _, named = template.partition(" key=")
    wanted, _, pattern = left.rpartition(" ")
    if wanted not in ("", method):
        return None
    segments, there = pattern.split("/")[1:], path.split("/")[1:]
    rank, values, last = [], {}, 0
    for at, segment in enumerate(segments):
        if at >= len(there):
            return None
        name, _, kind = segment.strip("{}").partition(":")
        if segment[0] != "{":
            if segment != there[at]:
                return None
            rank.append(0)
            continue
        if kind and kind != "path" and not re.fullmatch(r"\d+" if kind == "int" else r"\d+(\.\d+)?", there[at]):
            return None
        rank.append({"int": 1, "float": 2, "": 3, "path": 4}[kind])
        last = len(there) if kind == "path" else at + 1
        values[name] = "/".join(there[at:]) if kind == "path" else there[at]
    is_open = not wanted or pattern.endswith(":path}")
    if len(there) > len(segments) and not is_open:
        return None
    key = f"/{'/'.join(there[:last])}"
    if named:
        key = re.sub(r"\{(\w+)\}", lambda found: values[found[1]], named)
    return (not wanted, *rank, 5 if is_open else -1), key


@given(some_rules)
def test_the_search_agrees_with_comparing_all_templates(rules):
    """Compared with a plain implementation, for all requests of a small world."""
    for path in PATHS[:84]:
        for method in METHODS:
            fitting = [found for text in rules.texts if (found := covers(text, method, path)) is not None]
            assert rules.key_of(method, path) == (min(fitting)[1] if fitting else None), (method, path)


@given(some_rules, some_rules)
@example(KeyRules(["/a/{p}"]), KeyRules(["/a/{p}", "/a/{p}/{q:int}"]))
def test_versions_that_would_give_a_request_two_keys_are_found(one, two):
    """They must not run side by side. All requests of a small world are tried; an example of the message must be true."""
    conflict = one.conflict_with(two)
    assert (conflict is None) == (two.conflict_with(one) is None)
    if conflict is None:
        for path, method in itertools.product(PATHS, METHODS):
            keys = {one.key_of(method, path), two.key_of(method, path)} - {None}
            assert len(keys) < 2, (method, path)
    else:
        method, path = conflict.split()[:2]
        assert None not in (one.key_of(method, path), two.key_of(method, path))
        assert one.key_of(method, path) != two.key_of(method, path)


def test_a_service_can_get_its_first_template_and_go_back():
    """A template for paths that had none is no conflict: their writes had no protection before."""
    old, new = KeyRules(["/items/{sku}"]), KeyRules(["/items/{id}", "/orders/{order}", "POST /items/{id}/reserve"])
    assert old.conflict_with(new) is None
    assert new.conflict_with(old) is None
    assert KeyRules([]).conflict_with(new) is None
    finer = KeyRules(["/items/{sku}/parts/{part}", "/items/{sku}"])
    assert "the key /items/x2 in one version and to /items/x2/parts/x4" in str(old.conflict_with(finer))


def test_a_line_end_does_not_take_the_key_from_a_request():
    """Starlette runs the route for such a path, which an id that was read from a file may give."""
    rules = KeyRules(["POST /items/{sku:int}"])
    assert rules.match_request("POST", "/items/5\n") == ("POST /items/{sku:int}", "/items/5")
