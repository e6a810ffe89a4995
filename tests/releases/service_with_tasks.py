"""A service with tasks, which records the `WORKER` that has run each task."""

import os
from dataclasses import dataclass, field

from fastapi import FastAPI

import synod

api = FastAPI()
app = synod.Service("bank", api, state=os.environ.get("BANK_DATABASE", True))


@dataclass
class Receipt:
    number: int
    workers: list[str] = field(default_factory=list)


receipts = app.table("/receipts/{number}", Receipt)


@app.task
def work(number: int):
    record.send(number, os.environ["WORKER"])


@app.transaction
async def record(number: int, worker: str):
    (await receipts.get(number) or await receipts.add(Receipt(number))).workers.append(worker)


@api.post("/work")
async def send(first: int, count: int, delay_s: float = 0):
    for number in range(first, first + count):
        work.send_after(delay_s, number)


@api.get("/workers")
async def workers():
    return [receipt.workers for receipt in await receipts.find()]
