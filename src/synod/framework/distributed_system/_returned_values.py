"""Finds out which expressions a function returns, without running it.

`_accidental_none` uses this to tell a `None` that was written on purpose from the result of a call such as `bids.sort()`. The answer
comes from the function's bytecode, because its source is not always available. For example:

    lambda bids: (bids.sort(), None)      returns      Items(({Call(("bids", "sort"))}, {Plain.NONE}))

A *pass* reads the instructions from top to bottom, and imitates the interpreter's stack. Where the real stack has a value, a *slot* of
this stack has `Choices`: the set of expressions that may have produced the value. Where two branches meet, their sets are united.
The slots that `return` takes from the stack are the answer.

Only the instructions that load, store, call or build a value have a rule of their own. Any other instruction just changes the stack's
height by its *effect*, which `dis.stack_effect` reports. It drops slots from the top, or adds `UNKNOWN` ones. So `a + b` counts as `a`.
"""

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
    """A variable and its attributes, such as `self.orders`. In `f().orders`, the first name is `_NO_VARIABLE`."""

    path: tuple[str, ...]


@dataclass(frozen=True)
class Call:
    """The result of calling what a `Name` with this path refers to."""

    path: tuple[str, ...]


@dataclass(frozen=True)
class Items:
    """A tuple or a list, with the possible expressions of each item."""

    items: tuple[Choices, ...]
    is_list: bool = False


type Expression = Plain | Name | Call | Items
type Choices = frozenset[Expression]

type Variables = dict[str, Choices]
"""All expressions that are assigned to each local variable, anywhere in the function."""

_NO_VARIABLE: Final = ""
"""The first name of a path that does not start at a variable."""

_UNKNOWN: Final[Choices] = frozenset({Plain.UNKNOWN})

_JUMPS: Final = frozenset({*dis.hasjrel, *dis.hasjabs})

_ENDS_OF_A_BRANCH: Final = re.compile(r"RETURN_VALUE|RAISE_VARARGS|RERAISE|JUMP_(FORWARD|BACKWARD).*")
"""The instructions that never continue with the one below them."""

_VARIABLE_ACCESSES: Final = ("LOAD_FAST", "LOAD_DEREF", "STORE_FAST", "STORE_DEREF")
"""How the names of the instructions begin that read or assign local variables."""


@lru_cache(1024)
def returned_by(code: CodeType) -> Choices:
    """Return the expressions of all `return` statements."""
    # The first pass only collects assignments, because a loop or an exception handler may assign a variable below the
    # `return` that reads it.
    variables: Variables = {}
    _make_pass(code, variables)
    return _make_pass(code, variables)


def _make_pass(code: CodeType, variables: Variables) -> Choices:
    """Make one pass, which adds to `variables`, and return the expressions that it has seen returned."""
    returned: set[Expression] = set()
    at_jump_targets: dict[int, _Stack] = {}  # by the offset of the target
    stack: _Stack | None = None  # None if the previous instruction has ended its branch
    for instruction in dis.get_instructions(code):
        stack = _merged(stack, at_jump_targets.pop(instruction.offset, None))
        if instruction.opcode in _JUMPS:
            target = instruction.argval
            at_jump_targets[target] = _merged(stack.after_jump(instruction), at_jump_targets.get(target))
        if instruction.opname == "RETURN_VALUE":
            returned |= stack.pop()
        else:
            stack.run(instruction, variables)
        if _ENDS_OF_A_BRANCH.fullmatch(instruction.opname):
            stack = None
    return frozenset(returned)


