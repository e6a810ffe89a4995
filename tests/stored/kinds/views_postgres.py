"""Transactions and views in PostgreSQL."""

from stored.kinds import views


class Views(views.Views):
    is_in_postgres = True
