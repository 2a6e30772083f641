"""A node admits nobody on the strength of absent or outdated access rules."""

import asyncio
import contextlib

import pytest

import aegis_replication as aegis
from aegis_replication.crdt import GCounter
from aegis_replication.transport.base import IN_PROGRAM
from tests.support.certificate_sets import Certificates
from tests.support.free_ports import addresses
from tests.support.waiting import HUNG_SECONDS


@pytest.mark.parametrize("insecure", [False, True])
async def test_optional_certificates_admit_a_stranger_only_if_the_node_is_insecure(tmp_path, insecure):
    certificates, (listen,) = Certificates(tmp_path / "certs"), addresses(1)
    tls = certificates.good("node", "n1", client_cert="optional")

    async def is_admitted(**options):
        async with aegis.connect(listen, tls=certificates.none(), timeout=HUNG_SECONDS, **options) as stranger:
            try:
                return (await stranger.get("k")).value == b"secret"
            except aegis.Unauthenticated:
                return False

    async with aegis.open(listen=listen, tls=tls, insecure=insecure) as db:
        await db.put("k", "secret")
        assert await is_admitted() == insecure

        async with aegis.connect(listen, tls=certificates.good("client", "root"), timeout=HUNG_SECONDS) as root:
            token = await root.add_user("root", "admin")
            assert await is_admitted(token=token)
            await root.remove_all_users()
        assert await is_admitted() == insecure


@pytest.mark.long
@pytest.mark.parametrize("is_cut_off", [False, True], ids=["told", "refused"])
async def test_removed_node_with_users_serves_no_reads_to_a_deleted_user(tmp_path, is_cut_off):
    names = ["n1", "n2", "n3"]
    peers, listen = dict(zip(names, addresses(3), strict=True)), dict(zip(names, addresses(3), strict=True))

    def node(name):
        return aegis.open(tmp_path / name, node_id=name, peers=peers, listen=listen[name], timeout=HUNG_SECONDS)

    async with node("n1") as db, node("n2"), node("n3") as removed:
        await db.put("k", "secret", consistency="all")
        await db.crdt("visits", GCounter).increment(consistency="all")
        await db.add_user("root", "admin")
        token = await db.add_user("former", "read")
        await db.put("last", "1", consistency="all")
        if is_cut_off:
            await removed.close()
        await db.remove_node("n3")
        await db.remove_user("former")

        async with node("n3") if is_cut_off else contextlib.nullcontext(removed) as outsider:
            async with asyncio.timeout(HUNG_SECONDS):
                while not outsider.node.groups.is_outsider:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
            async with aegis.connect(listen["n3"], token=token, timeout=0.5) as former:
                with pytest.raises(aegis.AegisError):
                    await former.get("k", consistency="one")
                with pytest.raises(aegis.AegisError, match="its users may be outdated"):
                    await former.crdt("visits", GCounter).value(consistency="one")
            assert outsider.node.guard.may_be_outdated(outsider.node.guard.identify(IN_PROGRAM, b"")) is False
