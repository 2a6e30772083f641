"""The shop, with items as Pydantic models and as dataclasses."""

from dataclasses import dataclass

from pydantic import BaseModel

import aegis_replication as aegis
from aegis_replication.storage_engine import ShardKey
from helpers.survey.shop import Shop, insert, select


class ItemModel(BaseModel):
    """An item for Pydantic."""

    name: str
    price: float
    note: str


@dataclass
class ItemData:
    """An item without Pydantic."""

    name: str
    price: float
    note: str


class TypedShop(Shop):
    """Inserts and selects items of either type."""

    @aegis.command
    def insert_models(self, shop: ShardKey[str], items: list[ItemModel]) -> None:
        insert(self.db, shop, [(item.name, item.price, item.note) for item in items])

    @aegis.command
    def insert_data(self, shop: ShardKey[str], items: list[ItemData]) -> None:
        insert(self.db, shop, [(item.name, item.price, item.note) for item in items])

    @aegis.query
    def select_models(self, shop: ShardKey[str]) -> list[ItemModel]:
        return [ItemModel(name=name, price=price, note=note) for name, price, note in select(self.db, shop).fetchall()]

    @aegis.query
    def select_data(self, shop: ShardKey[str]) -> list[ItemData]:
        return [ItemData(name=name, price=price, note=note) for name, price, note in select(self.db, shop).fetchall()]
