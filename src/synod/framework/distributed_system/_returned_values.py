"""Reads from a function's bytecode which expressions it returns. Unlike the source, the bytecode is always available.

A pass follows the interpreter's stack, with a set of possible expressions in place of each value. Most instructions need no rule
of their own: they change the stack's height as `dis.stack_effect` says, so a result counts as its first operand. What an unfamiliar
instruction adds is `UNKNOWN`.
"""

from __future__ import annotations

import dis
import re
from dataclasses import dataclass
from enum import Enum, auto
from functools import lru_cache
from itertools import zip_longest
from types import CodeType
from typing import Final


class Plain(Enum):
    """An expression without parts."""

    NONE = auto()
    NOT_NONE = auto()
    UNKNOWN = auto()


@dataclass(frozen=True)
class Name:
    """A variable and its attributes, such as `self.orders`. The first name is empty if they belong to something else."""

    path: tuple[str, ...]


@dataclass(frozen=True)
class Call:
    """The result of calling what a `Name` with this path refers to."""

    path: tuple[str, ...]


@dataclass(frozen=True)
class Items:
    """A tuple or a list."""

    items: tuple[Choices, ...]
    is_list: bool = False


Expression = Plain | Name | Call | Items
Choices = frozenset[Expression]

_JUMPS: Final = frozenset({*dis.hasjrel, *dis.hasjabs})
_ENDS_OF_A_BRANCH: Final = re.compile(r"RETURN_VALUE|RAISE_VARARGS|RERAISE|JUMP_(FORWARD|BACKWARD).*")


@lru_cache(1024)
def returned_by(code: CodeType) -> Choices:
    """Return the expressions of all `return` statements."""
    variables: dict[str, Choices] = {}
    _follow(code, variables)  # a loop or an exception handler may assign a variable below the `return` that reads it
    return _follow(code, variables)


def _follow(code: CodeType, variables: dict[str, Choices]) -> Choices:
    """Make one pass, which adds to `variables`, and return the expressions that it has seen returned."""
    returned: set[Expression] = set()
    after_jumps: dict[int, _Stack] = {}
    stack: _Stack | None = None  # None where the previous instruction does not lead
    for instruction in dis.get_instructions(code):
        stack = _merged(stack, after_jumps.pop(instruction.offset, None))
        if instruction.opcode in _JUMPS:
            target = instruction.argval
            after_jumps[target] = _merged(stack.after_jump(instruction), after_jumps.get(target))
        if instruction.opname == "RETURN_VALUE":
            returned |= stack.pop()
        else:
            stack.run(instruction, variables)
        if _ENDS_OF_A_BRANCH.fullmatch(instruction.opname):
            stack = None
    return frozenset(returned)


class _Stack:
    """The top of the interpreter's stack. Everything below is unknown, as at the start of an exception handler."""

    def __init__(self, slots: list[Choices]) -> None:
        self.slots = slots

    def push(self, *choices: Expression) -> None:
        self.slots.append(frozenset(choices))

    def pop(self) -> Choices:
        return self.slots.pop() if self.slots else frozenset({Plain.UNKNOWN})

    def take(self, count: int) -> list[Choices]:
        """Remove the top slots, and return them with the lowest first."""
        return [self.pop() for _ in range(count)][::-1]

    def resize(self, effect: int) -> None:
        self.take(-effect)
        for _ in range(effect):
            self.push(Plain.UNKNOWN)

    def after_jump(self, jump: dis.Instruction) -> _Stack:
        """Return the stack at the target of a jump."""
        stack = _Stack([*self.slots])
        if "IF_TRUE" in jump.opname:  # `items.append(1) or items` passes on no None of the call
            stack.slots = [frozenset({Plain.NOT_NONE}) if slot is self.slots[-1] else slot for slot in self.slots]
        stack.resize(dis.stack_effect(jump.opcode, jump.arg, jump=True))
        return stack

    def run(self, instruction: dis.Instruction, variables: dict[str, Choices]) -> None:
        """Apply an instruction that does not jump. `variables` collects all that was assigned to each local variable."""
        name, argument = instruction.opname, instruction.argval
        effect = dis.stack_effect(instruction.opcode, instruction.arg, jump=False)
        if re.match(r"(LOAD|STORE)_(FAST|DEREF)", name):  # one instruction may do two of these
            names = argument if isinstance(argument, tuple) else (argument,)
            for action, variable in zip(re.findall("LOAD|STORE", name), names, strict=False):
                assigned = variables.get(variable, frozenset())
                if action == "LOAD":
                    self.push(Name((variable,)), *assigned)
                else:
                    variables[variable] = assigned | {_after_assignment(each) for each in self.pop()}
        elif name in ("LOAD_CONST", "LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT"):
            self.push(Plain.NONE if instruction.argrepr == "None" else _constant(argument))
        elif name == "LOAD_GLOBAL":
            if effect == 2:  # it includes a PUSH_NULL
                self.push()
            self.push(Name((argument,)))
        elif name == "LOAD_ATTR":
            self.push(Name((*_path_of(self.pop()), argument)))
            self.resize(effect)
        elif name == "PUSH_NULL":
            self.push()
        elif name in ("CALL", "CALL_KW", "CALL_FUNCTION_EX"):
            first, second, *_ = self.take(1 - effect)
            self.push(Call(_path_of(first or second)))
        elif name in ("BUILD_TUPLE", "BUILD_LIST"):
            self.push(Items(tuple(self.take(argument)), is_list=name == "BUILD_LIST"))
        elif name.startswith("BUILD_"):
            self.take(1 - effect)
            self.push(Plain.NOT_NONE)
        elif name == "MAKE_FUNCTION":
            self.slots.append(self.take(1 - effect)[-1])
        elif name == "COPY":
            slots = self.take(argument)
            self.slots += [*slots, slots[0]]
        elif name == "SWAP":
            lowest, *between, top = self.take(argument)
            self.slots += [top, *between, lowest]
        else:
            self.resize(effect)


def _merged(first: _Stack | None, second: _Stack | None) -> _Stack:
    """Return the stack where two branches meet."""
    if first is None or second is None:
        return first or second or _Stack([])
    unknown: Choices = frozenset({Plain.UNKNOWN})
    pairs = zip_longest(reversed(first.slots), reversed(second.slots), fillvalue=unknown)
    return _Stack([one | other for one, other in pairs][::-1])


def _constant(value: object) -> Expression:
    if isinstance(value, tuple):
        return Items(tuple(frozenset({_constant(item)}) for item in value))
    if isinstance(value, CodeType):
        return Name(("", value.co_name))
    return Plain.NONE if value is None else Plain.NOT_NONE


def _after_assignment(expression: Expression) -> Expression:
    """Forget the items of a list in a variable, because the function may replace them."""
    return Items(()) if isinstance(expression, Items) and expression.is_list else expression


def _path_of(choices: Choices) -> tuple[str, ...]:
    match [*choices]:
        case [Name(path)]:
            return path
    return ("",)
