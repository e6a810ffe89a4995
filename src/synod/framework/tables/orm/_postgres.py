"""What a held transaction needs only in PostgreSQL, where a name in a statement can stand for any code."""

# ruff: noqa: ANN401 -- objects of Django

import re
from typing import Any, Final, NamedTuple

from ._statements import Effect, Statement, parse_definition

_DEFINITIONS: Final = """
    WITH relation AS (
        SELECT oid, relname::text AS name, relkind, relpersistence FROM pg_class
        WHERE relname = ANY (%(tables)s::name[])
            AND relnamespace NOT IN ('pg_catalog'::regnamespace, 'information_schema'::regnamespace)
    )
    SELECT proname || '(', CASE
            WHEN pronamespace = 'pg_catalog'::regnamespace OR lanname IN ('c', 'internal') THEN 'native'
            WHEN lanname IN ('sql', 'plpgsql') THEN 'use' ELSE 'opaque' END,
        provolatile = 'v', coalesce(pg_get_function_sqlbody(pg_proc.oid), prosrc)
        FROM pg_proc JOIN pg_language ON pg_language.oid = prolang
        WHERE proname = ANY (%(functions)s::name[]) AND provolatile <> 'i'
    UNION ALL SELECT name, 'use', false, pg_get_viewdef(oid) FROM relation WHERE relkind = 'v'
    UNION ALL SELECT name, 'use', false, concat(pg_get_expr(polqual, polrelid), ';', pg_get_expr(polwithcheck, polrelid))
        FROM relation JOIN pg_policy ON polrelid = relation.oid
    UNION ALL SELECT name, 'insert', false, pg_get_expr(adbin, adrelid)
        FROM relation JOIN pg_attrdef ON adrelid = relation.oid
    UNION ALL SELECT name, 'write', false, tgfoid::regproc || '()'
        FROM relation JOIN pg_trigger ON tgrelid = relation.oid WHERE NOT tgisinternal
    UNION ALL SELECT name, 'write', false, conrelid::regclass::text
        FROM relation JOIN pg_constraint ON confrelid = relation.oid
        WHERE confdeltype NOT IN ('a', 'r') OR confupdtype NOT IN ('a', 'r')
    UNION ALL SELECT name, 'write', false, inhrelid::regclass::text FROM relation JOIN pg_inherits ON inhparent = relation.oid
    UNION ALL SELECT name, 'write', false, 'EXECUTE' FROM relation
        WHERE relpersistence = 't' OR EXISTS (SELECT FROM pg_rewrite WHERE ev_class = relation.oid AND ev_type <> '1')
"""
"""For each name, when its code runs, and that code. A write also reaches the tables to which it cascades, and the partitions.
A temporary table may be emptied at the commit, and a rule may do anything, so both count as dynamic SQL."""

_NATIVE_FUNCTIONS: Final = (
    (r"pg_(try_)?advisory_xact_lock", Effect.LINGERS),
    (r"pg_(try_)?advisory_", Effect.ESCAPES),
    (r"pg_notify\(", Effect.WRITES),
    (r"set_config\(", Effect.NONE),  # `parse` has seen its arguments
    # A lost attempt leaves a gap in a sequence, as any rollback does.
    (r"(nextval|currval|lastval|clock_timestamp|timeofday|pg_sleep.*|pg_.*_size|system|bernoulli)\(", Effect.NONE),
    (r"(random.*|gen_random_.*|gen_salt|uuid.*|array_shuffle|array_sample|pgp_.*|pg_is_in_recovery)\(", Effect.NONE),
    (r"txid_status|moddatetime|tsvector_update_trigger|suppress_redundant_updates_trigger", Effect.NONE),
)
"""Any other native function only reads, unless it is volatile."""

