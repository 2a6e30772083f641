"""Share a shopping list between three devices that work offline, and see what travels between them.

python examples/crdt_shopping_cart.py
"""

import time

from aegis_replication.crdt import LWWRegister, ORMap, ORSet, ResettableCounter, Text

# The clock decides between concurrent writes to a register.
phone, laptop, server = (ORMap(name, clock=time.time) for name in ("phone", "laptop", "server"))

# Each change returns its delta; send it, lose it, or send it twice.
first = phone.at("items", ORSet).add("tea")
server.merge(first)
print(f"one item is {len(first.to_bytes())} bytes on the wire")

# Both go offline and change the same things.
phone.at("items", ORSet).add("milk")
phone.at("note", Text).insert(0, "for Sunday")
laptop.merge(server)
laptop.at("items", ORSet).remove("tea")
laptop.at("items", ORSet).add("bread")
laptop.at("note", Text).insert(0, "cheap! ")
laptop.at("shop", LWWRegister).set("corner shop")
laptop.at("asked", ResettableCounter).increment()

# Back online: tell the server what was seen, and get exactly what is missing.
for device in (phone, laptop, phone):
    server.merge(device.delta(server.context()))
    device.merge(server.delta(device.context()))

print("phone and laptop agree:", phone.value() == laptop.value())
print(server.to_json())
