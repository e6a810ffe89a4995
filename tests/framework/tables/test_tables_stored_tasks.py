"""A task's stored calls, template and signature are those of 0.6.0, so that the calls that any release has stored run."""

import json
import re
from decimal import Decimal

import pytest

import synod
from synod.formats.state import FunctionRecord, Layout

pytestmark = pytest.mark.usefixtures("synod_cell")

LATER_S = 3600


def shop():
    app, mails = synod.Service("shop"), []

    @app.task
    def mail(to: str, amount: Decimal, /, *rest: int, copy: bool = False, **more: str) -> None:
        mails.append((to, amount, rest, copy, more))

    @app.transaction(name="tidy")
    async def clean() -> None:
        mail.send_after(LATER_S, "ann", Decimal("1.50"), 7, tone="warm")

    return app, clean, mails


async def stored_calls(app):
    calls = app._instance.storage.outbox.calls
    return await calls.read(await calls.names())


async def test_a_call_has_a_random_target_and_only_its_own_arguments():
    app, clean, mails = shop()
    async with app:
        await clean()
        await clean()
        calls = await stored_calls(app)
        assert len({call.fields().to for call in calls}) == 2
        assert {re.sub(rb"/[0-9a-f]{16}", b"/ID", call.value) for call in calls} == {
            b'{"to":"mail/ID","arguments":{"to":"ann","amount":"1.50","rest":[7],"more":{"tone":"warm"},".typed":["amount"]}}'
        }
        assert await app.run_calls(within_s=2 * LATER_S) == 2
    assert mails == 2 * [("ann", Decimal("1.50"), (7,), False, {"tone": "warm"})]


async def test_the_published_templates_and_signatures_name_the_id_of_a_call():
    app, _, _ = shop()
    async with app:
        await app.cell.sync()
        data, _ = await app.cell.get(Layout("shop").functions)
        settings, _ = await app.cell.get("/shards/shop/settings")
    published = {
        name: (signature.key, " ".join(sorted(signature.accepts)), " ".join(sorted(signature.requires)))
        for name, signature in FunctionRecord.decode(data).signatures.items()
    }
    assert published == {
        "mail": (
            "/.synod/new/{}",
            "165328b8 291d9b4e 50c281bf 5c209a37 7f60e94c 864d20c3 894cc7ec 9047349b c0e8375d c12f7b41",
            "8ea17042 91ab5f25 bdfba884 d787d2c4",
        ),
        "tidy": ("/.synod/new/{}", "7f60e94c", "91ab5f25 bdfba884"),
    }
    assert "POST /.synod/functions/tidy/{_call} key=/.synod/new/{_call}" in json.loads(settings)["keys"]
