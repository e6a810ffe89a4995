"""The URLs of hosted services and ORMs work, and no protection that they ask for is dropped silently."""

# ruff: noqa: F401, F811 -- imported fixtures

import contextlib
import subprocess
import traceback
from pathlib import Path
from urllib.parse import quote

import pytest
from psycopg.pq import Conninfo

import synod
from _abandoned_sockets import count_watched
from _waiting import wait_until
from framework.state.postgres.state_pgbouncer import pgbouncer
from framework.state.state_databases import server
from synod.framework.state.location import options_of
from synod.framework.state.postgres import Database
from synod.framework.state.postgres._postgres_url import DatabaseUrl
from synod.runtime.files import read_file

pytestmark = [pytest.mark.requires("postgres", "pgbouncer"), pytest.mark.slow]

HOSTED = "postgresql://postgres:hunter2@127.0.0.1:{port}/postgres?"
LOCAL = "postgresql://postgres:hunter2@/postgres?host={server}&"
VERIFYING = ["sslmode=require&channel_binding=require", "sslrootcert=system", "ssl=true", "sslaccept=strict"]


@pytest.fixture(scope="module")
def places(server):
    """The server's socket, and a pooler that demands TLS and a password."""
    for name in ("root", "other"):
        command = (
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=database "
            f"-addext subjectAltName=IP:127.0.0.1 -keyout {name}.key -out {name}.pem"
        )
        subprocess.run(command.split(), cwd=server, user=Path(server).stat().st_uid, check=True, capture_output=True)
    files = {"client_tls_key_file": f"{server}/root.key", "client_tls_cert_file": f"{server}/root.pem"}
    with pgbouncer(server, auth_type="scram-sha-256", client_tls_sslmode="require", **files) as port:
        yield {"server": server, "quoted": quote(server, safe=""), "port": port}


@pytest.fixture
def show(places, server, monkeypatch, tmp_path):
    """A function that connects, and returns a setting."""
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("SSL_CERT_FILE", f"{server}/root.pem")

    async def setting(url, name="statement_timeout"):
        try:
            with contextlib.closing(Database(options_of(url.format(**places), None).url)) as database:
                return (await database.read("SELECT current_setting($1)", name))[0][0]
        finally:  # asyncpg ends a rejected TLS connection in the background
            await wait_until(lambda: count_watched() == 0)

    return setting


@pytest.mark.parametrize(
    "url",
    [
        *(HOSTED + query for query in VERIFYING),
        HOSTED + "sslmode=require&supa=base-pooler.x&pgbouncer=true&connection_limit=1&pool_timeout=0",
        HOSTED + "sslmode=verify-full&sslrootcert={server}/root.pem",
        HOSTED + "sslaccept=strict&sslcert={server}/root.pem",
        HOSTED + "sslmode=no-verify&hostaddr=127.0.0.1",
        "postgres://ann@example:hunter2@127.0.0.1:{port}/postgres",
        "jdbc:postgresql://127.0.0.1:{port}/postgres?user=ann@example&password=hunter2&sslmode=require",
        "postgresql+asyncpg://postgres:hunter2@127.0.0.1:{port}/postgres?ssl=require&prepared_statement_cache_size=0",
        "postgresql+pg8000://postgres@/postgres?unix_sock={server}/.s.PGSQL.5432",
        "postgresql+psycopg2://postgres@/postgres?host={server}&host={server}/missing",
        "postgresql://postgres@{quoted}/postgres",
        "postgresql://postgres@{quoted}%2Fmissing/postgres?host={server}",
        LOCAL + "connect_timeout=10&channel_binding=prefer&keepalives=1&gssencmode=disable&client_encoding=auto&",
    ],
)
async def test_a_usual_url_works(show, url):
    assert await show(url) == "3s"


@pytest.mark.parametrize("base", [HOSTED, LOCAL])
@pytest.mark.parametrize(
    "query", ["search_path=a", "currentSchema=a", "options=-c%20search_path%3Da", "options=--search-path=a"]
)
async def test_settings_reach_the_server(show, base, query):
    assert await show(base + query, "search_path") == "a"


@pytest.mark.parametrize("query", VERIFYING)
async def test_an_untrusted_server_is_rejected(show, server, monkeypatch, query):
    monkeypatch.setenv("SSL_CERT_FILE", f"{server}/other.pem")
    with pytest.raises(synod.NotApplied, match=r"certificate verify failed.*sslrootcert"):
        await show(HOSTED + query)


