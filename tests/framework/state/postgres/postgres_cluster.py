"""PostgreSQL servers that replicate, and a route to a server that can go silent."""

import asyncio
import contextlib
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from client.client_systems import wait_until
from framework.state.state_databases import sql
from framework.stores import postgres_server


class Server:
    """A server on a Unix socket, with the superuser `postgres` and the ordinary role `shop`."""

    def __init__(self, stack, primary=None):
        self.stack, self.user = stack, postgres_server.user()
        self.host = stack.enter_context(tempfile.TemporaryDirectory(prefix="synod-postgres-"))
        if self.user is not None:
            shutil.chown(self.host, self.user)
        if primary is None:
            self.run("initdb", "--no-sync", "--auth=trust", "--username=postgres", "--encoding=UTF8")
        else:
            self.run("pg_basebackup", "-R", "--no-sync", "--checkpoint=fast", "-h", primary.host, "-U", "postgres")
        with Path(self.host, "data/postgresql.conf").open("a") as file:
            file.write(f"listen_addresses = ''\nunix_socket_directories = '{self.host}'\n")
            file.write("fsync = off\nautovacuum = off\nshared_buffers = 16MB\n")
        self.run("pg_ctl", "start", "-l", "log")
        stack.callback(self.run, "pg_ctl", "stop", "-m", "immediate", check=False)
        if primary is None:
            self.sql("CREATE ROLE shop LOGIN; GRANT ALL ON SCHEMA public TO shop")

    def run(self, program, *arguments, check=True):
        command = [postgres_server.programs() / program, "-D", f"{self.host}/data", *arguments]
        subprocess.run(command, user=self.user, cwd=self.host, env={"LC_ALL": "C"}, check=check, capture_output=True)

    def sql(self, statement):
        return sql(f"postgresql://postgres@/postgres?host={self.host}", statement)

    async def set(self, name, value):
        self.sql(f"ALTER SYSTEM SET {name} = '{value}'")
        self.sql("SELECT pg_reload_conf()")
        await wait_until(lambda: self.sql(f"SHOW {name}") == [(value,)], f"the new {name}")

    async def standby(self, *, is_synchronous):
        standby = Server(self.stack, self)
        if is_synchronous:
            await self.set("synchronous_standby_names", "*")
        state = ("sync" if is_synchronous else "async",)
        query = "SELECT sync_state FROM pg_stat_replication WHERE state = 'streaming'"
        await wait_until(lambda: state in self.sql(query), "the standby")
        return standby

    def sessions(self, condition="true"):
        return self.sql(f"SELECT count(*) FROM pg_stat_activity WHERE usename = 'shop' AND {condition}")[0][0]


@pytest.fixture
def primary():
    with contextlib.ExitStack() as stack:
        yield Server(stack)


def url_of(*servers):
    return f"postgresql://shop@/postgres?host={','.join(server.host for server in servers)}"


class Route:
    """Leads to a server. While it `is_silent`, it forwards nothing and resets no connection."""

    def __init__(self, server, host):
        self.server, self.host, self.is_silent = server, str(host), False

    async def forward(self, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(65536):
                if not self.is_silent:
                    writer.write(data)

    async def serve(self, reader, writer):
        back_reader, back_writer = await asyncio.open_unix_connection(f"{self.server.host}/.s.PGSQL.5432")
        await asyncio.gather(self.forward(reader, back_writer), self.forward(back_reader, writer))


@pytest.fixture
async def route(primary, tmp_path_factory):
    route = Route(primary, tmp_path_factory.mktemp("route"))
    with contextlib.closing(await asyncio.start_unix_server(route.serve, f"{route.host}/.s.PGSQL.5432")):
        yield route