class _Stack:
    """The top of the interpreter's stack. Everything below is unknown, as at the start of an exception handler.

    Attributes:
        slots: the lowest slot comes first.
    """

    def __init__(self, slots: list[Choices]) -> None:
        self.slots = slots

    def push(self, *choices: Expression) -> None:
        """Add one slot with these choices."""
        self.slots.append(frozenset(choices))

    def push_null(self) -> None:
        """Add the placeholder that the interpreter puts next to a function that has no `self`. It is the only empty slot."""
        self.slots.append(frozenset())

    def pop(self) -> Choices:
        """Remove the top slot, and return it."""
        return self.slots.pop() if self.slots else _UNKNOWN

    def pop_many(self, count: int) -> list[Choices]:
        """Remove the top slots, and return them with the lowest first."""
        popped = [self.pop() for _ in range(count)]
        popped.reverse()
        return popped

    def pop_operands(self, effect: int) -> list[Choices]:
        """Remove and return the operands of an instruction that replaces them with one result."""
        return self.pop_many(1 - effect)

    def resize(self, effect: int) -> None:
        """Change the height: drop slots if the effect is negative, and otherwise add unknown ones."""
        if effect < 0:
            self.pop_many(-effect)
        for _ in range(effect):
            self.push(Plain.UNKNOWN)

    def after_jump(self, jump: dis.Instruction) -> _Stack:
        """Return the stack at the target of a jump. This stack does not change."""
        stack = _Stack(list(self.slots))
        if "IF_TRUE" in jump.opname and self.slots:
            # The jump shows that its condition is not None. `items.append(1) or items` copies the call's result before
            # the test, and that copy, which is the same object, is not None either.
            condition = self.slots[-1]
            stack.slots = [frozenset({Plain.NOT_NONE}) if slot is condition else slot for slot in self.slots]
        stack.resize(dis.stack_effect(jump.opcode, jump.arg, jump=True))
        return stack

    def run(self, instruction: dis.Instruction, variables: Variables) -> None:
        """Apply an instruction. For a jump, the result is the stack if the jump is not taken."""
        argument = instruction.argval
        effect = dis.stack_effect(instruction.opcode, instruction.arg, jump=False)
        match instruction.opname:
            case name if name.startswith(_VARIABLE_ACCESSES):
                self._access_variables(instruction, variables)
            case "LOAD_CONST" | "LOAD_SMALL_INT" | "LOAD_COMMON_CONSTANT":
                self.push(Plain.NONE if instruction.argrepr == "None" else _constant(argument))
            case "LOAD_GLOBAL":
                if effect == 2:  # the global is about to be called
                    self.push_null()
                self.push(Name((argument,)))
            case "LOAD_ATTR":
                owner = _path_of(self.pop())
                self.push(Name((*owner, argument)))
                self.resize(effect)  # a method gets a second slot for `self`
            case "PUSH_NULL":
                self.push_null()
            case "CALL" | "CALL_KW" | "CALL_FUNCTION_EX":
                # Below the arguments are the function and either `self` or a null. The null may come first.
                first, second, *_arguments = self.pop_operands(effect)
                function = first or second
                self.push(Call(_path_of(function)))
            case "BUILD_TUPLE":
                self.push(Items(tuple(self.pop_many(argument))))
            case "BUILD_LIST":
                self.push(Items(tuple(self.pop_many(argument)), is_list=True))
            case name if name.startswith("BUILD_"):  # such as a dict, a set or a string
                self.pop_operands(effect)
                self.push(Plain.NOT_NONE)
            case "MAKE_FUNCTION":  # the function counts as its code, which is the top operand
                self.slots.append(self.pop_operands(effect)[-1])
            case "COPY":  # repeats the n-th slot from the top
                slots = self.pop_many(argument)
                self.slots += [*slots, slots[0]]
            case "SWAP":  # exchanges the top slot and the n-th slot from the top
                lowest, *between, top = self.pop_many(argument)
                self.slots += [top, *between, lowest]
            case _:
                self.resize(effect)

    def _access_variables(self, instruction: dis.Instruction, variables: Variables) -> None:
        """Load or store a local variable. An instruction such as `STORE_FAST_LOAD_FAST` does so for two variables."""
        actions = re.findall("LOAD|STORE", instruction.opname)
        names = instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
        for action, name in zip(actions, names, strict=False):
            assigned = variables.get(name, frozenset())
            if action == "LOAD":
                self.push(Name((name,)), *assigned)
            else:
                variables[name] = assigned | {_after_assignment(expression) for expression in self.pop()}


def _merged(first: _Stack | None, second: _Stack | None) -> _Stack:
    """Return the stack where two branches meet. None stands for a branch that does not lead there."""
    if first is None or second is None:
        return first or second or _Stack([])
    pairs_from_top = zip_longest(reversed(first.slots), reversed(second.slots), fillvalue=_UNKNOWN)
    slots = [in_first | in_second for in_first, in_second in pairs_from_top]
    slots.reverse()
    return _Stack(slots)


def _constant(value: object) -> Expression:
    """Return the expression for a constant of the bytecode."""
    if isinstance(value, tuple):
        return Items(tuple(frozenset({_constant(item)}) for item in value))
    if isinstance(value, CodeType):  # of a nested function
        return Name((_NO_VARIABLE, value.co_name))
    return Plain.NONE if value is None else Plain.NOT_NONE


def _after_assignment(expression: Expression) -> Expression:
    """Forget the items of a list in a variable, because the function may replace them."""
    return Items(()) if isinstance(expression, Items) and expression.is_list else expression


def _path_of(choices: Choices) -> tuple[str, ...]:
    """Return the path of a slot that can only be one `Name`. Any other slot starts a path without a variable."""
    match list(choices):
        case [Name(path)]:
            return path
    return (_NO_VARIABLE,)
