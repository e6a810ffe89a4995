"""`synod state NAME` with `--move-to`, `--delete` or `--forget-database`: what needs all instances to be stopped."""

from functools import partial

from synod.base import SynodError, UserError, counted
from synod.framework.state.admin import StateAdmin
from synod.framework.state.bulk import CALLS, KEYS, Rows
from synod.tools.cli._output import print_error


async def move(store: str, admin: StateAdmin) -> tuple[object, str]:
    """Move a state to another store."""
    keys = await admin.move(store)
    location = await admin.locate()
    rows = admin.in_cell if store == "cell" else await admin.rows(location)
    done = "the data is already in" if keys is None else f"moved {await _contents(rows)} to"
    argument = "state=True" if store == "cell" else "the database's URL as state="
    if store != "cell":
        await _delete_original(admin)
    return {"store": store, "moved": keys}, f"{admin.name}: {done} {location}. Start the service with {argument}"


async def _delete_original(admin: StateAdmin) -> None:
    ready = f"{admin.name} is in PostgreSQL, and you can start it now"
    try:
        await admin.delete_original(partial(print_error, f"{ready}. Deleting the original from the cell"))
    except SynodError:
        print_error(
            f"{ready}, but the original is not completely deleted from the cell. To finish, repeat this command"
        )
        raise


async def _contents(rows: Rows) -> str:
    keys, calls = (await rows.usage(KEYS)).entries, (await rows.usage(CALLS)).entries
    return counted(keys, "record") + (f" and {counted(calls, 'pending task')}" if calls else "")


async def delete_state(admin: StateAdmin, *, yes: bool) -> tuple[object, str]:
    """Delete a whole state."""
    if not yes:
        location = await admin.locate()
        contents = await _contents(await admin.rows(location))
        raise UserError(
            f"this would delete {contents} of {admin.name} from {location}, which cannot be undone. "
            "Nothing was changed. To confirm, add --yes."
        )
    await admin.delete()
    return {"deleted": admin.name}, f"deleted the data of {admin.name}"


async def forget_database(admin: StateAdmin, *, yes: bool) -> tuple[object, str]:
    """Make the cell forget where a state is."""
    if not yes:
        raise UserError(
            f"{admin.name} would then start on any store, even an empty one. Nothing was changed. To confirm, add --yes."
        )
    await admin.forget_database()
    return {"forgotten": admin.name}, f"the cell has forgotten where the data of {admin.name} is"