async def test_a_root_certificate_is_checked_without_an_sslmode(show):
    assert not DatabaseUrl("postgresql://db/shop?sslrootcert=root.pem").only_prefers_tls()
    assert await show(HOSTED + "sslrootcert={server}/root.pem") == "3s"
    with pytest.raises(synod.NotApplied, match="certificate verify failed"):
        await show(HOSTED + "sslrootcert={server}/other.pem")


@pytest.mark.parametrize(
    ("url", "why"),
    [
        (HOSTED + "sslmode=verify-full", "root certificate file .* Set sslrootcert"),
        (HOSTED + "sslmode=verify-ca&sslrootcert={server}/missing", "Cannot read sslrootcert="),
        (HOSTED + "sslmode=disable&sslrootcert=system", "contradicts"),
        (HOSTED + "sslmode=sure", "must be one of"),
        (HOSTED + "gssencmode=require", "does not support what gssencmode"),
        (HOSTED + "require_auth=scram-sha-256", "does not support what require_auth"),
        (HOSTED + "ssl_mode=require", "does not support a parameter.*ssl_mode"),
        (LOCAL + "ssl_mode=require", "does not support a parameter.*ssl_mode"),
        (HOSTED + "password=x&hunter2", "not valid"),
        (HOSTED + "password=x#y&sslmode=verify-full", "not valid"),
        (HOSTED.replace("hunter2", "hunter22"), "authentication failed"),
    ],
)
async def test_an_error_has_the_reason_and_no_password(show, url, why):
    with pytest.raises(synod.NotApplied, match=why) as caught:
        await show(url)
    assert "hunter2" not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize("part", [slice(200), slice(1, None)], ids=["cut off", "a dash is missing"])
async def test_a_damaged_root_certificate_is_named(show, server, tmp_path, part):
    path = tmp_path / "roots.pem"
    other, root = (read_file(f"{server}/{name}.pem") for name in ("other", "root"))
    path.write_bytes(other + root[part])
    with pytest.raises(synod.NotApplied, match=r"sslrootcert=.*roots\.pem is undamaged"):
        await show(f"{HOSTED}sslrootcert={path}")


async def test_a_protection_that_is_replaced_or_has_no_effect_is_logged(show, monkeypatch, caplog):
    monkeypatch.setenv("PGGSSENCMODE", "require")
    await show(HOSTED + "channel_binding=require")
    await show(HOSTED + "sslmode=prefer&sslrootcert={server}/root.pem")
    for text in ("PGGSSENCMODE", "channel_binding=require", "no effect in this sslmode"):
        assert text in caplog.text


def test_no_parameter_of_libpq_is_taken_for_a_setting():
    for option in Conninfo.get_defaults():
        with contextlib.suppress(synod.UserError):
            assert DatabaseUrl(f"postgresql:///shop?{option.keyword.decode()}=1").settings == {}


@pytest.mark.parametrize("user", ["plus", "space"])
async def test_a_plus_sign_in_a_password_has_both_readings(show, user):
    url = "postgresql://127.0.0.1:{port}/postgres?user=" + user
    with pytest.raises(synod.SynodError, match="authentication failed"):
        await show(url + "&password=a+c")
    assert await show(url + "&password=a+b") == "3s"


async def test_each_host_has_its_own_password_and_certificate(show, tmp_path):
    (passfile := tmp_path / "passwords").write_text("localhost:*:*:*:wrong\n127.0.0.1:*:*:*:hunter2\n")
    passfile.chmod(0o600)
    url = f"postgresql://postgres@localhost:{{port}},127.0.0.1:{{port}}/postgres?passfile={passfile}"
    assert await show(url) == "3s"
    assert await show(url + "&password=hunter2&sslrootcert=system") == "3s"
    with pytest.raises(synod.Unavailable, match="certificate is not valid for 'localhost'"):
        await show(url.replace("127.0.0.1:", "localhost:") + "&sslrootcert=system")


async def test_statement_pooling_is_refused_with_its_cure(show, server):
    with (
        pgbouncer(server, pool_mode="statement") as port,
        pytest.raises(synod.SynodError, match="pool_mode to transaction"),
    ):
        await show(f"postgresql://postgres@127.0.0.1:{port}/postgres")
