"""PostgreSQL fails over under Patroni, with the files of `deploy/patroni` and a `--join` cell as its ZooKeeper.

The machines a, b and c run the cell and the service, and p, q and r run PostgreSQL. Each is a network namespace. Under
transfers, the standbys stop receiving, and then the primary loses power: no FIN or RST leaves it.

The shipped files are used with this run's paths. Two variants change one setting each. The asynchronous variant must
lose writes, which shows that the audit can fail.
"""

import asyncio
import json
import os
import re
import secrets
import shutil
import subprocess
import sys
import time
import tomllib
from pathlib import Path
from typing import Final, NamedTuple

from bench._join_machines import LAPTOP, Cluster, Machine, cluster_of, until
from patroni_callers import ACCOUNTS, Callers
from supervised import Failed, told

from synod.tools.torment._namespaces import why_no_namespaces

SHIPPED: Final = Path(__file__).parents[2] / "deploy" / "patroni"
CELL: Final = "abc"

AS_POSTGRES: Final = ("setpriv", "--reuid=postgres", "--regid=postgres", "--init-groups", "--pdeathsig=KILL")
CONTAINED: Final = ("unshare", "--pid", "--ipc", "--mount-proc", "--kill-child")
"""PostgreSQL detaches from Patroni. In these namespaces, it and its shared memory still end with Patroni."""

PROMOTED: Final = "database system is ready to accept connections"
STREAMING: Final = "started streaming WAL from primary"


class Variant(NamedTuple):
    """The database servers, the settings that differ from the shipped ones, and whether writes must be lost."""

    servers: str
    settings: dict[str, bool]
    loses_writes: bool = False


VARIANTS: Final = {
    "patroni": Variant("pq", {}),
    "patroni-strict": Variant("pqr", {"synchronous_mode_strict": True}),
    "patroni-async": Variant("pq", {"synchronous_mode": False}, loses_writes=True),
}


def postgresql_programs() -> Path | None:
    """Return the directory of the newest PostgreSQL server."""
    found = Path("/usr/lib/postgresql").glob("*/bin/pg_rewind")
    return max((one.parent for one in found), key=lambda one: float(one.parent.name), default=None)


def why_not() -> str | None:
    """Return what this machine lacks; None if nothing."""
    if postgresql_programs() is None or shutil.which("openssl") is None:
        return "it needs PostgreSQL and openssl (Debian: apt-get install postgresql openssl)"
    return why_no_namespaces()


async def output_of(machine: Machine, *command: object, variables: dict[str, str] | None = None) -> str | None:
    """Run a program on a machine. Return its output, or None if it fails."""
    output = machine.directory / "output"
    output.unlink(missing_ok=True)
    process = machine.launch(command, variables or {}, output, program=())
    await until(lambda: process.poll() is not None, f"the end of {command}")
    return None if process.returncode else output.read_text().strip()


async def must(machine: Machine, *command: object, variables: dict[str, str] | None = None) -> str:
    """Run a program that must succeed, and return its output."""
    printed = await output_of(machine, *command, variables=variables)
    if printed is None:
        raise Failed(f"{command} failed; see {machine.log}")
    return printed


