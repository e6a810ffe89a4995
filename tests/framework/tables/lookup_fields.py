"""Fields whose validators change a value. A row has a name, the field's type, and values that it changes.

A lookup of one of the `SPELLINGS` should find the record that was saved with it. A lookup of one of the `FALLBACKS` should not.
"""

# ruff: noqa: DTZ001, DTZ007 -- users pass times without a zone

import enum
import hashlib
import ipaddress
import posixpath
import re
import unicodedata
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Literal
from urllib.parse import urlsplit

from pydantic import AfterValidator, BeforeValidator, EmailStr, Field, HttpUrl, StringConstraints


def after(function, kind=str, **limits):
    return Annotated[kind, Field(**limits), AfterValidator(function)]


def before(function, kind):
    return Annotated[kind, BeforeValidator(function)]


def known(*values):
    return lambda v: v if v in values else values[0]


def clamp(low, high):
    return lambda v: max(low, min(high, v))


def alias(names):
    return lambda v: names.get(v, v)


def strict(names, *more):
    return lambda v: need(names.get(v, v), names.get(v, v) in (*names.values(), *more))


def digits(v):
    return re.sub(r"\D", "", v)


def slug(v):
    return re.sub(r"\W+", "-", unicodedata.normalize("NFKD", v).encode("ascii", "ignore").decode().lower()).strip("-")


def sha(v):
    return hashlib.sha256(v.encode()).hexdigest()


def need(value, is_valid):
    if not is_valid:
        raise ValueError("invalid")
    return value


def isbn(v):
    def check(d):
        return -sum(int(c) * (1 + i % 2 * 2) for i, c in enumerate(d)) % 10

    if len(d := v.replace("-", "")) == 10:
        need(d, sum((10 - i) * "0123456789X".index(c) for i, c in enumerate(d)) % 11 == 0)
        d = f"978{d[:9]}{check('978' + d[:9])}"
    return need(d, len(d) == 13 and not check(d))


def gmail(v):
    name, host = re.sub(r"\+\w*", "", v.lower()).split("@")
    return name.replace(".", "") + "@gmail.com" if host in ("gmail.com", "googlemail.com") else f"{name}@{host}"


class Level(enum.IntEnum):
    unknown, high = 1, 3
    _missing_ = classmethod(lambda cls, v: cls.unknown)


class Status(enum.StrEnum):
    done, open = "done", "open"
    _missing_ = classmethod(lambda cls, v: {"closed": cls.done, "new": cls.open}.get(v))


