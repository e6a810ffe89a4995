"""Tells apart unnamed steps that have the same id, such as those in `Reservations.create` and `Payments.create`.

The id of a step must survive a release, so it has only the function's bare name and the block's position. The exact site
is recorded beside it, as `[module, qualified name, line, digest of the module's file]`. If a retry finds the record of
another site, and that site's file is unchanged, the two are different steps. Otherwise a release may have moved the step.

A file is read when it is first needed. If a deployment has replaced it by then, the retry of a moved step is refused.
"""

from __future__ import annotations

import functools
import hashlib
import json
import sys
from pathlib import Path

from synod.base import LocalProtocolError

from ._block import Block
from ._log import logger


def site_record(block: Block) -> str:
    """Return the record of a block's site, as JSON."""
    return json.dumps([block.module, block.code.co_qualname, block.line, _digest_of_module(block.module)])


def check_site(block: Block, record: str) -> None:
    """Check that the step which an earlier attempt has committed can be this block.

    Raises:
        LocalProtocolError: it is another step.
    """
    module, function, line, digest = json.loads(record)[:4]
    is_same_function = (module, function) == (block.module, block.code.co_qualname)
    if is_same_function and (line == block.line or not digest):
        return
    earlier = f"{module}.{function}, line {line}"
    if digest == _digest_of_module(module):
        raise LocalProtocolError(
            f"The unnamed step in {block.code.co_qualname}, line {block.line}, has the same id as the step in "
            f"{earlier}, which an earlier attempt of this request has committed. This block has written nothing. "
            "Give each step its own name with step=."
        )
    if not is_same_function:
        logger.warning(
            "the unnamed step at %s is skipped, because an earlier attempt committed a step with its id in %s. Unless "
            "a release has moved that step, a write is missing. Give each step its own name with step=.",
            block.site,
            earlier,
        )


def _digest_of_module(name: str) -> str:
    return _digest_of_file(getattr(sys.modules.get(name), "__file__", None) or "")


@functools.cache
def _digest_of_file(path: str) -> str:
    try:
        return hashlib.sha256(Path(path).read_bytes()).hexdigest()[:16]
    except OSError:
        return ""
