"""A nightly script calls a class of a shared directory while the application isn't connected. Passes on 0.3.0."""

import tempfile

from _support import check, python, write

SHOP = """
    import aegis_replication as aegis

    class Till(aegis.StateMachine):
        sold: int = 0

        @aegis.command
        def sell(self) -> int:
            self.sold += 1
            return self.sold

        @aegis.query
        def total(self) -> int:
            return self.sold
"""
PROGRAM = """
    from aegis_replication import sync
    from shop import Till

    with sync.open("data", shared=True, timeout=30, {}) as db:
        print(db.machine(Till).{}())
"""


def main():
    with tempfile.TemporaryDirectory() as folder:
        write(folder, shop=SHOP, app=PROGRAM.format("machines=[Till]", "sell"), script=PROGRAM.format("", "total"))
        return [python(folder, f"{name}.py") for name in ("app", "script")]


check(["1", "1"], main)