class Server:
    """A database server, installed from the directory that prepare.py has written."""

    def __init__(self, machine: Machine, programs: Path, prepared: Path, settings: dict[str, bool]) -> None:
        self.machine, self.name = machine, machine.name
        self._programs = programs
        self._home = machine.directory / "postgres"
        self._config = self._home / "etc"
        shutil.copytree(prepared, self._config)
        shipped = self._config / "patroni.yml"
        shipped.write_text(self._with_own_paths(shipped.read_text()))
        # A killed server would leave its default kind of shared memory behind in /dev/shm.
        own = {"bootstrap": {"dcs": settings}, "postgresql": {"parameters": {"dynamic_shared_memory_type": "sysv"}}}
        (self._config / "variant.yml").write_text(json.dumps(own))
        for path in (self._home, *self._home.rglob("*")):
            shutil.chown(path, "postgres", "postgres")
        unit = self._with_own_paths((SHIPPED / "patroni.service").read_text()).replace("%H", self.name)
        self._variables = {"HOME": str(self._home), **dict(re.findall(r"^Environment=(\w+)=(.*)", unit, re.MULTILINE))}

    def _with_own_paths(self, text: str) -> str:
        text = re.sub(r"/usr/lib/postgresql/\d+/bin", str(postgresql_programs()), text)
        return re.sub("/var/lib/postgresql|/run/postgresql", str(self._home), text).replace(
            "/etc/patroni", str(self._config)
        )

    def start(self) -> None:
        """Start Patroni."""
        program = (*CONTAINED, *AS_POSTGRES, str(self._programs / "patroni"))
        self.machine.process = self.machine.launch([self._config], self._variables, self.machine.log, program=program)

    def has_logged(self, text: str) -> bool:
        """Whether Patroni or PostgreSQL has logged this text."""
        assert self.machine.process is not None
        if self.machine.process.poll() is not None:
            raise Failed(f"Patroni has exited on {self.name}; see {self.machine.log}")
        return text in self.machine.log.read_text()

    async def roles(self) -> dict[str, str]:
        """Return the role of each running server, according to patronictl."""
        command = (*AS_POSTGRES, self._programs / "patronictl", "-c", self._config, "list", "--format", "json")
        members = json.loads(await must(self.machine, *command, variables=self._variables))
        return {one["Member"]: one["Role"] for one in members if one["State"] in ("running", "streaming")}

    async def sql(self, statements: str) -> str:
        """Run SQL as the superuser, and return the result."""
        script = self._home / "script.sql"
        script.touch(0o600)
        script.write_text(statements)
        shutil.chown(script, "postgres")
        psql = ("psql", "-XAt", "-v", "ON_ERROR_STOP=1", "-h", self._home, "-f", script)
        return await must(self.machine, *AS_POSTGRES, *psql, variables=self._variables)

    async def stop_receiving(self, primary: Server) -> None:
        """Drop what the primary's PostgreSQL sends, so that this standby lags."""
        chain = "add chain ip synod lag { type filter hook input priority 0; }"
        rule = f"add rule ip synod lag ip saddr {primary.machine.address} tcp sport 5432 drop"
        await must(self.machine, "nft", f"{chain}; {rule}")

    async def receive_again(self) -> None:
        """Undo `stop_receiving`."""
        await must(self.machine, "nft", "flush chain ip synod lag")


async def start_database(cluster: Cluster, programs: Path, variant: Variant) -> list[Server]:
    """Follow the manual's steps, and put the URL into `DATABASE_URL`. Return the servers, the primary first."""
    laptop = cluster[LAPTOP]
    if await cluster.synod("user", "add", "patroni", "--below", "/patroni", cell=CELL) is None:
        raise Failed(f"cannot add the user; see {laptop.log}")
    await must(laptop, sys.executable, SHIPPED / "prepare.py", "patroni.toml", *variant.servers)
    prepared = laptop.directory / "patroni"
    servers = [Server(cluster[name], programs, prepared, variant.settings) for name in variant.servers]
    primary, *standbys = servers
    primary.start()
    await until(lambda: primary.has_logged("trying to bootstrap a new cluster"), "the first primary", every_s=0.5)
    for standby in standbys:
        standby.start()
    await until(lambda: primary.has_logged("the leader with the lock"), "the new database", every_s=0.5)
    await until(lambda: all(one.has_logged(STREAMING) for one in standbys), "the standbys", every_s=0.5)
    if not variant.loses_writes:
        await until(lambda: primary.has_logged("standby status assigned"), "a synchronous standby", every_s=0.5)
    password = secrets.token_hex(16)
    await primary.sql(f"CREATE ROLE bank LOGIN PASSWORD '{password}'; CREATE DATABASE bank OWNER bank;")
    tls = f"sslmode=verify-full&sslrootcert={prepared / 'db.crt'}"
    os.environ["DATABASE_URL"] = f"postgresql://bank:{password}@{','.join(variant.servers)}/bank?{tls}"
    return servers


