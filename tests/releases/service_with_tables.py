"""A service with tables, transaction functions and tasks.

Its records are in the database of `BANK_DATABASE`, or else in the cell. With `BANK_OUTAGE`, mails fail. A write with the
parameter `rival` posts to that URL between its reads and its commit, which lets a test place another instance's write there.
"""

import asyncio
import enum
import os
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from decimal import Decimal
from pathlib import Path
from uuid import UUID
from zoneinfo import ZoneInfo

import httpx2
from fastapi import FastAPI, HTTPException, Response
from pydantic import BaseModel

import synod

OPENED_AT = datetime(2027, 3, 28, 1, 30, tzinfo=ZoneInfo("Europe/Berlin"))


class Plan(enum.Enum):
    FREE = "free"
    PRO = "pro"


class Entry(BaseModel):
    amount: Decimal
    at: datetime
    by: str


class Account(BaseModel):
    name: str
    email: str | None = None
    branch: str = ""
    desk: int | None = None
    plan: Plan = Plan.FREE
    balance: Decimal = Decimal(0)
    opened_at: datetime = OPENED_AT
    card: UUID | None = None
    is_frozen: bool = False
    tags: set[str] = set()
    entries: list[Entry] = []


@dataclass
class Login:
    token: str
    device: str


@dataclass
class Journal:
    names: list[str] = field(default_factory=list)


api = FastAPI()
app = synod.Service("bank", api, state=os.environ.get("BANK_DATABASE", True))
accounts = app.table(
    "/accounts/{name}",
    Account,
    unique=["email", ("branch", "desk")],
    index=["balance", "opened_at", "card", ("is_frozen", "balance"), "tags"],
)
logins = app.table("/logins/{token}", Login, unique=["device"], ttl_s=86_400)
codes = app.table("/codes/{token}", Login, unique=["device"], ttl_s=1)
journals = app.table("/journal", Journal)

rivals_called = set()


async def post(url):
    async with httpx2.AsyncClient(trust_env=False, timeout=200) as http:
        (await http.post(url)).raise_for_status()


async def let_in(rival):
    """Only the first attempt of a write is overtaken."""
    if rival and rival not in rivals_called:
        rivals_called.add(rival)
        await post(rival)


@app.transaction
async def book(name: str, entry: Entry):
    assert entry.at.tzinfo == OPENED_AT.tzinfo
    account = await accounts.get(name)
    account.balance += entry.amount
    account.entries.append(entry)


@app.transaction
async def note(name: str):
    journal = await journals.get() or await journals.add(Journal())
    journal.names.append(name)


def deliver(account, entry):
    """Record the attempt's idempotency key, which a mail provider would get."""
    with Path(f"mail-{entry.amount}").open("a") as file:
        print(synod.current_run().idempotency_key, file=file)
    if os.environ.get("BANK_OUTAGE"):
        raise RuntimeError("outage")
    book.send(account.name, entry)


@app.task
def mail(account: Account, entry: Entry):
    deliver(account, entry)


@app.task(name="letter", attempts=1)
async def mail_once(account: Account, entry: Entry):
    deliver(account, entry)


def entry_of(amount):
    return Entry(amount=amount, at=OPENED_AT, by=synod.__version__)


@api.put("/accounts")
async def put(account: Account) -> Account:
    account.opened_at = account.opened_at.astimezone(OPENED_AT.tzinfo)
    return await accounts.put(account)


@api.post("/accounts/{name}/open")
async def open_account(name: str, email: str | None = None, branch: str = "", desk: int | None = None, rival: str = ""):
    await accounts.add(Account(name=name, email=email, branch=branch, desk=desk))
    await let_in(rival)


@api.post("/accounts/{name}/change")
async def change(name: str, email: str | None = None, branch: str = "", rival: str = ""):
    account = await accounts.get(name)
    account.email, account.branch = email, branch
    await let_in(rival)


@api.post("/accounts/{name}/close")
async def close(name: str) -> bool:
    return await accounts.delete(name)


@api.post("/accounts/{name}/claim")
async def claim(name: str, email: str):
    """Each winner enters the journal later, because a shared record would hide a missed conflict of the unique value."""
    if account := await accounts.get(name):
        account.email = email
    else:
        await accounts.add(Account(name=name, email=email))
    note.send(name)
    await asyncio.sleep(0.01)  # as a handler that has other work to do


@api.post("/accounts/{name}/pay", status_code=201)
async def pay(name: str, to: str, amount: Decimal, response: Response):
    await book(to, entry_of(amount))
    await book(name, entry_of(-amount))
    if (await accounts.get(name)).balance < 0:
        raise HTTPException(402, "not enough money")
    response.set_cookie("receipt", f"secret-of-{synod.__version__}")
    return synod.__version__


@api.post("/accounts/{name}/schedule")
async def schedule(name: str):
    account = await accounts.get(name)
    mail.send(account, entry_of(1))
    mail_once.send(account, entry_of(2))
    mail.send_after(timedelta(days=1), account, entry_of(4))
    book.send_after(timedelta(days=3), name, entry_of(8))


@api.post("/reports/{name}")
async def report(name: str, branch: str = "", other: str = "", rival: str = "") -> int:
    """Store how many accounts a query or a `get` has found."""
    count = await accounts.count(branch=branch) if branch else int(await accounts.get(other) is not None)
    await logins.put(Login(name, f"{name} found {count}"))
    await let_in(rival)
    return count


@api.post("/journal")
async def add_note(name: str, rival: str = "") -> list[str]:
    """Let the rival overtake this write until it takes turns. Return the claims that exist then."""
    await note(name)
    claims = await app.cell.children("/state/bank/turns")
    if rival and not claims:
        await post(rival)
    return claims


@api.post("/{kind}/{token}/add")
async def add_login(kind: str, token: str, device: str):
    await {"logins": logins, "codes": codes}[kind].add(Login(token, device))


@api.get("/logins")
async def devices() -> list[str]:
    return [login.device for table in (logins, codes) for login in await table.find()]


@api.get("/journal")
async def show_journal() -> list[str]:
    return (await journals.get() or Journal()).names


@api.get("/accounts/{name}")
async def show(name: str) -> Account | None:
    account = await accounts.get(name)
    assert account is None or account.opened_at.tzinfo == OPENED_AT.tzinfo
    return account


@api.get("/holders")
async def holders(email: str) -> list[str]:
    return [account.name for account in await accounts.find(email=email)]


@api.get("/accounts")
async def find(query: str, after: str | None = None):
    options = {
        "all": {},
        "richest": {"order_by": "-balance"},
        "newest": {"opened_at__gte": OPENED_AT, "order_by": "-opened_at"},
        "cards": {"card__isnull": False, "order_by": "card"},
        "active": {"is_frozen": False, "order_by": "balance"},
        "tagged": {"tags__contains": "café"},
        "emails": {"order_by": "email"},
    }[query]
    page = await accounts.page(limit=2, after=after, **options)
    return {"names": [account.name for account in page.items], "next": page.next}


@api.get("/calls")
async def run_calls(days: int):
    try:
        return await app.run_calls(within_s=days * 86_400)
    except synod.service.CallFailed:  # once, for the calls that the other version has set aside
        return await app.run_calls(within_s=days * 86_400)


@api.get("/version")
async def version():
    return synod.__version__
