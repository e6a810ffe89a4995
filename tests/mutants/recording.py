"""Make mutated statements record the exceptions that outdated names cause.

Output alone would miss many: a server turns an exception into a 500 response, and nobody reads the stderr of most processes.
"""

import ast
import difflib
from pathlib import Path

_WRAPPER = """
try:
    pass
except (NameError, ImportError, AttributeError, TypeError) as _mutant_error:
    with __import__("io").open({path!r}, "a") as _mutant_log:
        _mutant_log.write(f"{{_mutant_error.__class__.__name__}}: {{_mutant_error}}\\n")
    raise
"""


def with_recording(*, original: str, mutated: str, log: Path) -> str:
    """Return the mutated source with a handler around the innermost statement of each changed line."""
    changes = difflib.SequenceMatcher(None, original.split("\n"), mutated.split("\n")).get_opcodes()
    lines = {line + 1 for kind, _, _, start, end in changes if kind != "equal" for line in range(start, end)}

    class Wrap(ast.NodeTransformer):
        def visit(self, node: ast.AST) -> ast.AST:
            if not isinstance(node, ast.stmt):
                return self.generic_visit(node)
            span = range(node.lineno, (node.end_lineno or node.lineno) + 1)
            if not lines.isdisjoint(span):
                self.generic_visit(node)  # inner statements take their lines first
            if lines.isdisjoint(span):
                return node
            lines.difference_update(span)
            [wrapper] = ast.parse(_WRAPPER.format(path=str(log))).body
            wrapper.body = [node]
            return wrapper

    return ast.unparse(Wrap().visit(ast.parse(mutated))) if lines else mutated
