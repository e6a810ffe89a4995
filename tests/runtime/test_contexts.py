"""synod behaves the same whether or not threads inherit their starter's context."""

import ast
import subprocess
import sys
from pathlib import Path

import pytest

import synod

PROGRAM = Path(__file__).with_name("inheriting_threads.py")


@pytest.mark.slow
@pytest.mark.parametrize("flag", [1, 0])
@pytest.mark.parametrize("subject", ["fences", "transactions", "own_variables"])
def test_a_thread_gets_only_what_is_passed_to_it(subject, flag, tmp_path):
    command = [sys.executable, "-X", f"thread_inherit_context={flag}", PROGRAM, subject]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 0, result.stderr


def test_no_context_variable_of_synod_is_inherited():
    inherited = []
    for path in Path(synod.__file__).parent.rglob("*.py"):
        if "ContextVar" not in (source := path.read_text()):
            continue
        calls = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call)]
        wrapped = [call.args[0] for call in calls if ast.unparse(call.func) == "uninherited"]
        for call in calls:
            if ast.unparse(call.func).partition("[")[0].endswith("ContextVar") and call not in wrapped:
                inherited.append(f"{path.name}:{call.lineno}")
    assert not inherited, "pass each new variable to runtime.contexts.uninherited"
