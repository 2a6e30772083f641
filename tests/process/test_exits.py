"""Tests of programs that use the library after their main thread has returned, at exit, and without new threads."""

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

from tests.support.free_ports import free_ports

PROGRAM = """
import asyncio, atexit, logging, sys, threading

logging.disable(logging.WARNING)  # such as that of a slow disk

def use_async(name):
    import aegis_replication as aegis
    from aegis_replication._server.offline.restoring import restore
    from aegis_replication.storage.directory import DirectoryStorage

    for function in (DirectoryStorage.open, restore):
        function.__kwdefaults__["segment_bytes"] = 128 * 1024

    async def use(store):
        path = f"{name}-async-{store}"
        async with aegis.open(path, store=store, listen=f"127.0.0.1:{sys.argv[1]}") as db:
            await db.put("key", name)
            async with aegis.connect(f"localhost:{sys.argv[1]}") as client:
                await client.backup(f"{path}.backup")
        await aegis.restore(f"{path}.backup", f"{path}-restored", cluster="restored")
        async with aegis.open(f"{path}-restored", store=store) as db:
            print((await db.get("key")).value.decode(), "async", store)

    for store in sys.argv[2:]:
        asyncio.run(use(store))

def use_blocking(name):
    from aegis_replication import sync

    store = sys.argv[-1]
    with sync.open(name, store=store) as db:
        db.put("key", name)
        db.backup(f"{name}.backup")
    sync.restore(f"{name}.backup", f"{name}-restored", cluster="restored")
    with sync.open(f"{name}-restored", store=store) as db:
        print(db.get("key").value.decode(), "blocking", store)

def after_main():
    threading.main_thread().join()
    use_async("late")  # even the import comes after the main thread
    use_blocking("late")

def at_exit():
    use_blocking("exit")

    def refuse(thread):
        raise RuntimeError("can't start new thread")

    threading.Thread.start = refuse
    try:
        use_async("threadless")
    except sys.modules["aegis_replication.errors"].StorageError as error:
        print("refused" if "needs threads" in str(error) else error)
    del sys.argv[3:]
    use_blocking("threadless")

atexit.register(at_exit)
threading.Thread(target=after_main).start()
"""


def test_databases_work_after_the_main_thread_at_exit_and_without_new_threads(tmp_path: Path) -> None:
    stores = ["memory", "disk"] if find_spec("rocksdict") else ["memory"]
    command = [sys.executable, "-c", PROGRAM, str(free_ports(1)[0]), *stores]

    ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100)

    assert (ran.returncode, ran.stderr) == (0, "")
    assert ran.stdout.splitlines() == [
        *(f"late async {store}" for store in stores),
        f"late blocking {stores[-1]}",
        f"exit blocking {stores[-1]}",
        "threadless async memory",
        *(["refused"] if "disk" in stores else []),
        "threadless blocking memory",
    ]
