"""Orders. All writes to one order run one at a time, so the handlers read, compute and write without row locks."""

from decimal import Decimal
from uuid import UUID

from fastapi import APIRouter, Depends, HTTPException
from sqlalchemy.ext.asyncio import AsyncSession

import synod
from shop.config import settings
from shop.database import Database
from shop.dependencies import CurrentCustomer, limit_new_orders
from shop.models import Customer, Item, Order, Payment
from shop.schemas import Line, OrderOut, Receipt

router = APIRouter(prefix="/orders")


async def load(db: AsyncSession, order_id: UUID, customer: Customer) -> Order:
    """Return an order of this customer."""
    order = await db.get(Order, order_id)
    if order is None or order.customer_id != customer.id:
        raise HTTPException(404, "no such order")
    return order


def require_open(order: Order) -> None:
    """Refuse to change an order that is paid or has expired."""
    if order.status != "open":
        raise HTTPException(409, f"the order is {order.status}")


@router.post("", status_code=201, dependencies=[Depends(limit_new_orders)])
@synod.creates()  # a retry with the same Idempotency-Key gets the same order
async def create_order(db: Database, customer: CurrentCustomer) -> OrderOut:
    """Create an empty order."""
    async with synod.fenced(db, returns=OrderOut) as write:
        if not write.is_repeat:
            order = Order(customer_id=customer.id, items=[])
            db.add(order)
            await db.flush()
            write.answer = OrderOut.model_validate(order)
        await load(db, write.answer.id, customer)  # another customer may have sent the same Idempotency-Key
    return write.answer


@router.get("/{order_id}")
async def read_order(order_id: UUID, db: Database, customer: CurrentCustomer) -> OrderOut:
    """Return an order. Reads take no key, and run in any instance."""
    return OrderOut.model_validate(await load(db, order_id, customer))


@router.post("/{order_id}/items")
async def add_item(order_id: UUID, line: Line, db: Database, customer: CurrentCustomer) -> OrderOut:
    """Add a line to an order."""
    price = settings.now.prices.get(line.sku)
    if price is None:
        raise HTTPException(422, f"we do not sell {line.sku}")
    async with synod.fenced(db, returns=OrderOut) as write:
        order = await load(db, order_id, customer)
        if not write.is_repeat:
            require_open(order)
            order.items.append(Item(sku=line.sku, quantity=line.quantity))
            order.total += price * line.quantity
            write.answer = OrderOut.model_validate(order)
    return write.answer


@router.post("/{order_id}/pay")
async def pay(order_id: UUID, db: Database, customer: CurrentCustomer) -> Receipt:
    """Charge an order. A retry with the same Idempotency-Key gets the same receipt."""
    async with synod.fenced(db, returns=Receipt) as write:
        order = await load(db, order_id, customer)
        if not write.is_repeat:
            require_open(order)
            amount = order.total * (100 - settings.now.discount_percent) / 100
            payment = Payment(order_id=order.id, amount=amount.quantize(Decimal("0.01")))
            order.status = "paid"
            db.add(payment)
            await db.flush()
            write.answer = Receipt.model_validate(payment)
    return write.answer
