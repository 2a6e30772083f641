"""The ports on loopback that stand in for Unix sockets: only the processes that can read the secret get through."""

import asyncio
import contextlib
import ctypes
import gc
import shutil
import socket
import struct
from ctypes import wintypes

import pytest

from aegis_replication._base.system.windows import local_sockets, private_files


@pytest.fixture
def path(tmp_path):
    return tmp_path / "socket"


@pytest.fixture
async def served(path):
    """Greet each caller at `path`, and yield the list of those who were passed on."""

    async def greet(reader, writer):
        callers.append(writer)
        writer.write(b"hello")
        writer.close()

    callers = []
    with contextlib.closing(await local_sockets.start_server(greet, local_sockets.bind(str(path)))):
        yield callers


def address_of(path):
    return "127.0.0.1", local_sockets._read_address(str(path)).port


async def read_all(connection):
    """Return what comes until the other side closes the connection."""
    received = b""
    with connection, contextlib.suppress(ConnectionError):
        connection.settimeout(60)
        while data := await asyncio.to_thread(connection.recv, 100):
            received += data
    return received


async def greeting(path):
    return await read_all(await local_sockets.connect_on_loop(str(path), 60))


@pytest.mark.parametrize("sent", [bytes(64), b"stop\n" * 20], ids=["wrong proof", "request"])
async def test_caller_without_the_secret_is_told_nothing_and_reaches_no_protocol(path, served, sent):
    stranger = socket.create_connection(address_of(path))
    stranger.sendall(sent)

    assert await read_all(stranger) == b""
    assert not served
    assert await greeting(path) == b"hello"


async def test_silent_caller_is_dropped(path, served, monkeypatch):
    monkeypatch.setattr(local_sockets, "PROOF_SECONDS", 0)

    assert await read_all(socket.create_connection(address_of(path))) == b""


async def test_silent_callers_make_way_for_the_owner(path, served, monkeypatch):
    monkeypatch.setattr(local_sockets, "PROOF_SECONDS", 3600)
    monkeypatch.setattr(local_sockets, "STRANGERS_MAX", 2)
    with socket.create_connection(address_of(path)) as oldest, socket.create_connection(address_of(path)):
        assert await greeting(path) == b"hello"
        assert await read_all(oldest) == b""


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # asyncio leaves the socket of a failed accept to the collector
async def test_listener_outlasts_a_caller_that_resets_its_connection(path, served, caplog):
    caplog.set_level("CRITICAL", "asyncio")  # the record of its error would keep that socket
    with socket.create_connection(address_of(path)) as stranger:
        stranger.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("HH", 1, 0))

    assert await greeting(path) == b"hello"
    gc.collect()


async def test_listener_without_the_secret_is_refused_and_does_not_learn_it(path):
    async def echo_proof(reader, writer):
        heard.append(await reader.readexactly(64))
        writer.write(heard[0][32:])
        writer.close()

    heard, listener = [], local_sockets.bind(str(path))
    secret = local_sockets._read_address(str(path)).secret
    async with await asyncio.start_server(echo_proof, sock=listener):
        with pytest.raises(ConnectionRefusedError):
            await greeting(path)

    assert secret not in heard[0]


async def test_copy_of_a_sockets_file_leads_nowhere(path, served, tmp_path):
    shutil.copyfile(path, tmp_path / "copy")

    with pytest.raises(ConnectionRefusedError):
        await greeting(tmp_path / "copy")


def test_port_cannot_be_bound_a_second_time(path):
    with local_sockets.bind(str(path)), socket.socket() as second:
        second.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)

        with pytest.raises(OSError, match=r"10013|10048"):
            second.bind(address_of(path))


def trustees(path):
    """Return those whom a file's access control list admits, in the notation of SDDL."""
    security, descriptor, text = ctypes.WinDLL("advapi32"), ctypes.create_string_buffer(4096), wintypes.LPWSTR()
    assert security.GetFileSecurityW(str(path), 4, descriptor, len(descriptor), ctypes.byref(wintypes.DWORD()))
    assert security.ConvertSecurityDescriptorToStringSecurityDescriptorW(descriptor, 1, 4, ctypes.byref(text), None)
    return {entry.rpartition(";")[2] for entry in text.value.split(")") if "(A;" in entry}


def test_secret_and_folder_admit_only_one_user_besides_administrators_and_the_system(path, tmp_path):
    private_files.make_private_directory(str(tmp_path / "folder"))

    with local_sockets.bind(str(path)):
        for each in (path, tmp_path / "folder"):
            [user] = trustees(each) - {"SY", "BA"}
            assert user.startswith("S-1-5-21-") or user == "LA"
