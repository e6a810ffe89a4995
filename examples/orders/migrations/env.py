"""How alembic connects to the database."""

from alembic import context
from sqlalchemy import NullPool, create_engine

from shop.database import DATABASE_URL
from shop.models import Base
from synod.stores import include_name

with create_engine(DATABASE_URL, poolclass=NullPool).connect() as connection:
    # include_name keeps `alembic revision --autogenerate` from dropping the two tables of synod.fenced.
    context.configure(connection=connection, target_metadata=Base.metadata, include_name=include_name)
    with context.begin_transaction():
        context.run_migrations()
