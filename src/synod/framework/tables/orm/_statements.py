"""Says how a statement behaves in a transaction that it shares with others. What is not listed as harmless counts as harmful."""

# ruff: noqa: ANN401 -- objects of Django

import enum
import re
import sys
from typing import Any, Final, NamedTuple


class Effect(enum.Flag):
    """What a statement may do besides reading."""

    NONE = 0
    WRITES = enum.auto()
    """It changes rows."""
    SETS = enum.auto()
    """It changes a setting of the connection, and a rollback undoes that."""
    BEGINS = enum.auto()
    """It depends on where its transaction begins, like `now()`. So no earlier write may be held."""
    ISOLATES = enum.auto()
    """It must be the first statement of its transaction, like `SET TRANSACTION`. So nothing may be held yet."""
    LINGERS = enum.auto()
    """It lasts until its transaction ends, like `SET LOCAL`. So nothing may follow its held commit."""
    UNWRAPPED = enum.auto()
    """It may work differently in a transaction, like `CALL`. So only a block of the application can hold it."""
    ESCAPES = enum.auto()
    """A rollback does not undo it."""
    COMMITS = enum.auto()
    ROLLS_BACK = enum.auto()

    ANY = WRITES | SETS | LINGERS
    """What code that synod cannot read may leave in a transaction."""


class Statement(NamedTuple):
    """What the text of a statement shows. The database knows what its names stand for.

    Attributes:
        effects: of the text itself.
        names: its words, as PostgreSQL folds them. That of a called function ends with `(`.
    """

    effects: Effect
    names: frozenset[str] = frozenset()


_TOKEN: Final = re.compile(
    r"""--[^\n]*|/\*.*?\*/|\b[eE]'(?:[^'\\]|\\.|'')*'|'[^']*'|(\$(?:[^\W\d]\w*)?\$).*?\1"""
    r"""|(?P<word>"[^"]*"|`[^`]*`|[^\W\d][\w$]*|[;(),=])""",
    re.DOTALL,
)
"""Comments and strings, which are skipped, and words."""

_READS: Final = r"(\( )*(select|values|table|with|show|explain|describe)\b"
_WRITES: Final = r"(insert|update|delete|replace|merge)\b"
_QUERY: Final = re.compile(rf"{_READS}|{_WRITES}|(copy|truncate)\b")
_BEFORE_SNAPSHOT: Final = re.compile(r"set (local )?transaction|lock\b")
"""The statements whose meaning changes if a query of the catalog precedes them."""

_SAVEPOINTS: Final = r"(savepoint|release|rollback (\w+ )?to)\b"

_COMMANDS: Final = {
    "postgresql": (
        (rf"{_READS}|copy .* to stdout\b", Effect.NONE),
        (rf"{_WRITES}|(truncate|notify)\b|copy .* from stdin\b", Effect.WRITES),
        (r"set (local )?transaction", Effect.ISOLATES | Effect.LINGERS),
        (r'(set (session )?|reset )"?(characteristics|default_transaction|transaction|all\b)', Effect.ESCAPES),
        (r"(set local|set constraints|lock)\b", Effect.LINGERS),
        (r"(set|reset)\b", Effect.SETS),
        (r"(prepare|deallocate|discard|load)\b", Effect.ANY | Effect.ESCAPES),
    ),
    "sqlite": (
        (r"\w+ or rollback\b", Effect.WRITES | Effect.BEGINS),
        (rf"{_READS}|pragma (\w+ )?(table_|index_|foreign_key_|integrity_check|quick_check)", Effect.NONE),
        (r"pragma (\w+ )?(?!optimize|incremental_vacuum|wal_checkpoint)\w+$", Effect.NONE),  # without a value
        (rf"{_WRITES}|(create|alter|drop)\b", Effect.WRITES),
        (r"(pragma|attach|detach)\b", Effect.ESCAPES),
    ),
    "mysql": (
        (r".*\b(get_lock|release_lock|release_all_locks) \(|set\b", Effect.ESCAPES),
        (_READS, Effect.NONE),
        (_WRITES, Effect.WRITES),
    ),
}
"""For each kind of database, how a statement starts, and what it then does. The first match counts."""

_COMMON_COMMANDS: Final = (
    (_SAVEPOINTS, Effect.UNWRAPPED),
    (r"(commit|end)\b", Effect.WRITES | Effect.ESCAPES | Effect.COMMITS),
    (r"(rollback|abort)\b", Effect.ESCAPES | Effect.ROLLS_BACK),
    (_READS, Effect.NONE),
)

_POSTGRES_COMMAND: Final = re.compile(
    r"(abort|alter|analyze|call|checkpoint|cluster|comment|commit|copy|create|deallocate|delete|discard|do|drop|execute"
    r"|grant|import|insert|listen|load|lock|merge|notify|open|prepare|reassign|refresh|reindex|reset|revoke|rollback"
    r"|security|set|truncate|unlisten|update|vacuum)\b(?! =)"
)
"""Any other start of a statement in a function is a query or PL/pgSQL's own syntax."""

