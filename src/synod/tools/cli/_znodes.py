"""`synod get`, `set`, `create`, `ls` and `rm`: read and change znodes.

Each command validates its path before it connects, so that an unreachable cell does not hide the mistake.
"""

import asyncio
import sys

import click

from synod.base import BadArguments, NoNode, NotEmpty, SessionExpired, UserError, text_of
from synod.client import VALUE_BYTES_MAX
from synod.runtime import platform
from synod.runtime.files import MIB, FileTooLarge, read_file, read_stream
from synod.wire import validate_path
lazy from synod.client import Cell
lazy from synod.wire import Stat

from ._connect import with_cell
from ._options import Command, argument, cell_options, flag, option
from ._output import print_json

_TOO_LARGE = (
    f"the value has {{}} bytes, but the limit is {VALUE_BYTES_MAX}. Nothing was sent. Keep large data elsewhere, and "
    "store a reference to it."
)

_path = argument("path", "PATH", "the znode's path, starting with /")

_value = argument("value", "VALUE", "the value; - reads standard input", required=False)

_file = option("--file", metavar="FILE", about="read the value from a file")

_hex = flag("--hex", "hexadecimal", about="read and print values as hexadecimal digits")

_version = option(
    "--version",
    type=int,
    metavar="N",
    default=-1,
    about="fail unless the znode has this version; -1 accepts any version",
)


_SET_KEY = """--set '{"value": JSON}'"""

_SHARED_DATA = {
    "/jobs": "the job records of all applications, so every migration would run again",
    "/state": "the records of all services and systems",
    "/settings": "the settings of all applications",
    "/shards": "the key owners of all services",
    "/locks": "the locks of all applications, which their holders would lose",
}
"""What a recursive deletion of each top-level znode would destroy."""

_KEY_CHARACTERS_MAX = 100
"""An error does not repeat a longer key."""


def _check_path(path: str, state_options: str = "", *, has_key: bool = True, sequential: bool = False) -> None:
    """Validate a path. One without a leading slash may be meant as a key, so its error names the command for keys."""
    try:
        validate_path(path, sequential=sequential)
    except BadArguments as error:
        if not path or path.startswith("/"):
            raise
        words = ["synod state system:default"]
        if has_key:
            words.append(
                platform.command_line(path) if path.isprintable() and len(path) <= _KEY_CHARACTERS_MAX else "KEY"
            )
        if state_options:
            words.append(state_options)
        raise BadArguments(
            f"{error}. This command works on znodes. For the keys of a DistributedSystem, run `{' '.join(words)}`."
        ) from None


async def _missing_parent(cell: Cell, path: str) -> NoNode | None:
    """Return an error that names the topmost missing znode above a path."""
    at = path.find("/", 1)
    while at > 0:
        if await cell.exists(path[:at]) is None:
            return NoNode(
                f"create {path}: the parent znode {path[:at]} does not exist. Nothing was changed. Create it first, "
                "or pass -p."
            )
        at = path.find("/", at + 1)
    return None  # another client has created it in the meantime


def _read_value(value: str | None, file: str | None, *, hexadecimal: bool, missing: bytes | None = None) -> bytes:
    """Read the value from the argument, from standard input for `-`, or from a file.

    Args:
        value: the argument.
        file: the path of a file.
        hexadecimal: whether the value is given as hexadecimal digits.
        missing: the value if neither is given; None makes one of them required.

    Raises:
        UserError: the value cannot be read, or is too large for a cell.
    """
    if (value is None) == (file is None):
        if value is not None:
            raise UserError("pass either a VALUE or --file, not both")
        if missing is None:
            raise UserError(
                "set needs a VALUE, - for standard input, or --file. Nothing was changed. To empty the znode, pass ''."
            )
        return missing
    if file is not None or value == "-":
        bytes_max = 4 * MIB  # also enough for the largest value in hexadecimal, with spaces
        try:
            data = read_stream(sys.stdin.buffer, bytes_max) if file is None else read_file(file, bytes_max)
        except FileTooLarge as failure:
            raise UserError(_TOO_LARGE.format(f"more than {bytes_max}")) from failure
        except OSError as failure:
            raise UserError(f"{file or 'standard input'} cannot be read: {failure.strerror}") from failure
    else:
        data = (value or "").encode(errors="surrogateescape")  # other bytes stay as the shell has passed them
    if hexadecimal:
        try:
            data = bytes.fromhex(text_of(data))
        except ValueError as broken:
            raise UserError(f"--hex needs hexadecimal digits: {broken}") from broken
    if len(data) > VALUE_BYTES_MAX:
        raise UserError(_TOO_LARGE.format(len(data)))
    return data


def _json_value(value: bytes, *, hexadecimal: bool) -> dict[str, str]:
    """Return a value for JSON; one that is not UTF-8 is added as hexadecimal digits."""
    if hexadecimal:
        return {"value": value.hex()}
    text = value.decode(errors="replace")
    return {"value": text} if text.encode() == value else {"value": text, "value_hex": value.hex()}


def _stat(stat: Stat) -> dict[str, int]:
    return stat._asdict()


