"""Spark on a service's state: `synod state --sql` writes a Parquet file, from which Spark must compute exact totals."""

import asyncio
import json
import os
import subprocess
import sys
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Final

from bench.peers import SynodCell
from supervised import PATIENCE_S, Failed, told

import synod

TOTALS: Final = Path(__file__).with_name("spark_totals.py")
SQL: Final = "COPY (SELECT region, points, balance::DECIMAL(20, 2) AS balance FROM accounts) TO 'accounts.parquet'"
TYPES: Final = {"region": "string", "points": "bigint", "balance": "decimal(20,2)"}
REGIONS: Final = ("10-11-12", "10-11-13", "10-11-14")
"""Codes that look like dates, and must stay strings."""


@dataclass
class Account:
    region: str = ""
    points: int = 0
    balance: Decimal = Decimal(0)


ACCOUNTS: Final = [
    # A double holds neither an odd integer above 2**53 nor the cents of such a balance. The points have both signs.
    Account(REGIONS[number % 3], (2**53 + 2 * number + 1) * (1 if number % 4 else -1), 10**15 + Decimal(number) / 100)
    for number in range(300)
]


def run(home: Path, directory: Path, cell: SynodCell) -> None:
    """Export the state of a running service, and compare Spark's totals with Python's.

    Args:
        home: the package `pyspark`; its Python is that of the environment around it.
        directory: for the Parquet file.
        cell: that runs.

    Raises:
        Failed: a command failed, or a type or a total was wrong.
    """
    asyncio.run(export(directory, cell))
    python = home.parents[3] / "bin" / "python"
    environment = {"SPARK_HOME": str(home), "PYSPARK_PYTHON": str(python), "SPARK_LOCAL_IP": "127.0.0.1"}
    found = json.loads(output_of([str(python), str(TOTALS), "accounts.parquet"], directory, environment))
    expected = {"types": TYPES, "totals": {region: totals_of(region) for region in REGIONS}}
    if found != expected:
        raise Failed(f"Spark computed {found} from the Parquet file, instead of {expected}")
    told(f"Spark: the totals of {len(ACCOUNTS)} keys are exact: {found['totals']}")


async def export(directory: Path, cell: SynodCell) -> None:
    """Store the accounts through a service, and write the Parquet file while that service runs."""
    app = synod.Service("bank", cell=cell.hosts, state=True, atomic=True)

    @app.writes(key="/accounts/{number}")
    async def open_account(number: int, account: Account) -> None:
        synod.set_state(account)

    async with app:
        for number, account in enumerate(ACCOUNTS):
            await open_account(number, account)
        command = [sys.executable, "-m", "synod", "state", "bank", "--sql", SQL]
        await asyncio.to_thread(output_of, command, directory, {"SYNOD_CELL": cell.hosts})


def totals_of(region: str) -> list[str]:
    """Return the count, the points and the balance of a region's accounts, as `spark_totals.py` prints them."""
    accounts = [account for account in ACCOUNTS if account.region == region]
    points = sum(account.points for account in accounts)
    balance = sum(account.balance for account in accounts)
    return [str(len(accounts)), str(points), f"{balance:.2f}"]


def output_of(command: list[str], directory: Path, environment: dict[str, str]) -> str:
    """Run a command, with additional environment variables, and return its output."""
    done = subprocess.run(
        command,
        cwd=directory,
        env=os.environ | environment,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
    )
    if done.returncode:
        raise Failed(f"{' '.join(command)} exited with {done.returncode}: {done.stderr[-2_000:]}")
    return done.stdout
