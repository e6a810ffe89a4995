"""The cell and the login of a client: from arguments, else from variables, else from `client.toml`."""

import asyncio
import contextlib
import gc
import socket
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import synod
from _certificates import replica_files
from _tls import user_files
from synod.base import ConfigError, NoAuth
from synod.client import CREATOR_ACL, Cell
from synod.client._internal import credentials_file, find_credentials
from synod.server import event_loop
from synod.service import AsyncDistributedSystem, DistributedSystem, Request

PROD = "db1.example.com:2181,db2.example.com:2181"


@pytest.fixture
def login(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The user's `client.toml`, which names a cell and its CA."""
    path = tmp_path / "client.toml"
    user_files(tmp_path)
    write(path, cell=PROD, ca="ca.pem")
    monkeypatch.setenv("SYNOD_CONFIG", str(path))
    return path


def write(path: Path, **settings: str) -> None:
    path.write_text("".join(f'{key} = """\n{value}"""\n' for key, value in settings.items()))
    path.chmod(0o600)


def test_without_file_and_variables_there_is_no_login() -> None:
    """Programs without `client.toml` and variables connect without TLS and credentials."""
    found = find_credentials("db1.example.com:2181")
    assert (found.hosts, found.tls(), found.auth(has_tls=False)) == ("db1.example.com:2181", None, [])
    assert find_credentials().hosts is None
    with pytest.raises(
        ConfigError, match=r"no cell is configured. Set SYNOD_CELL or SYNOD_CONFIG, or pass the addresses"
    ):
        synod.connect()


def test_arguments_override_variables_and_variables_override_the_file(
    login: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each setting is overridden on its own: another address keeps the login."""
    assert find_credentials().hosts == PROD
    monkeypatch.setenv("SYNOD_CELL", "db3.example.com")
    assert find_credentials().hosts == "db3.example.com"
    found = find_credentials("db4.example.com")
    assert (found.hosts, found.has_tls) == ("db4.example.com", True)
    monkeypatch.setenv("SYNOD_CA", "/nowhere/ca.pem")
    with pytest.raises(ConfigError, match=r"/nowhere/ca.pem cannot be read"):
        find_credentials()
    assert synod.connect(tls=False, hosts="db5.example.com").hosts[0].host == "db5.example.com"


def test_the_variable_can_ask_for_a_cell_inside_the_process(login: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients use the in-process cell then, and never the cell or the TLS settings of the file."""
    monkeypatch.setenv("SYNOD_CELL", "local")
    assert find_credentials().hosts is None
    with DistributedSystem([lambda request: request.key]) as system:
        assert system.process_request(Request("write", "sku-17")).value == "sku-17"
    assert synod.connect().is_in_process


def test_the_file_is_found_in_the_users_configuration(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is in the usual directory, and SYNOD_CONFIG names another one."""
    monkeypatch.delenv("XDG_CONFIG_HOME")
    monkeypatch.setenv("HOME", str(tmp_path))
    assert credentials_file() is None
    path = tmp_path / ".config" / "synod" / "client.toml"
    path.parent.mkdir(parents=True)
    write(path, cell=PROD)
    assert credentials_file() == path
    assert find_credentials().hosts == PROD
    monkeypatch.setenv("SYNOD_CONFIG", "/nowhere/client.toml")
    with pytest.raises(ConfigError, match=r"/nowhere/client.toml cannot be read"):
        find_credentials()


def test_paths_are_relative_to_the_file_and_pem_needs_none(login: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One file can hold the whole login, and can be used from any directory."""
    monkeypatch.chdir("/")
    write(login, cell=PROD, ca="ca.pem", cert="app.pem", key="app.key")
    validity = find_credentials().validity
    assert validity is not None
    write(login, cell=PROD, **{key: (login.parent / f).read_text() for key, f in PEM.items()})
    for path in PEM.values():
        (login.parent / path).unlink()
    assert find_credentials().validity == validity


PEM = {"ca": "ca.pem", "cert": "app.pem", "key": "app.key"}


def test_secrets_that_every_user_can_read_are_refused(login: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds for the file itself, for its key file, and for the file with a token."""
    login.chmod(0o644)
    assert find_credentials().has_tls, "a file without secrets may be readable by all"
    write(login, cell=PROD, ca="ca.pem", cert="app.pem", key="app.key")
    secrets = {login.parent / "app.key": {}, login: {"key": (login.parent / "app.key").read_text()}}
    for path, inline in secrets.items():
        write(login, cell=PROD, ca="ca.pem", cert="app.pem", **{"key": "app.key", **inline})
        path.chmod(0o644)
        with pytest.raises(ConfigError, match=rf"every user can read {path}.*\. Run `chmod 600 {path}`"):
            find_credentials()
        path.chmod(0o600)
    token = login.parent / "token"
    token.write_text("secret\n")
    token.chmod(0o644)
    monkeypatch.setenv("SYNOD_TOKEN_FILE", str(token))
    with pytest.raises(ConfigError, match="every user can read"):
        find_credentials()
    write(login, cell=PROD, user="app", token="secret")
    login.chmod(0o644)
    monkeypatch.delenv("SYNOD_TOKEN_FILE")
    with pytest.raises(ConfigError, match="every user can read"):
        find_credentials()


def test_a_token_does_not_cross_the_network_in_plain_text(login: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is sent only over TLS, or to an address on the same machine."""
    token = login.parent / "token"
    token.write_text("secret\n")
    token.chmod(0o600)
    monkeypatch.setenv("SYNOD_USER", "app")
    monkeypatch.setenv("SYNOD_TOKEN_FILE", str(token))
    assert synod.connect()._login.auth == [("digest", b"app:secret")]
    write(login, cell=PROD)
    with pytest.raises(ConfigError, match="refusing to send the token of app over an unencrypted connection"):
        synod.connect()
    write(login, cell="127.0.0.1:4181")
    assert synod.connect()._login.auth == [("digest", b"app:secret")]
    assert synod.connect(auth=[("digest", "other:x")])._login.auth == [("digest", b"other:x")]


def test_a_cell_on_this_machine_that_the_login_does_not_name_is_another_one(login: Path) -> None:
    """A user with a login for production can still develop and test against a local cell without certificates."""
    for hosts in ("127.0.0.1:4181", "localhost:4181,127.0.0.1:4182", "[::1]:4181"):
        assert find_credentials(hosts).has_tls is False
    for hosts in ("10.0.0.9:2181", "127.0.0.1:4181,db9.example.com"):
        assert find_credentials(hosts).has_tls is True
    write(login, cell="localhost:4181", ca="ca.pem")
    assert find_credentials("127.0.0.1:4181").has_tls is True, "the login names this cell"
    assert find_credentials("127.0.0.1:4182").has_tls is False


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ('sell = "x"', "unknown key sell. Valid keys are cell, ca, cert, key, user, token"),
        ("cell = 3", "cell must be a string, got 3"),
        ("cell", "is not valid TOML"),
        ('ca = "ca.pem"\ncert = "app.pem"', "`cert` in .*client.toml is set, but `key` is missing"),
        ('cert = "app.pem"\nkey = "app.key"', "`cert` in .*client.toml is set, but `ca` is missing"),
        ('user = "app"', "`user` in .*client.toml is set, but `token` is missing"),
        ('ca = "app.key"', "app.key has no certificate"),
    ],
)
def test_an_error_in_the_login_names_its_place(login: Path, text: str, sentence: str) -> None:
    """The error message names the file and the key, so that the user can correct it."""
    login.write_text(text)
    with pytest.raises(ConfigError, match=sentence):
        synod.connect("db1.example.com")


# -- over a real socket ------------------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def replica(tmp_path: Path, **how: object) -> AsyncIterator[tuple[int, asyncio.Queue[str]]]:
    """Serve TLS on a port; yields the port and the certificates that clients present."""
    files = replica_files(tmp_path / "replica", **how)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert, files.key)
    context.load_verify_locations(files.ca)
    context.verify_mode = ssl.CERT_OPTIONAL
    shown: asyncio.Queue[str] = asyncio.Queue()

    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        shown.put_nowait(str(writer.get_extra_info("peercert")))
        await reader.read(1)  # the client has verified the certificate, and begins the handshake
        writer.close()

    async with await asyncio.start_server(accept, "0.0.0.0", 0, ssl=context) as server:
        yield server.sockets[0].getsockname()[1], shown


async def why_refused(cell: Cell) -> str:
    with pytest.raises(synod.Unavailable) as refused:
        await cell.start()
    return str(refused.value)


async def test_the_name_of_each_host_is_checked(login: Path) -> None:
    """A certificate is valid only for its own machine; else a stolen one could be used to pose as any replica."""
    async with replica(login.parent) as (port, shown):
        write(login, cell=f"127.0.0.1:{port},127.0.0.2:{port}", ca="ca.pem")
        why = await why_refused(synod.connect(f"127.0.0.2:{port}", timeout=0.5))
        assert "for another name" in why
        assert "not valid for '127.0.0.2'" in why
        assert shown.empty()
        await why_refused(synod.connect(f"127.0.0.1:{port}", timeout=0.5))
        assert not shown.empty()


async def test_another_ca_is_refused(login: Path) -> None:
    """A server without a certificate from the cell's CA gets nothing from the client."""
    async with replica(login.parent, signer="other") as (port, shown):
        write(login, cell=f"127.0.0.1:{port}", ca="ca.pem")
        assert "the replica has a certificate that ca.pem did not sign" in await why_refused(synod.connect(timeout=0.5))
        assert shown.empty()


async def test_a_plain_text_client_gets_a_hint_about_tls() -> None:
    """A port that accepts only TLS closes a plain-text connection without an answer: the client's error explains it."""

    async def hang_up(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.close()

    async with await asyncio.start_server(hang_up, "127.0.0.1", 0) as server:
        cell = synod.connect(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", timeout=0.5)
        assert "Does it use TLS? Then set SYNOD_CONFIG to your client.toml, or SYNOD_SECRET." in await why_refused(cell)


def test_giving_up_in_the_middle_of_a_handshake_logs_nothing() -> None:
    """A client closes a connection that takes too long, in whatever state that is."""
    logged: list[str] = []

    async def give_up_after(turns: int) -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context["message"]))
        with socket.create_server(("127.0.0.1", 0)) as server:
            server.setblocking(False)
            address = f"127.0.0.1:{server.getsockname()[1]}"
            cell = synod.connect(address, tls=ssl.create_default_context())
            starting = asyncio.ensure_future(cell.start())
            for _ in range(turns):
                await asyncio.sleep(0)
                with contextlib.suppress(BlockingIOError):
                    server.accept()[0].close()
            await cell.close()
            await asyncio.wait([starting])
            with contextlib.suppress(synod.SynodError):
                starting.result()
            del starting, cell
        gc.collect()

    with asyncio.Runner(loop_factory=event_loop()) as runner:
        for turns in range(12):
            runner.run(give_up_after(turns))
    assert logged == []


async def test_a_renewed_login_is_used_without_a_restart(login: Path) -> None:
    """Each new connection uses the present content of the files."""
    async with replica(login.parent) as (port, shown):
        write(login, cell=f"127.0.0.1:{port}", ca="ca.pem", cert="app.pem", key="app.key")
        cell = synod.connect(timeout=30)
        starting = asyncio.ensure_future(cell.start())
        assert "('commonName', 'app')" in await shown.get()
        other = user_files(login.parent / "other", "renewed")
        other.cert.replace(login.parent / "app.pem")
        other.key.replace(login.parent / "app.key")
        while "('commonName', 'renewed')" not in await shown.get():
            pass
        starting.cancel()
        await asyncio.wait([starting])
        await cell.close()


async def test_a_renewed_token_is_used_without_a_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The cell accepts two tokens of a user, so a program that kept its first one would stop at the second renewal."""
    path = tmp_path / "client.toml"
    monkeypatch.setenv("SYNOD_CONFIG", str(path))
    with synod.local() as local:
        async with local.connect(auth=[("digest", "app:second")]) as owner:
            await owner.create("/second", b"", acl=CREATOR_ACL)
        write(path, cell=local.hosts, user="app", token="first")
        async with synod.connect() as cell:
            with pytest.raises(NoAuth):
                await cell.get("/second")
            for text in (
                f'cell = "{local.hosts}"',
                "half of it =",
                f'cell = "{local.hosts}"\nuser = "app"\ntoken = "second"',
            ):
                path.write_text(text)
                local.cut(cell.session_id)
                await cell.get("/")
            assert await cell.get("/second")


async def test_a_program_follows_the_cell_of_its_renewed_login(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """All replicas may have moved since it was started."""
    path = tmp_path / "client.toml"
    monkeypatch.setenv("SYNOD_CONFIG", str(path))
    with synod.local() as before, synod.local() as after:
        write(path, cell=before.hosts)
        async with after.connect() as there:
            await there.create("/moved")
        async with synod.connect(timeout=60) as cell:
            write(path, cell=after.hosts)
            before.cut(seconds=1_000)
            while await cell.exists("/moved") is None:
                pass


def test_a_login_that_is_half_copied_does_not_replace_the_one_that_works(login: Path) -> None:
    """Two files cannot be replaced at the same moment, and a client may connect in between."""
    write(login, cell=PROD, ca="ca.pem", cert="app.pem", key="app.key")
    found = find_credentials()
    works = found.tls()
    assert found.tls() is works, "the files have not changed"
    other = user_files(login.parent / "other", "renewed")
    other.cert.replace(login.parent / "app.pem")
    assert found.tls() is works
    other.key.replace(login.parent / "app.key")
    renewed = found.tls()
    assert renewed is not works
    write(login, cell=PROD, **{key: (login.parent / f).read_text() for key, f in PEM.items()})
    inline = found.tls()
    assert inline is not renewed, "a login in one file changes with that file"
    login.write_text("half")
    assert found.tls() is inline


def test_the_authorities_of_a_login_hold_no_key(login: Path) -> None:
    """`synod user add` copies them into the login of another user, and one file may hold all three."""
    texts = {key: (login.parent / name).read_text() for key, name in PEM.items()}
    both = "subject=O = M\\C3\\BCller\n" + texts["key"] + texts["cert"] + texts["ca"]
    (login.parent / "all.pem").write_text(both)
    (login.parent / "all.pem").chmod(0o600)
    write(login, cell=PROD, ca="all.pem", cert="all.pem", key="all.pem")
    assert find_credentials().authorities == texts["cert"] + texts["ca"]


def test_a_login_is_used_once_its_mode_is_corrected(login: Path) -> None:
    """A copy often makes a file that every user can read, and `chmod` follows."""
    write(login, cell=PROD, **{key: (login.parent / f).read_text() for key, f in PEM.items()})
    found = find_credentials()
    works = found.tls()
    user_files(login.parent, "renewed")
    write(login, cell=PROD, **{key: (login.parent / f.replace("app", "renewed")).read_text() for key, f in PEM.items()})
    login.chmod(0o644)
    assert found.tls() is works
    login.chmod(0o600)
    assert found.tls() is not works


@pytest.mark.parametrize("emptied", ["client.toml", "token"])
def test_an_empty_file_takes_neither_tls_nor_the_token_away(login: Path, monkeypatch, emptied: str) -> None:
    """A shell empties a file before the command runs that writes it. The token must never go out in plain text."""
    token = login.parent / "token"
    token.write_text("secret")
    token.chmod(0o600)
    monkeypatch.setenv("SYNOD_USER", "app")
    monkeypatch.setenv("SYNOD_TOKEN_FILE", str(token))
    found = find_credentials()
    (login.parent / emptied).write_text("")
    for _ in range(3):
        found.renew()
        assert found.tls() is not None
        assert found.auth(has_tls=True) == [("digest", "app:secret")]


def test_systems_use_the_cell_that_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise locks of two machines would not exclude each other; without a named cell, each process has its own."""
    with synod.local() as cell:
        with DistributedSystem([str]) as system:
            assert system.get_lock("a")
        assert not cell.exists("/locks")
        monkeypatch.setenv("SYNOD_CELL", cell.hosts)
        with DistributedSystem([str]) as system:
            assert system.get_lock("a")
            assert cell.exists("/locks")

            async def lock() -> object:
                async with AsyncDistributedSystem([str]) as twin:
                    return await twin.get_lock("a", 0)

            assert asyncio.run(lock()) is None, "both systems use the same cell"


def test_a_cell_in_this_process_needs_no_login(login: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It works in a container whose variables name a login for another cell."""
    monkeypatch.delenv("SYNOD_CONFIG")
    monkeypatch.setenv("SYNOD_CA", str(login.parent / "ca.pem"))
    with synod.local() as cell:
        assert cell.exists("/") is not None
    with DistributedSystem([str]) as system:
        assert system.get_lock("a")
