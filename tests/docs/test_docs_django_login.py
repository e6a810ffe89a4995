"""The guide's recipe for logins works in a Django project without a database, and is as safe as the guide says."""

import subprocess
import sys

from _cells import clean_environment
from _docs import example, page
from _waiting import PATIENCE_S

GUIDE = page("guide/flask-and-django")
SETTINGS = """
SECRET_KEY = "for the test"
ALLOWED_HOSTS = ["testserver"]
ROOT_URLCONF = "library.urls"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]  # for speed
"""
TESTS = """
from django.contrib.auth.hashers import make_password
from django.test import Client
from library.service import app, users

ANN = {"email": "Ann@example.com", "password": "correct horse battery"}

def post(client, view, **fields):
    token = client.get("/accounts/csrf").json()["csrf_token"]
    return client.post(f"/accounts/{view}", fields, headers={"X-CSRFToken": token}).status_code

def who(key):
    return Client().get("/accounts/me", headers={"Cookie": f"sessionid={key}"}).json().get("email")

def key_of(client):
    return client.cookies["sessionid"].value

def test_logins(synod_cell):
    client = Client(enforce_csrf_checks=True)
    assert client.post("/accounts/sign_up", ANN).status_code == 403
    assert post(client, "sign_up", **ANN | {"password": "short"}) == 422
    assert post(client, "sign_up", **ANN) == 200
    assert post(client, "sign_up", **ANN | {"email": "ANN@example.com"}) == 409
    assert ANN["password"] not in repr(users.find())
    assert who(key := key_of(client)) == "ann@example.com"
    assert client.get("/accounts/log_out").status_code == 405
    assert post(client, "log_out") == 200
    assert who(key) is None

    for wrong in ({"password": "wrong horse battery"}, {"email": "bob@example.com"}, {"email": ""}):
        assert post(client, "log_in", **ANN | wrong) == 401
    session = client.session
    session["cart"] = ["emma"]
    session.save()
    client.cookies["sessionid"] = planted = session.session_key
    assert post(client, "log_in", **ANN) == 200
    assert (who(planted), who(key_of(client)), client.session["cart"]) == (None, "ann@example.com", ["emma"])

    @app.transaction
    def change_password():
        users.first().password_hash = make_password("another long password")

    change_password()
    assert who(key_of(client)) is None
    assert post(client, "sign_up", **ANN | {"email": "bob@example.com"}) == 200
    assert "cart" not in client.session
"""
COMMAND = """
import django
django.setup()
from synod.django.sessions import SessionStore
(session := SessionStore()).create()
assert session.exists(session.session_key)
"""


def test_the_recipe_for_logins_works(tmp_path, synod_cell):
    files = {
        "library/settings.py": example(GUIDE, "django-session-settings") + SETTINGS,
        "library/service.py": example(GUIDE, "django-service") + "\n" + example(GUIDE, "django-users"),
        "library/urls.py": example(GUIDE, "django-urls") + "\n" + example(GUIDE, "django-login-urls"),
        "library/accounts.py": example(GUIDE, "django-login"),
        "test_library.py": TESTS,
    }
    (tmp_path / "library").mkdir()
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    environment = clean_environment(
        PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", DJANGO_SETTINGS_MODULE="library.settings", SYNOD_CELL=synod_cell.hosts
    )
    for arguments in (["-m", "pytest", "-q", "--tb=short", "-p", "synod.testing"], ["-c", COMMAND]):
        done = subprocess.run(
            [sys.executable, *arguments],
            cwd=tmp_path,
            env=environment,
            capture_output=True,
            text=True,
            timeout=4 * PATIENCE_S,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
