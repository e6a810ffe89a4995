"""Reads from a block's source code which variables go into the block, and which come out.

A retry discards the writes of a step that is already recorded. That is right only if the step would repeat the same work, and if
nothing that it has computed is used afterward. The statements cannot show either: a step that checks `was_applied` runs none, and
sqlite3 reports them only to a callback that deadlocks if threads share the connection.
"""

import ast
import contextlib
import functools
import linecache
import re
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from types import CodeType, FrameType
from typing import Final

_FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Module)
_LOOPS: Final = (ast.For, ast.AsyncFor, ast.While)
_COMPREHENSIONS: Final = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)

_CLOCKS: Final = re.compile(r"(\w+\.)*(now|utcnow|today|time_ns|monotonic|perf_counter)|(time\.)?time")
_RANDOM_IDS: Final = re.compile(r"(\w+\.)*(uuid[1467]|token_hex|token_urlsafe)")

type Place = tuple[CodeType, int]
"""A function, and the line that it is running."""


@dataclass(frozen=True, slots=True, eq=False)
class BlockCode:
    """The facts about one `with` statement."""

    inputs: frozenset[str]
    """The variables that the body reads, except for those that only the body assigns, the time, and each pass's random ID."""
    changed: frozenset[str]
    """The variables that the body may change in place, as with `results.append(row)` or `counts[name] += 1`."""
    attributes: frozenset[str]
    """The attributes that the body reads, of any object."""
    output: str
    """A value that the body computes, or a random ID that it reads, which is used after it, as words for a message; or empty."""
    reads_write: bool
    """Whether the function reads the variable after `as`."""
    is_in_loop: bool
    is_wrapper: bool
    """Whether the body yields, as that of a context manager around `synod.fenced` does."""


def callers(frame: FrameType | None) -> Iterator[tuple[FrameType, BlockCode]]:
    """Yield the frame that enters a block, and then those that enter it through `contextlib`'s decorators."""
    while frame is not None and (code := code_at(frame.f_code, frame.f_lineno)) is not None:
        yield frame, code
        frame = frame.f_back
        if not code.is_wrapper or not _is_contextlib(frame):
            return
        while frame is not None and _is_contextlib(frame):
            frame = frame.f_back


def _is_contextlib(frame: FrameType | None) -> bool:
    return frame is not None and frame.f_globals is vars(contextlib)


def places_of(frame: FrameType | None) -> Iterator[Place]:
    """Yield a frame's place, and those of its callers up to the first library, whose loops and results say nothing."""
    own = frame and _package_of(frame)
    while frame is not None:
        package, code = _package_of(frame), frame.f_code
        is_library = package == "synod" or package in sys.stdlib_module_names or "-packages" in code.co_filename
        if not _is_contextlib(frame):
            if is_library and package != own:
                return
            yield code, frame.f_lineno
        frame = frame.f_back


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def passes_item(place: Place) -> bool:
    """Return whether a line is in a loop, and passes a variable that the loop assigns to a function."""
    around = _around(place)
    assigned = _names(_nodes(node for node in around if isinstance(node, _LOOPS + _COMPREHENSIONS)), ast.Store)
    return bool(assigned & _names(_nodes(node for node in around if isinstance(node, ast.Call)), ast.Load))


def returned_constants(place: Place) -> list[object]:
    """Return the literals in the `return` statements of a function."""
    return [*_constants(_returned(_nodes(_around(place)[:1])))]


@functools.lru_cache(maxsize=256)
def _around(place: Place) -> list[ast.AST]:
    """Return the function that has a line, and its statements and expressions that have the line."""
    function, line = place
    tree = _tree_of(function)
    nodes = (node for node in ast.walk(tree) if isinstance(node, ast.stmt | ast.expr))
    around: list[ast.AST] = [tree, *(node for node in nodes if node.lineno <= line <= _last_line(node))]
    return around[max(index for index, node in enumerate(around) if isinstance(node, _FUNCTIONS)) :]


def _tree_of(function: CodeType) -> ast.Module:
    try:
        return ast.parse("".join(linecache.getlines(function.co_filename)))
    except SyntaxError:  # a deployment has replaced the file
        return ast.Module([], [])


@functools.lru_cache(maxsize=1024)
def code_at(function: CodeType, line: int) -> BlockCode | None:
    """Return the facts about the `with` statement at a line, or None if there is none or the source is not available."""
    path = _path_to(_tree_of(function), line)
    if not path or not isinstance(block := path[-1], ast.With | ast.AsyncWith):
        return None
    start = max(index for index, node in enumerate(path) if isinstance(node, _FUNCTIONS))
    inside, everything = _nodes(block.body), _nodes([path[start]])
    outside = [*{*everything} - {*inside}]
    assigned_outside = _names(outside, ast.Store) | {node.arg for node in outside if isinstance(node, ast.arg)}
    inputs = _names(inside, ast.Load) - (_names(inside, ast.Store) - assigned_outside)
    loops = [node for node in path[start:] if isinstance(node, _LOOPS)]
    random_ids = inputs & _generated(everything, _RANDOM_IDS)
    own_ids = random_ids & _names(_nodes(loops[-1:]), ast.Store) if loops else random_ids
    return BlockCode(
        inputs=frozenset(inputs - own_ids - _generated(everything, _CLOCKS)),
        changed=frozenset(_changed(inside)),
        attributes=frozenset(node.attr for node in _attributes(inside, ast.Load)),
        output=_output(block, inside, outside, random_ids),
        reads_write=_reads_write(block, line, everything),
        is_in_loop=bool(loops),
        is_wrapper=any(isinstance(node, ast.Yield) for node in inside),
    )


