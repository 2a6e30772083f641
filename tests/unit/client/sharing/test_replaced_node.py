"""A shared node that is replaced between a client's comparison and its connection. No real node runs."""

from unittest.mock import AsyncMock, MagicMock, Mock

import msgspec
import pytest

from aegis_replication._base.paths import IDENTITY_NAME
from aegis_replication._base.shared_files import Answer, SharedFiles
from aegis_replication._client.sharing import dialer
from aegis_replication._client.sharing.wishes import Wishes
from aegis_replication.errors import Unavailable
from aegis_replication.log import FORMAT_HIGHEST

WISHES = Wishes(settings={"limits.value_bytes": 4_000_000})


def node(number, wishes):
    return Answer(wishes=msgspec.to_builtins(wishes), node=number, format_highest=FORMAT_HIGHEST)


@pytest.mark.parametrize("first", [None, node(1, WISHES)], ids=["started", "found"])
@pytest.mark.parametrize("successor", [None, node(2, Wishes())], ids=["starting", "serving"])
async def test_client_uses_no_node_that_it_has_not_compared(first, successor, tmp_path, monkeypatch):
    ask, successors = Mock(return_value=first), [successor]

    def launch(files, order, start_lock):
        ask.return_value = node(order.given_ns, order.wishes)
        return Mock(wait_ready=AsyncMock(return_value=None))

    async def connect_after_a_pause(path, seconds):
        if successors:
            ask.return_value = successors.pop()
        return MagicMock()

    monkeypatch.setattr(SharedFiles, "ask", ask)
    monkeypatch.setattr(dialer, "Launch", launch)
    monkeypatch.setattr(dialer.local_sockets, "connect_on_loop", connect_after_a_pause)
    monkeypatch.setattr(dialer, "connect_socket", AsyncMock())
    client = dialer.SharedDialer(tmp_path, WISHES)
    client.files.make_folder()
    client.on_failed = Mock()
    (tmp_path / "shared/clients").touch()
    (tmp_path / IDENTITY_NAME).touch()

    with pytest.raises(Unavailable, match="was replaced"):
        await client.dial("", timeout=60, on_replies=Mock(), on_lost=Mock())
    await client.dial("", timeout=60, on_replies=Mock(), on_lost=Mock())

    assert ask.return_value.wishes["settings"] == WISHES.settings
    client.on_failed.assert_not_called()  # so the waiting calls dial again
