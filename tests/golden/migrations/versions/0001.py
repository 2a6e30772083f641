"""The revision of `OrmShop` in make_release_engines.py."""

import sqlalchemy as sa
from alembic import op

revision, down_revision = "0001", None


def upgrade():
    op.add_column("orders", sa.Column("state", sa.String, server_default="open"))
