"""`synod lock`: its options, which may stand before or after PATH, and its COMMAND."""

from __future__ import annotations

import click

from synod.base import UserError

from ._options import Command, Seconds, argument, cell_option, flag, option, session_timeout_option


class OptionsAround(Command):
    """A command whose options may also follow its first argument, up to the `--` before COMMAND."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Move the options to the front."""
        if "--" in args:
            before = args[: args.index("--")]
            with_value = {name for p in self.params if not getattr(p, "is_flag", True) for name in p.opts}
            options: list[str] = []
            words: list[str] = []
            rest = iter(before)
            for word in rest:
                (options if word.startswith("-") else words).append(word)
                if word in with_value:
                    options += [value for value in [next(rest, None)] if value is not None]
            if len(words) == 1:  # otherwise COMMAND has begun, and the `--` belongs to it
                args = [*options, *words, *args[len(before) :]]
        return super().parse_args(ctx, args)


def words_of(command: tuple[str, ...], typed: str, before: str) -> list[str]:
    """Return COMMAND without the `--` before it.

    Args:
        command: as click has parsed it.
        typed: the command of synod.
        before: the argument before COMMAND.

    Raises:
        UserError: there is none.
    """
    if command and command[0] != "--" and command[0].startswith("-"):
        raise UserError(
            f"{command[0]} stands where COMMAND begins; nothing was run: options of `{typed}` come before {before}, or between "
            f"{before} and --"
        )
    words = list(command[1:] if command[:1] == ("--",) else command)
    if not words:
        raise UserError("there is no COMMAND behind --; nothing was run")
    return words


@click.command(cls=OptionsAround, context_settings={"allow_interspersed_args": False})
@argument("path", "PATH", "of the lock")
@argument("command", "-- COMMAND...", nargs=-1, required=True)
@cell_option
@option(
    "--timeout",
    type=Seconds(),
    metavar="SECONDS",
    about="longest wait for the cell and the lock; by default 10 for the cell, and no limit for the lock",
)
@flag("--try", "try_", about="do not wait for the lock")
@option(
    "-E",
    "code",
    type=click.IntRange(0, 255),
    metavar="N",
    default=3,
    about="exit code when the lock was not acquired, or was lost",
)
@option(
    "--at-least",
    type=Seconds(is_finite=True),
    metavar="SECONDS",
    default=0.0,
    about="hold the lock for this time, also when the command ends sooner",
)
@session_timeout_option
def lock(
    path: str,
    command: tuple[str, ...],
    cell: str,
    timeout: float | None,
    try_: bool,
    code: int,
    at_least: float,
    session_timeout: float,
) -> None:
    """Run a command while holding a lock.

    The lock's token is in SYNOD_FENCING_TOKEN.

    The command is stopped (TERM, then KILL) before another client could acquire the lock.

    Example: synod lock --timeout 30 /locks/backup -- ./backup.sh
    """
    words = words_of(command, "synod lock", "PATH")
    import asyncio

    from ._locked import run_locked

    raise SystemExit(
        asyncio.run(
            run_locked(
                cell,
                path,
                words,
                timeout=timeout,
                blocking=not try_,
                failure_code=code,
                session_timeout_ms=round(session_timeout * 1000),
                at_least=at_least,
            )
        )
    )
