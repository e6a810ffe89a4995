"""A restarted transaction function finds the instances of Django's ORM among its arguments as they were at the call."""

import sys
import weakref
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
from asgiref.local import Local
from django.apps import AppConfig
from django.apps.registry import Apps
from django.db import connections, models
from django.db.models import Prefetch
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


ARGUMENTS = {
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
