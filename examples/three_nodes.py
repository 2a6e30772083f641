"""Three programs that share one object. Each keeps a copy on its disk, and any two of them can go on alone.

Save this file. Start each of these in a terminal of its own:

    python three_nodes.py n1
    python three_nodes.py n2
    python three_nodes.py n3

Book a seat at any of them. All give the same answers:

    curl -X POST http://127.0.0.1:8001/12A/ada      ada
    curl -X POST http://127.0.0.1:8002/12A/bob      ada (she was first)
    curl http://127.0.0.1:8003/12A                  ada

Kill one, with Ctrl-C or kill -9: the other two answer. Start it again with the same command, and it catches up.

Add a fourth, and write its name into MEMBERS below, for later starts:

    python three_nodes.py n4
    aegis node add n4=127.0.0.1:7404 --endpoints 127.0.0.1:7501

Look at them, and back them up while they run (docs/how-to/recovery.md shows how to restore):

    aegis status --endpoints 127.0.0.1:7501
    aegis backup seats.backup --endpoints 127.0.0.1:7501
"""

import asyncio
import contextlib
import sys

import aegis_replication as aegis

NODES = {  # the ports for the other nodes, for `aegis` and other clients, and for HTTP
    "n1": (7401, 7501, 8001),
    "n2": (7402, 7502, 8002),
    "n3": (7403, 7503, 8003),
    "n4": (7404, 7504, 8004),
}
MEMBERS = ("n1", "n2", "n3")  # begin the cluster; others join it


class Seats(aegis.StateMachine):
    """The shared object. The leader runs each command, and the other nodes copy its changes."""

    taken: dict[str, str]

    def __init__(self) -> None:
        self.taken = {}

    @aegis.command
    def book(self, seat: str, who: str) -> str:
        """Give `seat` to `who` unless it is taken; who has it now."""
        return self.taken.setdefault(seat, who)

    @aegis.query
    def holder(self, seat: str) -> str:
        """Who has `seat`; "" if it is free."""
        return self.taken.get(seat, "")


async def main(name: str) -> None:
    _, client_port, http_port = NODES[name]
    node = aegis.open(
        f"data-{name}",  # one directory for each node, the same at every start
        node_id=name,
        peers={each: f"127.0.0.1:{NODES[each][0]}" for each in (*MEMBERS, name)},  # also the same at every start
        joins=name not in MEMBERS,
        listen=f"127.0.0.1:{client_port}",
        state_machine=Seats,
    )
    async with node as db:
        seats = db.machine(Seats)

        async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            """One HTTP request. Use your web framework here."""
            method, path, *_ = (await reader.readuntil(b"\r\n\r\n")).decode().split()
            seat, _, who = path.strip("/").partition("/")
            try:
                status, text = "200 OK", await (seats.book(seat, who) if method == "POST" else seats.holder(seat))
            except aegis.AegisError as error:  # such as: too few nodes run
                status, text = "503 Service Unavailable", str(error)
            writer.write(f"HTTP/1.1 {status}\r\nConnection: close\r\n\r\n{text}\n".encode())
            await writer.drain()
            writer.close()

        async with await asyncio.start_server(answer, "127.0.0.1", http_port):
            print(f"{name} answers at http://127.0.0.1:{http_port}", flush=True)
            await db.wait_failed()  # waits for ever, unless the node fails; then the program ends with the reason


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):  # Ctrl-C
        asyncio.run(main(sys.argv[1]))
