"""A service that runs on 0.3.0 too, where it cannot send. As a program, it serves until its standard input ends."""

import asyncio
import inspect
import sys

import synod

UPGRADE_STEPS = {"atomic": False} if "atomic" in inspect.signature(synod.Service).parameters else {}


def bank(url):
    """Return the service, and its function `pay`."""
    app = synod.Service("bank", state=url or True, session_timeout_ms=20_000, **UPGRADE_STEPS)

    @app.writes(key="/wallets/{wallet}")
    async def credit(wallet: str):
        synod.state().setdefault("credited by", []).append(synod.__version__)

    @app.writes(key="/wallets/{wallet}")
    async def pay(wallet: str, payees: list[str]):
        for payee in payees:
            credit.send(payee)
        return synod.__version__

    return app, pay


async def main(url):
    async with bank(url)[0]:
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
