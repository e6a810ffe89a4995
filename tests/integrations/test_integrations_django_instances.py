"""A restarted transaction function finds the instances of Django's ORM among its arguments as they were at the call."""

import sys
import threading
import weakref
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
from asgiref.local import Local
from django.apps import AppConfig
from django.apps.registry import Apps
from django.core.paginator import Paginator
from django.db import connections, models
from django.db.models import Prefetch
from django.forms import modelform_factory
from django.http import HttpRequest
from django.utils.functional import SimpleLazyObject
from fastapi import FastAPI
from starlette.testclient import TestClient

import synod
from framework.django_urls import urlconf
from synod.framework.service import _service

pytestmark = pytest.mark.slow


@dataclass
class Sales:
    count: int = 0


@pytest.fixture
def shop(synod_cell, tmp_path, monkeypatch):
    """A customer with a balance of 100 has one order. `run` calls a function in a transaction that restarts once."""
    monkeypatch.setattr(_service, "_services", weakref.WeakValueDictionary())
    with urlconf():
        registry = Apps([AppConfig("shop", sys.modules[__name__])])
        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "shop.db")}
        monkeypatch.setitem(vars(connections), "settings", connections.configure_settings({"default": database}))
        monkeypatch.setattr(connections, "_connections", Local(thread_critical=True))

        class Customer(models.Model):
            id = models.AutoField(primary_key=True)
            balance = models.IntegerField(default=100)

            class Meta:
                apps, app_label = registry, "shop"

        class Order(models.Model):
            id = models.AutoField(primary_key=True)
            customer = models.ForeignKey(Customer, models.CASCADE, related_name="orders")
            notes = models.JSONField(null=True)
            balance = models.IntegerField(default=100)

            class Meta:
                apps, app_label = registry, "shop"

        with connections["default"].schema_editor() as editor:
            editor.create_model(Customer)
            editor.create_model(Order)
        Order.objects.create(customer=Customer.objects.create())
        app, attempts = synod.Service("shop", FastAPI()), []
        sales = app.table("/sales", Sales).blocking

        @app.transaction
        def run(function, argument):
            attempts.append(function(argument))
            sales.put(Sales())

        with TestClient(app):
            synod_cell.restart_transactions()
            yield SimpleNamespace(customers=Customer.objects, orders=Order.objects, run=run, attempts=attempts)
        connections.close_all()


def evaluated(rows):
    bool(rows)
    return rows


def prefetched(shop, **options):
    return shop.customers.prefetch_related(Prefetch("orders", **options)).get()


def request_of(user):
    request = HttpRequest()
    request.user = user
    return request


def sibling(order):
    return order.customer.orders.all()[1]


def first_of_siblings(shop, count=1, **fields):
    shop.orders.bulk_create(shop.orders.model(customer_id=1, **fields) for _ in range(count))
    return prefetched(shop).orders.all()[0]


ARGUMENTS = {
    "form": (
        lambda shop: modelform_factory(shop.customers.model, fields=[])(instance=shop.customers.get()),
        lambda form: form.instance,
    ),
    "page": (lambda shop: Paginator(shop.orders.order_by("id"), 5).page(1), lambda page: page[0]),
    "request": (lambda shop: request_of(shop.customers.get()), lambda request: request.user),
    "last": (
        lambda shop: [*((number,) for number in range(10_000)), (shop.customers.get(),)],
        lambda rows: rows[-1][0],
    ),
    "hidden": (lambda shop: request_of(request_of(shop.customers.get())), lambda request: request.user.user),
    "related": (lambda shop: shop.orders.get(), lambda order: order.customer),
    "selected": (lambda shop: shop.orders.select_related("customer").get(), lambda order: order.customer),
    "deferred": (lambda shop: shop.orders.only("id").get(), lambda order: order),
    "prefetched": (prefetched, lambda customer: customer.orders.all()[0]),
    "to_attr": (lambda shop: prefetched(shop, to_attr="recent"), lambda customer: customer.recent[0]),
    "manager": (lambda shop: prefetched(shop).orders, lambda orders: orders.all()[0]),
    "queryset": (lambda shop: shop.orders.all(), lambda orders: evaluated(orders)[0]),
    "evaluated": (lambda shop: evaluated(shop.orders.all()), lambda orders: orders[0].customer),
    "raw": (lambda shop: shop.orders.raw("SELECT * FROM shop_order"), lambda orders: evaluated(orders)[0]),
    "lazy": (lambda shop: SimpleLazyObject(shop.customers.get), lambda customer: customer),
    "loaded": (lambda shop: evaluated(SimpleLazyObject(shop.customers.get)), lambda customer: customer),
}


@pytest.mark.parametrize(("load", "find"), ARGUMENTS.values(), ids=ARGUMENTS)
def test_an_instance_that_an_argument_leads_to_is_changed_once(shop, load, find):
    def charge(argument):
        row = find(argument)
        row.balance -= 10
        row.save()
        return row.balance

    shop.run(charge, argument := load(shop))
    assert shop.attempts == [90, 90]
    assert find(argument).balance == 90
    assert shop.customers.get().balance + shop.orders.get().balance == 190


def test_an_instance_that_the_caller_saves_later_is_changed_once(shop):
    def charge(customer):
        customer.balance -= 10

    shop.run(charge, customer := shop.customers.get())
    customer.save()
    assert (len(shop.attempts), shop.customers.get().balance) == (2, 90)


def in_another_thread(function):
    def run():
        function()
        connections.close_all()

    thread = threading.Thread(target=run)
    thread.start()
    thread.join()


@pytest.mark.parametrize("is_in_place", [False, True])
def test_a_restart_keeps_what_other_code_has_done_to_a_shared_instance(shop, is_in_place):
    order = shop.orders.get()
    order.notes = []

    def cancel():
        if is_in_place:
            order.notes.append("canceled")
            order.save()
        else:
            order.notes = ["canceled"]

    def read(order):
        seen = [*order.notes]
        if not shop.attempts:
            in_another_thread(cancel)
        order.customer.balance -= 10
        return seen

    shop.run(read, order)
    assert (shop.attempts, order.notes, order.customer.balance) == ([[], ["canceled"]], ["canceled"], 90)


def test_an_instance_that_both_have_changed_prevents_a_restart(shop):
    def charge(customer):
        customer.balance -= 10
        in_another_thread(lambda: setattr(customer, "balance", customer.balance + 1))
        customer.save()

    with pytest.raises(synod.UserError, match="both it and other code have changed one Customer"):
        shop.run(charge, shop.customers.get())
    assert shop.customers.get().balance == 100


@pytest.mark.parametrize("is_bulk", [False, True])
def test_a_list_in_a_prefetched_row_is_changed_once(shop, is_bulk):
    def note(order):
        sibling(order).notes.append("paid")
        shop.orders.bulk_update([sibling(order)], ["notes"]) if is_bulk else sibling(order).save()

    shop.run(note, first_of_siblings(shop, notes=[]))
    assert (len(shop.attempts), shop.orders.get(id=2).notes) == (2, ["paid"])
