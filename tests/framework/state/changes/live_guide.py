"""The routes of the guide that push a key to browsers, in a service that counts each member's loans."""

from _docs import example, page

GUIDE = page("guide/changes")
SERVICE = """
import synod
from fastapi import FastAPI

api = FastAPI()
app = synod.Service("library", api, key="/members/{name}", state=True, atomic=True)

@api.post("/members/{name}")
async def borrow(name: str):
    member = synod.state()
    member["borrowed"] = member.get("borrowed", 0) + 1
"""
CODE = "\n".join([SERVICE, example(GUIDE, "sse"), example(GUIDE, "websocket")])