def _path_to(node: ast.AST, line: int) -> list[ast.AST]:
    """Return the nodes from this one down to the `with` statement whose head has the line, or none."""
    if isinstance(node, ast.With | ast.AsyncWith) and node.lineno <= line <= _last_line(node.items[-1].context_expr):
        return [node]
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.expr) and (path := _path_to(child, line)):
            return [node, *path]
    return []


def _last_line(node: ast.expr | ast.stmt) -> int:
    return node.end_lineno or node.lineno


def _nodes(roots: Iterable[ast.AST]) -> list[ast.AST]:
    return [node for root in roots for node in ast.walk(root)]


def _names(nodes: list[ast.AST], use: type[ast.expr_context]) -> set[str]:
    return {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, use)}


def _attributes(nodes: list[ast.AST], use: type[ast.expr_context]) -> list[ast.Attribute]:
    return [node for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.ctx, use)]


def _changed(nodes: list[ast.AST]) -> Iterator[str]:
    for node in nodes:
        match node:
            case ast.Expr(ast.Call(ast.Attribute(ast.Name(name)))) | ast.Subscript(ast.Name(name), ctx=ast.Store()):
                yield name


def _generated(nodes: list[ast.AST], functions: re.Pattern[str]) -> set[str]:
    """Return the variables that are assigned nothing but the results of these functions."""
    targets: list[ast.AST] = []
    for node in nodes:
        match node:
            case ast.Assign([target], value) | ast.AnnAssign(target, _, ast.expr() as value):
                targets += [target] if _is_result(value, functions) else []
    arguments = {node.arg for node in nodes if isinstance(node, ast.arg)}
    return _names(targets, ast.Store) - _names([node for node in nodes if node not in targets], ast.Store) - arguments


def _is_result(node: ast.expr, functions: re.Pattern[str]) -> bool:
    """Return whether an expression calls one of these functions and at most converts the result, as `uuid4().hex` does."""
    match node:
        case ast.Call(function) if functions.fullmatch(ast.unparse(function)):
            return True
        case ast.Call(ast.Name("str" | "int"), [value]) | ast.Attribute(value) | ast.Subscript(value):
            return _is_result(value, functions)
        case ast.Call(ast.Attribute(value), arguments, keywords):
            return not _names(_nodes([*arguments, *keywords]), ast.Load) and _is_result(value, functions)
    return False


def _returned(nodes: list[ast.AST]) -> list[ast.AST]:
    return [node.value for node in nodes if isinstance(node, ast.Return) and node.value is not None]


def _output(
    block: ast.With | ast.AsyncWith, inside: list[ast.AST], outside: list[ast.AST], random_ids: set[str]
) -> str:
    if _names(_nodes(_returned(inside)), ast.Load):
        return "the value that it returns"
    later = [node for node in outside if isinstance(node, ast.Name) and node.lineno > _last_line(block)]
    counted = {node.target for node in inside if isinstance(node, ast.AugAssign)}
    assigned = _names([node for node in inside if node not in counted], ast.Store) | random_ids
    for node in sorted(later, key=lambda name: (name.lineno, not isinstance(name.ctx, ast.Load), name.col_offset)):
        if node.id in assigned and isinstance(node.ctx, ast.Load):
            return f"the variable {node.id}"
        assigned.discard(node.id)
    return ""


def _reads_write(block: ast.With | ast.AsyncWith, line: int, everything: list[ast.AST]) -> bool:
    """Of several context managers in one line, the block is the one that names `fenced`, or else any of them."""
    items = [item for item in block.items if item.context_expr.lineno <= line <= _last_line(item.context_expr)]
    items = [item for item in items if "fenced(" in ast.unparse(item.context_expr)] or items
    targets = _names(_nodes(item.optional_vars for item in items if item.optional_vars), ast.Store)
    only_assigned_to = {node.value for node in _attributes(everything, ast.Store)}
    return bool(targets & _names([node for node in everything if node not in only_assigned_to], ast.Load))


def _constants(nodes: Iterable[ast.AST]) -> Iterator[object]:
    """Yield the expressions that are literals, and the literal arguments of a call such as `jsonify({"ok": True})`."""
    for node in nodes:
        if isinstance(node, ast.Call):
            values = [keyword.value for keyword in node.keywords]
            as_dict = ast.Dict([ast.Constant(keyword.arg) for keyword in node.keywords], values)  # jsonify(ok=True)
            yield from _constants([*node.args, as_dict, *(value for value in values if isinstance(value, ast.Dict))])
        elif isinstance(node, ast.Tuple):
            yield from _constants(node.elts[:1])  # Flask's body and status
        elif isinstance(node, ast.expr):
            with contextlib.suppress(ValueError, TypeError):
                yield ast.literal_eval(node)