@click.command(cls=Command)
@_path
@flag("--raw", about="print the exact bytes, without a trailing newline")
@_hex
@cell_options()
def get(path: str, raw: bool, hexadecimal: bool, cell: str, as_json: bool, timeout: float) -> None:
    """Print a znode's value.

    The output ends with a newline. Use --raw for an exact copy that `synod set --file` can write back. With --json,
    `value_hex` contains the bytes of a value that is not UTF-8.

    Example: synod get /config/limits
    """
    _check_path(path)
    if raw and (hexadecimal or as_json):
        raise UserError("--raw cannot be combined with --hex or --json")
    value, stat = with_cell(cell, timeout, lambda c: c.get(path))
    if as_json:
        print_json({"path": path, **_json_value(value, hexadecimal=hexadecimal), "stat": _stat(stat)})
    elif raw:
        sys.stdout.buffer.write(value)
    elif hexadecimal:
        click.echo(value.hex())
    else:
        sys.stdout.buffer.write(value)
        if sys.stdout.isatty() or not value.endswith(b"\n"):
            sys.stdout.buffer.write(b"\n")


@click.command("set", cls=Command)
@_path
@_value
@_version
@_file
@_hex
@cell_options()
def set_(
    path: str,
    value: str | None,
    version: int,
    file: str | None,
    hexadecimal: bool,
    cell: str,
    as_json: bool,
    timeout: float,
) -> None:
    """Replace a znode's value.

    A value that is not UTF-8 is stored exactly as the shell passed it.

    Example: echo '{"rate": 5}' | synod set /config/limits -
    """
    _check_path(path, _SET_KEY)
    data = _read_value(value, file, hexadecimal=hexadecimal)
    stat = with_cell(cell, timeout, lambda c: c.set(path, data, version=version))
    if as_json:
        print_json({"path": path, "stat": _stat(stat)})


@click.command(cls=Command)
@_path
@_value
@flag("-e", "--ephemeral", about="keep running, and delete the znode when this command exits")
@flag("-s", "--sequential", about="append a sequence number to the name")
@flag("-p", "--parents", about="create missing parent znodes")
@_file
@_hex
@cell_options()
def create(
    path: str,
    value: str | None,
    ephemeral: bool,
    sequential: bool,
    parents: bool,
    file: str | None,
    hexadecimal: bool,
    cell: str,
    as_json: bool,
    timeout: float,
) -> None:
    """Create a znode and print its path.

    With --ephemeral, the command keeps running, and the znode exists until you press Ctrl-C. The exit code is 1 if
    its session expires.

    Example: synod create -p -s /orders/order- first
    """
    _check_path(path, _SET_KEY, sequential=sequential)
    data = _read_value(value, file, hexadecimal=hexadecimal, missing=b"")

    async def work(c: Cell) -> None:
        try:
            created = await c.create(path, data, ephemeral=ephemeral, sequential=sequential, makepath=parents)
        except NoNode as refused:
            raise await _missing_parent(c, path) or refused from None
        if as_json:
            print_json({"path": created})
        else:
            click.echo(created)
        if ephemeral:
            sys.stdout.flush()
            sys.stderr.write("this ephemeral znode exists until you press Ctrl-C\n")
            expired = asyncio.Event()
            c.add_listener(lambda state: expired.set() if state in ("expired", "closed") else None)
            await expired.wait()
            raise SessionExpired(f"the session has expired, so {created} was deleted. Run this command again.")

    with_cell(cell, timeout, work)


@click.command("ls", cls=Command)
@argument("path", "PATH", "the znode's path; defaults to /", default="/")
@cell_options()
def list_(path: str, cell: str, as_json: bool, timeout: float) -> None:
    """List a znode's children.

    Example: synod ls /services
    """
    _check_path(path, "--export", has_key=False)
    names = with_cell(cell, timeout, lambda c: c.children(path))
    if as_json:
        print_json({"path": path, "children": names})
    else:
        for name in names:
            click.echo(name)


@click.command("rm", cls=Command)
@_path
@flag("-r", "--recursive", about="also delete all of its descendants")
@flag("--force", about="let -r delete a top-level znode that holds synod's data, such as /jobs or /state")
@_version
@cell_options()
def remove(path: str, recursive: bool, force: bool, version: int, cell: str, as_json: bool, timeout: float) -> None:
    """Delete a znode.

    Example: synod rm -r /orders
    """
    _check_path(path, "--delete")
    if path == "/":
        raise UserError("the root znode cannot be deleted. Nothing was changed.")
    if recursive and path in _SHARED_DATA and not force:
        raise UserError(
            f"rm -r {path} would delete {_SHARED_DATA[path]}. Nothing was changed. Name one of its children, which "
            f"`synod ls {path}` lists, or pass --force."
        )
    try:
        with_cell(cell, timeout, lambda c: c.delete(path, version=version, recursive=recursive))
    except NotEmpty:
        if recursive:  # another client creates znodes there
            raise
        raise NotEmpty(f"rm {path}: the znode has children. Nothing was changed. Pass -r to delete them too.") from None
    if as_json:
        print_json({"path": path})