_CASE: Final = re.compile(r"\bcase\b((?!\bcase\b)[^;])*?\bend\b")
"""An innermost `CASE` expression. A statement of that name has a semicolon before its end."""

_NESTED_WRITE: Final = re.compile(r"\b(into|delete|(?<!for )(?<!key )update)\b")
"""As in `WITH` or `SELECT INTO`, but not in `FOR UPDATE`."""

_CLOCK: Final = re.compile(
    r"\b(current_date|current_time|current_timestamp|localtime|localtimestamp)\b"
    r"|\b(now|transaction_timestamp|txid_current\w*|pg_current_xact_id\w*) \("
)
_SET_CONFIG: Final = re.compile(r"\bset_config \((?:[^()]*, (true|false) \))?")
_START: Final = re.compile(r"""(?:\s|--.*|/\*[\s\S]*?\*/)*((?:[^\W\d]\w*|"[^"]*"|[\s.,*])*)""")


def text_of(sql: object, driver: Any) -> str:
    """Return the text of whatever a driver accepts as a statement."""
    if isinstance(sql, str):
        return sql
    if isinstance(sql, bytes):
        return sql.decode(errors="replace")
    if hasattr(sql, "as_string"):
        return str(sql.as_string(driver))
    render = getattr(sys.modules.get("psycopg.sql"), "as_string", None)  # for a t-string
    return str(sql if render is None else render(sql, driver))


def parse(text: str, vendor: str) -> Statement:
    """Judge the statements that the application sends."""
    code = _code_of(text)
    commands = [*filter(None, map(str.strip, code.split(";")))]
    if vendor == "sqlite":  # it takes one statement, and the others are the body of a trigger
        del commands[1:]
    effects = _nested_effects(code, vendor)
    for command in commands:
        effects |= _effects_of(command, vendor)
    if vendor == "postgresql" and _CLOCK.search(_unquoted(code)):
        effects |= Effect.BEGINS
    names = _names_in(" ; ".join(filter(_QUERY.match, commands)))
    if names and any(map(_BEFORE_SNAPSHOT.match, commands)):
        return Statement(effects | Effect.ANY)
    return Statement(effects, names)


def start_of(text: str) -> str:
    """Return the first words of a statement for an error message. They end before its first value."""
    words = " ".join(_START.findall(text)[0].split())
    return f"`{words[:60]} ...`"


def parse_definition(text: str) -> Statement:
    """Judge what PostgreSQL runs on behalf of a statement: the body of a function, a view or an expression.

    The clock does not count here, or each table with a trigger for `updated_at` would need its own transaction.
    """
    code = re.sub(r"(?<!insert )(?<!merge )\binto\b", "", _code_of(text))  # `SELECT INTO` assigns a variable here
    effects = _nested_effects(code, "postgresql")
    commands = code
    while _CASE.search(commands):
        commands = _CASE.sub("", commands)
    for command in map(str.strip, re.split(r";|\b(?:begin|then|else|loop)\b", commands)):
        if _POSTGRES_COMMAND.match(command):
            effects |= _effects_of(command, "postgresql")
    if re.search(r"\bexecute\b", code):  # also after `RETURN QUERY` and `FOR ... IN`
        effects |= Effect.ANY
    return Statement(effects & ~(Effect.UNWRAPPED | Effect.BEGINS), _names_in(code))


def _code_of(text: str) -> str:
    return " ".join([word if word[0] == '"' else word.lower() for _, word in _TOKEN.findall(text) if word])


def _unquoted(code: str) -> str:
    return re.sub(r'"[^"]*"|`[^`]*`', "", code)


def _names_in(code: str) -> frozenset[str]:
    return frozenset(
        (quoted or bare) + call.strip() for quoted, bare, call in re.findall(r'(?:"([^"]*)"|([\w$]+))( \()?', code)
    )


def _effects_of(command: str, vendor: str) -> Effect:
    for start, effects in (*_COMMANDS.get(vendor, ()), *_COMMON_COMMANDS):
        if re.match(start, command):
            return effects
    # In other databases, a statement such as `CREATE TABLE` commits.
    return Effect.ANY | Effect.BEGINS | (Effect.UNWRAPPED if vendor in ("postgresql", "sqlite") else Effect.ESCAPES)


def _nested_effects(code: str, vendor: str) -> Effect:
    effects = Effect.WRITES if _NESTED_WRITE.search(_unquoted(code)) else Effect.NONE
    if vendor == "postgresql":
        for is_local in _SET_CONFIG.findall(code):
            effects |= {"true": Effect.LINGERS, "false": Effect.SETS}.get(is_local, Effect.LINGERS | Effect.SETS)
    return effects
