"""Decides whether a retry may skip a numbered block (`Block.is_numbered`): it must be the same block, and work on the same item.

The final blocks of a task are numbered in their order, so a retry that skips a conditional block gives its id to the next one.
The exact site is recorded beside the answer, as `[module, qualified name, line, digest of the module's file, inputs]`. A record of
another function is never accepted. Another line of the same function is accepted if the file has changed, because a release may
have moved the block.

A file is read when it is first needed. If a deployment has replaced it by then, the retry of a moved block is refused.
"""

import functools
import hashlib
import json
import sys
from pathlib import Path

from synod.base import LocalProtocolError

from ._block import Block


def site_record(block: Block) -> str:
    """Return the record of a block's site, as JSON."""
    return json.dumps([block.module, block.code.co_qualname, block.line, _digest_of_module(block.module), block.inputs])


def check_site(block: Block, record: str) -> None:
    """Check that the step which an earlier attempt has committed can be this block.

    Raises:
        LocalProtocolError: it is another step.
    """
    if block.step is not None:  # alternative steps share a name
        return
    module, function, line, digest = json.loads(record)[:4]
    is_same_function = (module, function) == (block.module, block.code.co_qualname)
    if not is_same_function or (line != block.line and digest and digest == _digest_of_module(module)):
        raise LocalProtocolError(
            f"The unnamed block in {block.code.co_qualname}, line {block.line}, has the same id as the block in "
            f"{module}.{function}, line {line}, which an earlier attempt of this request has committed. This block has "
            "written nothing. Give each block its own name with step=."
        )


def difference_from(block: Block, record: str) -> str:
    """Return why the recorded step may have worked on another item than this block does, or "" if it is the same."""
    earlier = json.loads(record)[4]
    if earlier is None or block.inputs is None:
        return "the source of its `with` statement is not available"
    changed = sorted(name for name, digest in block.inputs.items() if earlier.get(name, digest) != digest)
    return f"its variable {changed[0]} has another value now" if changed else ""


def check_same_pass(block: Block, record: str) -> None:
    """Check that a step which was committed under the same lock is being retried, and does not share its name with another pass.

    Raises:
        LocalProtocolError: it may be another pass.
    """
    is_same_site = json.loads(record)[:3] == [block.module, block.code.co_qualname, block.line]
    if is_same_site and (difference := difference_from(block, record)):  # alternative steps share a name
        raise LocalProtocolError(
            f"step={block.step!r} has already been committed with this fencing token, but {difference}. Skipping the "
            f"block at {block.site} could drop a write, so it has written nothing. Give each pass its own name, as in "
            "step=f'invoice-{invoice.id}'. If this is a retry, keep the name, and acquire the lock again first."
        )


def other_item(block: Block, difference: str) -> LocalProtocolError:
    """Return the error for a step that must not be skipped."""
    return LocalProtocolError(
        f"An earlier attempt of this request has committed the block at {block.site}, but {difference}. Skipping "
        "the block could drop a write, so it has written nothing. Name the block after its item, as in "
        "step=f'invoice-{invoice.id}'. If it creates a value such as an ID, pass that on in write.answer."
    )


def _digest_of_module(name: str) -> str:
    return _digest_of_file(getattr(sys.modules.get(name), "__file__", None) or "")


@functools.cache
def _digest_of_file(path: str) -> str:
    try:
        return hashlib.sha256(Path(path).read_bytes()).hexdigest()[:16]
    except OSError:
        return ""
