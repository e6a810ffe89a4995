"""The dashboard's buttons for jobs: run now, pause and resume. `synod.formats.jobs.control` decides what they do."""

import contextlib
import logging
from typing import Final

from synod.base import JOBS_PATH, NoNode, UserError, printable
from synod.core.tree import SUPER
from synod.formats.jobs import ACTIONS, MEMBERS, JobRecord, JobStatus, control
from synod.server._in_process_client import send_as_operator
from synod.server.page import AuthorizedView, DashboardState, job_document, job_named
from synod.wire import SetData
lazy from synod.server._host import Host

from ._page_actions import Document, Refused, because

logger = logging.getLogger("synod.server")

_LOGGED: Final = {
    "pause": "job: %s was paused by %s%s",
    "resume": "job: %s was resumed by %s%s",
    "run": "job: %s was started by %s%s",
}


async def control_job(host: Host, shared: DashboardState, asked: Document) -> Document:
    """Do the request's `action` to the job with its `app` and `name`, and return the job. It is below `chroot`, if there is one.

    Raises:
        Refused: there is no such job.
        NotApplied: the job's processes would not honor the action.
    """
    app, name, why, chroot = (str(asked.get(key, "")) for key in ("app", "name", "why", "chroot"))
    shown = f"{chroot}/{app}" if chroot else app
    action = next((one for one in ACTIONS if one == asked.get("action")), None)
    if action is None or not app or not name or "/" in app + name:
        raise UserError("the request needs the job's `app` and `name`, and an `action`: pause, resume or run")
    by = printable(asked["by"]) or "an operator"

    async def read() -> JobStatus:
        view = AuthorizedView(host.replica.tree, [(SUPER, b"")], None, host.corrected_ms())
        job = job_named(view.limited_to(chroot).inside(), app, name)
        if job is None:
            raise Refused(f"there is no job {shown}/{name}. Nothing was changed")
        return job

    async def write(job: JobStatus, record: JobRecord) -> None:
        await send_as_operator(host, SetData(chroot + job.path, record.encode(), job.version))
        with contextlib.suppress(NoNode):  # no process is up
            await send_as_operator(host, SetData(f"{chroot}{JOBS_PATH}/{app}/{MEMBERS}", b""))

    job = await control(action, read, write, by=by, why=why, now=host.corrected_ms() / 1_000)
    shared.results.forget()
    logger.warning(_LOGGED[action], printable(f"{shown}/{job.name}"), by, because(why))
    return job_document(job)
