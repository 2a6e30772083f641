"""Create the orders."""

import sqlalchemy as sa
from alembic import op

revision, down_revision = "0001", None


def upgrade() -> None:
    """Create the table and its index."""
    op.create_table(
        "orders",
        sa.Column("id", sa.Uuid, primary_key=True),
        sa.Column("customer", sa.String, nullable=False),
        sa.Column("item", sa.String, nullable=False),
        sa.Column("placed", sa.DateTime, server_default=sa.func.now(), nullable=False),
    )
    op.create_index("ix_orders_customer", "orders", ["customer"])