_SETTINGS: Final = """
    SELECT current_setting('transaction_isolation'), current_setting('default_transaction_isolation'), (
        SELECT string_agg(connamespace::regnamespace || '.' || quote_ident(conname), ', ') FROM pg_constraint
        WHERE condeferrable AND NOT condeferred
            AND has_schema_privilege(connamespace, 'USAGE') AND NOT pg_is_other_temp_schema(connamespace)
    )
"""


class Definitions:
    """The functions, triggers, views, policies and defaults of one database, as far as an attempt has needed them."""

    def __init__(self) -> None:
        self._known: dict[str, list[tuple[str, Statement]]] = {}

    def effects_of(self, statement: Statement, connection: Any) -> Effect:
        """Return the effects of a statement, with those of all code that it may run."""
        effects, names = statement.effects, set(statement.names)
        while True:
            before = effects, len(names)
            names |= {name.removesuffix("(") for name in names}  # as in `INSERT INTO orders (id)`
            self._load(names.difference(self._known), connection)
            occasions = {"use"}
            if Effect.WRITES in effects:
                occasions |= {"write", "insert"} if names & {"insert", "default", "copy"} else {"write"}
            for occasion, definition in [known for name in names for known in self._known[name]]:
                if occasion in occasions:
                    effects |= definition.effects
                    names |= definition.names
            if (effects, len(names)) == before:
                return effects

    def _load(self, names: set[str], connection: Any) -> None:
        if not names:
            return
        functions = [name.removesuffix("(") for name in names if name.endswith("(")]
        with connection.cursor() as cursor:
            cursor.execute(_DEFINITIONS, {"tables": [*names], "functions": functions})
            rows = cursor.fetchall()
        self._known |= {name: [] for name in names}
        for name, occasion, is_volatile, code in rows:
            if occasion == "native":
                definition = "use", Statement(_native_effects(name, is_volatile=is_volatile))
            elif occasion == "opaque":
                definition = "use", Statement(Effect.ANY)
            else:
                definition = occasion, parse_definition(code)
            self._known.setdefault(name, []).append(definition)


def _native_effects(name: str, *, is_volatile: bool) -> Effect:
    for pattern, effects in _NATIVE_FUNCTIONS:
        if re.match(pattern, name):
            return effects
    return Effect.ANY | Effect.ESCAPES if is_volatile else Effect.NONE


class Settings(NamedTuple):
    """What the settings of a connection mean for its open transaction, or else for its next statement.

    Attributes:
        effects: of the isolation level. Only at READ COMMITTED does each statement have its own snapshot, and the commit of
            a SERIALIZABLE transaction can fail.
        check: a statement that raises the error of a deferred constraint, and then gives each constraint its declared mode.
    """

    effects: Effect
    check: str

    @classmethod
    def of(cls, connection: Any) -> Settings:
        """Ask the server, because it and each role can have their own default."""
        with connection.cursor() as cursor:
            cursor.execute(_SETTINGS)
            level, default_level, immediate = cursor.fetchone()
        check = "SET CONSTRAINTS ALL IMMEDIATE; SET CONSTRAINTS ALL DEFERRED"
        if immediate:
            check += f"; SET CONSTRAINTS {immediate} IMMEDIATE"
        if level == "serializable":
            return cls(Effect.ESCAPES, check)
        return cls(Effect.NONE if level == default_level == "read committed" else Effect.LINGERS, check)


def has_plain_blocks(connection: Any) -> bool:
    """Return whether the driver begins a block with the isolation level and the access mode of a held transaction."""
    driver = connection.connection
    read_committed = type(connection.isolation_level).READ_COMMITTED  # psycopg 2 and 3 have different numbers
    return driver.isolation_level in (None, read_committed) and not getattr(driver, "read_only", None)


def is_deadlock(error: Exception) -> bool:
    """Return whether PostgreSQL has refused a statement to resolve a deadlock. The attributes are those of psycopg 3 and 2."""
    return "40P01" in (getattr(error.__cause__, "sqlstate", None), getattr(error.__cause__, "pgcode", None))