async def check_protection(cluster: Cluster, primary: Server) -> None:
    """Check that Patroni and applications cannot change each other's znodes, and that PostgreSQL requires TLS."""
    laptop = cluster[LAPTOP]
    await cluster.synod("user", "add", "application", cell=CELL)
    synod = (sys.executable, "-m", "synod")
    await must(laptop, *synod, "create", "/own", variables={"SYNOD_CONFIG": "application.toml"})
    for user, *command in (
        ("application", "set", "/patroni/shop/config", "{}"),
        ("application", "rm", "/patroni/shop/leader"),
        ("application", "create", "/patroni/shop/failover"),
        ("patroni", "set", "/own", "changed"),
    ):
        laptop.log.write_text("")
        printed = await output_of(laptop, *synod, *command, variables={"SYNOD_CONFIG": f"{user}.toml"})
        if printed is not None or not re.search("ACL|may only", laptop.log.read_text()):
            raise Failed(f"{user} was not refused `synod {' '.join(command)}`; see {laptop.log}")
    await output_of(laptop, "psql", "-w", f"host={primary.name} user=bank sslmode=disable", "-c", "")
    if "no pg_hba.conf entry" not in laptop.log.read_text():
        raise Failed(f"PostgreSQL did not refuse plaintext; see {laptop.log}")
    token = tomllib.loads((laptop.directory / "patroni.toml").read_text())["token"]
    if token in primary.machine.log.read_text():
        raise Failed("Patroni has logged its token")


async def fail_over(cluster: Cluster, servers: list[Server], callers: Callers) -> None:
    """Cut the primary's power while its standbys lag, and restore it once all callers have resumed."""
    primary, *standbys = servers
    for standby in standbys:
        await standby.stop_receiving(primary)
    before = len(callers.acknowledged)

    async def has_unreplicated_commits() -> bool:
        waiting = await primary.sql("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'")
        return waiting != "0" or len(callers.acknowledged) > before + 2 * len(ACCOUNTS)

    await until(has_unreplicated_commits, "commits that no standby has")
    with cluster.cable_cut(primary.name):
        cut_at = time.monotonic()
        primary.machine.kill()
        told(f"{primary.name} has lost power after {len(callers.acknowledged)} transfers")
        for standby in standbys:
            await standby.receive_again()
        await until(lambda: any(one.has_logged(PROMOTED) for one in standbys), "the promotion")
        promoted_at = time.monotonic()
        await callers.progress(20)
    resumed = {source: at - promoted_at for at, source in reversed(callers.acknowledged_at) if at > promoted_at}
    told(f"from the cut to the promotion: {promoted_at - cut_at:.1f} s")
    told(
        f"from the promotion to the first acknowledged write: {min(resumed.values()):.1f} s, "
        f"and to that of the last caller: {max(resumed.values()):.1f} s"
    )
    primary.start()


async def _run(programs: Path, directory: Path, variant: Variant) -> None:
    app = Path(__file__).with_name("patroni_bank.py").read_text()
    async with cluster_of(directory, CELL + variant.servers, app) as cluster:
        cluster.start(CELL, CELL, "--instances", 0)
        await cluster.voters_are(CELL)
        servers = await start_database(cluster, programs, variant)
        await check_protection(cluster, servers[0])
        told("Patroni runs; restarting the cell's machines with the service, one at a time")
        await cluster.deploy(CELL, CELL, "--instances", 1)
        callers = Callers(cluster.balancer)
        async with callers.calling():
            await callers.progress(20)
            roles = await servers[0].roles()
            if roles.get(servers[0].name) != "Leader" or ("Sync Standby" in roles.values()) == variant.loses_writes:
                raise Failed(f"the roles after the restart of the cell are {roles}")
            await fail_over(cluster, servers, callers)
        broken = await callers.audit()
        told(f"audit of {len(callers.acknowledged)} transfers: {broken or 'passed'}; retries: {dict(callers.retries)}")
        if variant.loses_writes and "lost transfers" not in broken:
            raise Failed("the audit has not noticed the writes that an asynchronous standby loses")
        if broken and not variant.loses_writes:
            raise Failed(f"the audit has found {broken}")
        await until(lambda: servers[0].has_logged(STREAMING), "the former primary as a standby", every_s=0.5)
        told(f"{servers[0].name} is a standby again")


def run(programs: Path, directory: Path, variant: str) -> None:
    """Run one of `VARIANTS` with the Patroni in `programs`.

    Raises:
        Failed: the recipe did not do what the manual promises.
    """
    directory.chmod(0o711)  # PostgreSQL does not run as root
    if subprocess.run([*AS_POSTGRES, programs / "patroni", "--version"], cwd=directory, check=False).returncode:
        raise Failed(f"the user postgres cannot run {programs}/patroni. Use a clone and a Python that it can read.")
    try:
        asyncio.run(_run(programs, directory, VARIANTS[variant]))
    except* (Failed, TimeoutError) as errors:
        raise Failed("; ".join(map(str, errors.exceptions))) from errors
