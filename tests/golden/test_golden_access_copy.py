"""The second copy of the users keeps its encoding."""

from pathlib import Path

from aegis_replication._core.consensus.configuration import Configuration, decode_configuration
from aegis_replication.storage.access_copy import read_access_copy
from aegis_replication.storage.files import RealFiles


def test_copy_of_the_users_is_read_as_released():
    entry = read_access_copy(RealFiles(), str(Path(__file__).with_name("access-copy-1")))

    assert (entry.id, decode_configuration(entry.payload)) == ((2, 7), Configuration(("n1",), access=b"rules"))
