"""The order service, tested through HTTP."""

import time
from concurrent.futures import ThreadPoolExecutor

from sqlalchemy import text

from shop.config import settings

MUG = {"sku": "mug", "quantity": 1}

CART_KEY = {"Idempotency-Key": "0b7e9a52-3c1d-4f6e-9a41-5d2c8e7f1b30"}
PAYMENT_KEY = {"Idempotency-Key": "6d1f4c0e-8b27-4a93-b5e6-2c9a7f30d418"}


def new_order(client):
    return client.post("/orders").json()["id"]


def test_concurrent_writes_lose_no_update(client):
    order = new_order(client)
    spellings = [order, order.upper()] * 5
    with ThreadPoolExecutor(10) as pool:
        responses = list(pool.map(lambda spelled: client.post(f"/orders/{spelled}/items", json=MUG), spellings))
    assert {response.status_code for response in responses} == {200}
    assert client.get(f"/orders/{order}").json()["total"] == "80.00"


def test_a_retry_creates_one_order_and_charges_once(client, database):
    first, again = (client.post("/orders", headers=CART_KEY) for _ in range(2))
    assert (again.status_code, again.json()) == (201, first.json())
    order = first.json()["id"]
    client.post(f"/orders/{order}/items", json=MUG)
    receipts = [client.post(f"/orders/{order}/pay", headers=PAYMENT_KEY).json() for _ in range(2)]
    assert receipts == [{"id": 1, "amount": "8.00"}] * 2
    assert database.scalar(text("SELECT count(*) FROM payments")) == 1
    assert client.post(f"/orders/{order}/pay").status_code == 409


def test_an_order_belongs_to_its_customer(client):
    order = client.post("/orders", headers=CART_KEY).json()["id"]
    token = client.post("/customers", json={"name": "Second customer"}).json()["token"]
    client.headers["Authorization"] = f"Bearer {token}"
    assert client.post(f"/orders/{order}/pay").status_code == 404
    assert order not in client.post("/orders", headers=CART_KEY).text


def test_the_discount_is_a_live_setting(client):
    order = new_order(client)
    client.post(f"/orders/{order}/items", json=MUG)
    with settings.override(discount_percent=25):
        assert client.post(f"/orders/{order}/pay").json()["amount"] == "6.00"


def test_new_orders_are_rate_limited(client):
    with settings.override(orders_per_minute=2):
        assert [client.post("/orders").status_code for _ in range(3)] == [201, 201, 429]


def test_the_job_expires_unpaid_orders(client, database, synod_cell):
    old = new_order(client)
    database.execute(text("UPDATE orders SET created_at = now() - interval '2 days'"))
    recent = new_order(client)
    synod_cell.clock.advance(minutes=10)
    deadline = time.monotonic() + 60
    while client.get(f"/orders/{old}").json()["status"] != "expired":
        assert time.monotonic() < deadline
    assert client.get(f"/orders/{recent}").json()["status"] == "open"
