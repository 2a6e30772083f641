"""Holds a lock with etcd-client-py, which wraps the Rust client, until standard input ends. Arguments: URL NAME."""

import asyncio
import sys

from etcd_client import Client, EtcdLockOption


async def main(url, name):
    async with Client([url]).with_lock(EtcdLockOption(lock_name=name.encode(), ttl=600)):
        print("locked", flush=True)
        await asyncio.to_thread(sys.stdin.read)


asyncio.run(main(*sys.argv[1:]))
