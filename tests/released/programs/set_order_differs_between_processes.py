"""A stored set is read in two pages, with a restart between. 0.2.0 promised one order on all nodes. Passes on 0.3.0 too."""

import tempfile

from _support import check, python, write

PROGRAM = """
    import sys
    import aegis_replication as aegis
    from aegis_replication import sync

    class Mailing(aegis.StateMachine):
        members: set[str] = set()

        @aegis.command
        def join(self, names: list[str]) -> None:
            self.members.update(names)

        @aegis.query
        def page(self, start: int) -> list[str]:
            return list(self.members)[start : start + 20]

    with sync.open("data", machines=[Mailing], timeout=30) as db:
        if not (start := int(sys.argv[1])):
            db.machine(Mailing).join([f"user{n}" for n in range(40)])
        print(*db.machine(Mailing).page(start))
"""


def main():
    with tempfile.TemporaryDirectory() as folder:
        write(folder, program=PROGRAM)
        pages = [python(folder, "program.py", start, PYTHONHASHSEED=seed) for start, seed in (("0", "1"), ("20", "2"))]
        return f"{len(set(' '.join(pages).split()))} members"


check("40 members", main)
