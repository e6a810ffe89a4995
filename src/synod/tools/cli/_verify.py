"""`synod verify`: check a backup or a stopped replica's data directory for corruption, without changing it."""

import click

from synod.tools.backup import verify
from synod.tools.common import DONE, REFUSED

from ._options import Command, argument, json_option
from ._output import print_error, print_json


@click.command("verify", cls=Command)
@argument("path", "FILE|DIR", "a backup, - for a backup on stdin, or the data directory of a stopped replica")
@json_option
def verify_command(path: str, as_json: bool) -> None:
    """Check a backup or data directory for corruption.

    The check changes nothing. A data directory's replica must be stopped. The exit code is 1 if corruption is found.

    In the --data-dir of `synod up` or the data_dir of a DistributedSystem, every replica is checked. If there are several,
    --json lists them in `replicas`.

    Example: synod verify monday.synod
    """
    name, facts, text, damage = verify(path)
    if as_json:
        print_json(facts | {"sound": not damage, "damage": damage})
    elif not damage:
        print(f"sound: {name}: {text}")
    for sentence in damage:
        print_error(sentence)
    raise SystemExit(REFUSED if damage else DONE)
