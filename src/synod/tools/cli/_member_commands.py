"""`synod member`: its commands and their options. The work is done in `_member`."""

from __future__ import annotations

import sys
from typing import Any

import click

from ._options import Group, argument, cell_options, flag, option

_client = option(
    "--client",
    metavar="HOST:PORT",
    about="where it will serve clients; by default port 2181, or the next one that no member uses",
)
_http = option(
    "--http", metavar="HOST:PORT", about="where it will serve HTTP; by default the port after that for peers"
)
_bundle = option("--bundle", metavar="DIR", about="made by `synod init`: write a file for `synod install` into it")
_id = argument("id_", "ID", "of the replica, 1 to 255", type=int)


@click.group(cls=Group)
def member() -> None:
    """Show and change the members of a cell, one at a time.

    Example: synod member list
    """


@member.command("list")
@cell_options()
def member_list(cell: str, as_json: bool, timeout: float) -> None:
    """Show the members, and how far each is behind the leader.

    Example: synod member list --cell 127.0.0.1:2181
    """
    from ._member import show_members
    from ._operator import Deadline, find_member, operate

    deadline = Deadline(timeout)
    replica = find_member(cell, deadline)
    answer = operate(replica.http, "member-list", {}, deadline.left, replica.tls)
    if answer["leader"] is None:
        sys.stderr.write(f"no replica leads the cell: these are its members as replica {replica.id} knows them\n")
    show_members(answer, as_json=as_json)


@member.command("add")
@_id
@argument("address", "HOST:PORT", "where its peers will reach it")
@flag("--observer", about="it serves clients and never votes")
@_client
@_http
@_bundle
@cell_options()
def member_add(
    id_: int,
    address: str,
    observer: bool,
    client: str | None,
    http: str | None,
    bundle: str | None,
    cell: str,
    as_json: bool,
    timeout: float,
) -> None:
    """Add a replica that does not vote yet.

    Prints its config and the two commands that start it.

    With --bundle, write one file with config and certificate for its machine, as `synod init` does.

    Example: synod member add 4 127.0.0.1:7004 --client 127.0.0.1:2184 --http 127.0.0.1:8004 > replica-4.toml
    """
    from ._member import add_machine, change, choose_addresses, show_config, show_machine

    role = "observer" if observer else "learner"
    if bundle is not None:
        given = {key: value for key, value in (("client", client), ("http", http)) if value is not None}
        asked = {"id": id_, "address": address, "role": role, **given}
        show_machine(*add_machine(cell, bundle, asked, timeout), as_json=as_json)
        return
    asked = {"id": id_, "address": address, "role": role, **choose_addresses(cell, address, client, http, timeout)}
    show_config(change(cell, "member-add", asked, timeout), as_json=as_json)


@member.command("promote")
@_id
@cell_options()
def member_promote(id_: int, cell: str, as_json: bool, timeout: float) -> None:
    """Make an added replica a voter, once it has caught up.

    Example: synod member promote 4
    """
    from ._member import change, show_members

    show_members(change(cell, "member-promote", {"id": id_}, timeout), as_json=as_json)


@member.command("remove")
@_id
@option(
    "--bundle", metavar="DIR", about="made by `synod init`: drop the replica there, too; by default where one is found"
)
@cell_options()
def member_remove(id_: int, bundle: str | None, cell: str, as_json: bool, timeout: float) -> None:
    """Remove a replica for good; its process ends. A leader hands over first.

    Example: synod member remove 2
    """
    from ._member import remove_member, show_members

    show_members(remove_member(cell, id_, bundle, timeout), as_json=as_json)


@member.command("replace")
@_id
@option("--address", metavar="HOST:PORT", about="where its peers will reach it, if that changes")
@option("--client", metavar="HOST:PORT", about="where it serves clients; if omitted, add it to the config")
@option("--http", metavar="HOST:PORT", about="where it serves HTTP; if omitted, add it to the config")
@_bundle
@cell_options()
def member_replace(
    id_: int,
    address: str | None,
    client: str | None,
    http: str | None,
    bundle: str | None,
    cell: str,
    as_json: bool,
    timeout: float,
) -> None:
    """Re-admit a replica that lost its disk, and print its config. Promote it once it has caught up.

    Example: synod member replace 2 --client 127.0.0.1:2182 --http 127.0.0.1:8002 > replica-2.toml
    """
    from ._member import replace_member

    replace_member(cell, _given(id_, address, client, http), bundle, timeout, as_json=as_json)


@member.command("move")
@_id
@argument("address", "HOST:PORT", "where its peers will reach it")
@_client
@_http
@_bundle
@cell_options()
def member_move(
    id_: int,
    address: str,
    client: str | None,
    http: str | None,
    bundle: str | None,
    cell: str,
    as_json: bool,
    timeout: float,
) -> None:
    """Change the address of a replica that keeps its data.

    Prints its new config. The replica may run or be down.

    Example: synod member move 3 127.0.0.1:7009 > replica-3.toml
    """
    from ._member import move_member

    move_member(cell, _given(id_, address, client, http), bundle, timeout, as_json=as_json)


def _given(id_: int, address: str | None, client: str | None, http: str | None) -> dict[str, Any]:
    given = {"id": id_, "address": address, "client": client, "http": http}
    return {key: value for key, value in given.items() if value is not None}
