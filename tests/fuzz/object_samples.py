"""Sample calls of every mutating method of each object type."""

CALLS = {
    "GCounter": [("increment",), ("increment", 4)],
    "PNCounter": [("increment", 2), ("decrement", 5)],
    "ResettableCounter": [("increment", 2), ("reset",), ("decrement",)],
    "LWWRegister": [("set", "old"), ("set_if_newer", {"a": [1.5, None, b"x"]}, 2**62)],
    "MVRegister": [("set", 1), ("clear",), ("set", [2])],
    "MaxRegister": [("set", 3), ("set", 2.5)],
    "MinRegister": [("set", 3), ("set", 2.5)],
    "EWFlag": [("disable",), ("enable",)],
    "DWFlag": [("enable",), ("disable",)],
    "GSet": [("add", ("a", (1, b"b"))), ("add", 7)],
    "TwoPSet": [("add", "a"), ("remove", "a"), ("add", "a"), ("add", "b")],
    "ORSet": [("add", "a"), ("clear",), ("update", range(3)), ("remove", 1)],
    "RWSet": [("add", "a"), ("add", "b"), ("remove", "a")],
    "Bag": [("add", "a", 3), ("remove", "a"), ("add", "b"), ("discard", "b")],
    "LWWMap": [
        ("update", {(1, 2): 1, "b": 2}),
        ("set", "c", 3),
        ("remove", "b"),
        ("set_if_newer", "d", 4, 5),
        ("remove_if_newer", "d", 6),
    ],
    "ORMap": [("remove", "a")],
    "List": [("append", 1, [2]), ("insert", 0, "é"), ("delete", 1)],
    "Text": [("append", "wörld"), ("insert", 0, "hello "), ("delete", 0, 2)],
}
