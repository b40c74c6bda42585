"""Reads from a function's bytecode what it can return, and whether it does anything else."""

from __future__ import annotations

import dis
from itertools import pairwise
from types import CodeType

CONSTANTS = ("LOAD_CONST", "LOAD_COMMON_CONSTANT")  # the second has True and None from Python 3.15 on
# The last instruction of a call, an `await` or a lookup, any of which may raise.
EVALUATIONS = ("CALL", "END_SEND", "JUMP_BACKWARD_NO_INTERRUPT", "BINARY_")
CHANGES = ("STORE_ATTR", "STORE_SUBSCR", "STORE_GLOBAL", "DELETE_ATTR", "DELETE_SUBSCR")


def find_outcomes(code: CodeType) -> set[str]:
    """Return the constants that a function can return, with "other" if it computes a result or raises."""
    outcomes = set()
    for previous, instruction in pairwise(dis.get_instructions(code)):
        if instruction.opname == "RETURN_CONST":
            outcomes.add(repr(instruction.argval))
        elif instruction.opname == "RETURN_VALUE":
            is_constant = previous.opname in CONSTANTS and not instruction.is_jump_target
            outcomes.add(repr(previous.argval) if is_constant else "other")
        elif instruction.opname == "RAISE_VARARGS":
            outcomes.add("other")
    return outcomes


def only_chooses_result(code: CodeType) -> bool:
    """Return False if a function changes an object, or evaluates something whose value it ignores.

    Such a statement is there for its effect, which may be an exception that the bytecode does not show.
    """
    instructions = list(dis.get_instructions(code))
    read_names: set[str] = set()
    for each in instructions:
        if "LOAD_FAST" in each.opname:  # Python 3.13 joins two instructions, and their names
            read_names.update(each.argval if isinstance(each.argval, tuple) else [each.argval])
    for previous, instruction in pairwise(instructions):
        opname = instruction.opname
        if opname in CHANGES or (opname == "STORE_DEREF" and instruction.argval in code.co_freevars):
            return False
        is_ignored = opname == "POP_TOP" or (opname == "STORE_FAST" and instruction.argval not in read_names)
        if is_ignored and previous.opname.startswith(EVALUATIONS):
            return False
    return True