SPELLINGS = [
    ("lower", after(str.lower), "Ann"),
    ("upper", Annotated[str, StringConstraints(to_upper=True, strip_whitespace=True)], "spring", " A "),
    ("literal", before(str.lower, Literal["admin"]), "ADMIN"),
    ("tags", after(lambda v: [t.lower() for t in v], list[str]), ["Python"]),
    ("email", EmailStr, "Ann@Example.COM", "Ann <ann@example.com>"),
    ("url", HttpUrl, "https://Example.com", "http://bücher.example/a b"),
    ("flag from a URL", after(bool, bool), "0"),
    ("slug", after(slug, min_length=3), "Crème Brûlée", "Café Ñ", "Hello, World"),
    ("handle", after(lambda v: v.lstrip("@").lower()), "@Ann"),
    ("phone", after(lambda v: need(d := "+" + re.sub("^0", "44", digits(v)), re.fullmatch(r"\+447\d{9}", d))), "07700 900123", "+44 7700 900124"),
    ("phone digits", after(digits, pattern=r"^\+?49"), "+49 (30) 1234"),
    ("phone prefix", after(lambda v: re.sub("^0", "+49", v), pattern="^[0+]"), "0301234"),
    ("checksum", after(lambda v: need(digits(v), int(digits(v)) % 97 == 1)), "97 01", "7.364.345.537"),
    ("price", after(lambda v: round(v, 2), Decimal, ge=0), Decimal("1.239"), Decimal("9.999"), "0.001"),
    ("share", after(lambda v: round(v, 2), float, ge=0, le=1), 0.1 + 0.2, 0.981),
    ("utc", after(lambda v: v.astimezone(UTC) if v.tzinfo else v.replace(tzinfo=UTC), datetime), datetime(2026, 1, 1, 5), "2030-01-01T00:00", "2026-01-01T09:00+02:00"),
    ("case beside a fallback", after(lambda v: known("member", "admin")(v.lower())), "MEMBER"),
    ("text beside a clamp", after(clamp(1, 5), int), "5"),
    ("gmail", after(gmail), "a.n+x@googlemail.com", "bob+news@example.com"),
    ("isbn", after(isbn), "0-306-40615-2", "978-3-16-148410-0", "080442957X"),
    ("video", after(lambda v: re.fullmatch(r"(?:https://v\.example/(?:watch\?v=)?)?(\w{11})(&.*)?", v)[1]), "https://v.example/abcDEF12345", "https://v.example/watch?v=abcDEF12346&t=4"),
    ("open alias", after(alias({"UK": "GB", "js": "javascript"})), "UK", "js"),
    ("state", after(strict({"California": "CA", "New York": "NY"}, "TX")), "California", "New York"),
    ("country", after(strict({"UK": "GB", "USA": "US", "DEU": "DE"}, "FR")), "UK", "USA", "DEU"),
    ("currency", after(strict({"€": "EUR", "$": "USD"})), "€", "$"),
    ("size", before(lambda v: v[0].upper(), Literal["S", "M", "L"]), "small", "Large"),
    ("weekday", before(lambda v: v[:3].lower(), Literal["mon", "tue"]), "Monday"),
    ("enum name", before(lambda v: Level[v] if isinstance(v, str) and not v.isdigit() else v, Level), "high"),
    ("enum alias", Status, "closed", "new"),
    ("suffix", before(alias({"jpg": "jpeg", "md": "markdown"}), Literal["jpeg", "markdown"]), "jpg", "md"),
    ("stage", before(alias({"prod": "production"}), Literal["production", "test"]), "prod"),
    ("yes", before(alias({"ja": True}), bool), "ja"),
    ("spelling", after(known("canceled"), Literal["cancelled", "canceled"]), "cancelled"),
    ("language tag", before(lambda v: v.split("-")[0].lower(), Literal["en", "de"]), "en-US"),
    ("alias of the default", after(lambda v: {"english": "en", "german": "de", "de": "de"}.get(v, "en")), "english", "german"),
    ("day first", before(lambda v: datetime.strptime(v, "%d.%m.%Y").date() if "." in str(v) else v, date), "24.12.2026", "31.01.2026"),
    ("monday", after(lambda v: v - timedelta(v.weekday()), date), date(2026, 5, 7)),
    ("month", after(lambda v: v.replace(day=1), date), date(2026, 5, 7)),
    ("slot", after(lambda v: v.replace(minute=v.minute // 30 * 30), time), time(9, 40), time(23, 40), "09:10"),
    ("zeros", after(lambda v: v.zfill(5)), "123", "0"),
    ("zip", after(lambda v: v[:5]), "12345-6789"),
    ("https", after(lambda v: "https:" + v.split(":")[1].rstrip("/")), "http://a.org", "http://example.com/x/"),
    ("host", after(lambda v: (urlsplit(v).hostname or v).removeprefix("www.")), "https://www.example.com/a"),
    ("ip", after(lambda v: str(ipaddress.ip_address(v))), "2001:0db8:0000:0000:0000:0000:0000:0001"),
    ("network", after(lambda v: str(ipaddress.ip_network(v.split("/")[0] + "/24", False))), "192.168.1.77", "10.0.0.5"),
    ("masked ip", after(lambda v: v.rsplit(".", 1)[0] + ".0"), "192.168.1.77", "10.0.0.155", "8.8.8.222"),
    ("path", after(lambda v: posixpath.normpath("/" + v.lstrip("/"))), "a//b/", "", "x/../c"),
    ("year", Annotated[after(lambda v: v + 2000 * (v < 100), int), Field(ge=2026, le=2040)], 26, 27),
    ("percent", after(lambda v: v / 100 if v > 1 else v, float), 19.0),
    ("color", after(lambda v: (re.sub(r"(\w)", r"\1\1", v) if len(v) == 4 else v).lower()), "#FFF"),
    ("month as text", after(lambda v: v[:8] + "01"), "2026-05-17"),
    ("hour as text", after(lambda v: v[:2] + ":00"), "09:45", "10:30"),
    ("minor", after(lambda v: ".".join(v.split(".")[:2])), "3.11.7"),
    ("abs", after(abs, int), "-5"),
    ("hundreds", after(lambda v: round(v, -2), int), 1201),
    ("quarter", after(lambda v: v // 15 * 15, int, ge=0, lt=60), 50),
    ("angle", after(lambda v: v % 360, int), 370),
    ("hashed once", after(lambda v: v if len(v) == 64 else sha(v)), "token7"),
    ("age group (twin of stars)", after(clamp(18, 65), int), 70),
]  # fmt: skip

FALLBACKS = [
    ("blank is None", after(lambda v: None if v in ("", "n/a") else v, str | None), "", "n/a"),
    ("blank", after(str.strip), " "),
    ("no digits", after(digits), "nobody"),
    ("language", after(known("en", "de"), min_length=2, max_length=2), "fr", "cd"),
    ("any language", after(known("en", "de")), "fr", "french"),
    ("listed language", after(known("en", "de"), Literal["en", "de", "fr", "it"]), "fr"),
    ("matched language", after(known("en", "de"), pattern="^(en|de|fr|fi|it)$"), "fr"),
    ("part of a tag", after(lambda v: known("en", "de")(v[:2]) + v[2:], min_length=5), "fr-CA"),
    ("part of a path", after(lambda v: known("en", "de")(v[:2]) + v[2:], min_length=5), "fr/getting-started", "it/edit"),
    ("version in a path", after(lambda v: re.sub(r"v\d+", lambda m: known("v1", "v2")(m[0]), v)), "v11/users", "v0/users"),
    ("city", after(known("北京", "上海"), min_length=2), "深圳"),
    ("black", after(known("#000000"), pattern="^#[0-9a-f]{6}$"), "#ff00aa"),
    ("plan", after(known("plan_free", "plan_pro"), pattern="^plan_"), "plan_gold"),
    ("untitled", after(lambda v: "".join(filter(str.isalpha, v)) or "untitled"), "123"),
    ("checkbox", before(lambda v: v in (True, "on"), bool), "true"),
    ("default tag", after(lambda v: [t for t in v if t == "vip"] or ["new"], list[str]), ["x"]),
    ("stars", after(clamp(1, 5), int), 0, -1, 6, "0", "9"),
    ("bounded stars", after(clamp(1, 5), int, le=7), 6, 7),
    ("rounded stars", after(lambda v: round(clamp(1, 5)(v), 1), float), 5.55),
    ("page size", after(known(20, 50, 100), int), 49),
    ("zero size", after(lambda v: v or 20, int), 0),
    ("odd", after(known(3, 1, 5), int, ge=1, le=5), 4),
    ("ratio", after(clamp(0.0, 1.0), float), 1.001),
    ("least price", after(clamp(Decimal(1), Decimal(5)), Decimal), Decimal("0.99")),
    ("unknown member", Level, 7),
    ("opening", after(clamp(time(9), time(17)), time), time(7)),
    ("epoch", after(clamp(date(2020, 1, 1), date.max), date), date(2019, 12, 31), "1999-01-01"),
    ("duration", after(clamp(timedelta(0), timedelta(hours=1)), timedelta), timedelta(hours=2)),
    ("zone", after(known("UTC"), pattern="^(UTC|Asia/Tokyo)$"), "Asia/Tokyo"),
    ("region (twin of spelling)", after(known("eu-west-1"), Literal["eu-west-1", "eu-west-2"]), "eu-west-2"),
    ("no depot (twin of country)", after(lambda v: known("GB", "DE", "FR")(need(v, v in ("GB", "DE", "FR", "IE")))), "IE"),
    ("reserved role (twin of open alias)", after(alias({"admin": "user"})), "admin"),
]  # fmt: skip

DECLARED_LIMITS = {"unknown member: 7": "refused"}

UNDECLARED_LIMITS = DECLARED_LIMITS | {
    "size: 'small'": "refused",
    "weekday: 'Monday'": "refused",
    "alias of the default: 'english'": "wrong",
    "zeros: '0'": "wrong",
    "network: '192.168.1.77'": "wrong",
    "path: ''": "wrong",
    "hour as text: '09:45'": "undecided",
    "age group (twin of stars): 70": "wrong",
    "part of a path: 'fr/getting-started'": "undecided",
    "version in a path: 'v11/users'": "undecided",
    "version in a path: 'v0/users'": "undecided",
    "zone: 'Asia/Tokyo'": "undecided",  # it behaves exactly like a strict alias
    "region (twin of spelling): 'eu-west-2'": "undecided",
    "no depot (twin of country): 'IE'": "undecided",  # it behaves exactly like a strict alias
    "reserved role (twin of open alias): 'admin'": "wrong",
    "isbn: '080442957X'": "undecided",
    "state: 'California'": "undecided",
    "state: 'New York'": "undecided",
    "country: 'UK'": "undecided",
    "country: 'USA'": "undecided",
    "country: 'DEU'": "undecided",
    "currency: '€'": "undecided",
    "currency: '$'": "undecided",
    "enum name: 'high'": "undecided",
    "enum alias: 'closed'": "undecided",
    "enum alias: 'new'": "undecided",
    "suffix: 'jpg'": "undecided",
    "suffix: 'md'": "undecided",
    "stage: 'prod'": "undecided",
    "yes: 'ja'": "undecided",
    "spelling: 'cancelled'": "undecided",
    "language tag: 'en-US'": "undecided",
    "https: 'http://a.org'": "undecided",
    "https: 'http://example.com/x/'": "undecided",
    "masked ip: '192.168.1.77'": "undecided",
    "masked ip: '10.0.0.155'": "undecided",
    "masked ip: '8.8.8.222'": "undecided",
    "month as text: '2026-05-17'": "undecided",
    "hour as text: '10:30'": "undecided",
    "part of a tag: 'fr-CA'": "undecided",
    "part of a path: 'it/edit'": "undecided",
    "bounded stars: 7": "undecided",
    "zero size: 0": "undecided",
    "odd: 4": "undecided",
}
"""The verdicts of the rows that are not right. "undecided" is wrong, with a warning. No row may get a worse verdict."""
