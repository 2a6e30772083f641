"""A PEM file is read whole, or refused."""

import ssl

import pytest

from aegis_replication.errors import ConfigError
from aegis_replication.transport.credential_files import read_pem
from tests.support.certificate_sets import Certificates


@pytest.fixture
def bundle(tmp_path):
    """A function that joins the certificates of two authorities by a template, and returns the file."""
    first, second = (Certificates(tmp_path / name).ca.read_text().strip() for name in "ab")

    def join(template):
        (path := tmp_path / "bundle.pem").write_text(template.format(first, second), "utf-8")
        return path

    return join


@pytest.mark.parametrize(
    "template", ["{}\n{}\n", "\ufeff{}\r\n\ufeff{}", "#-----BEGIN CERTIFICATE-----\n{}\n\n# second\n{}\n"]
)
def test_accepted_bundle_gives_openssl_all_its_certificates(bundle, template):
    read_pem(path := bundle(template), "ca")

    (context := ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)).load_verify_locations(path)

    assert context.cert_store_stats()["x509"] == 2


@pytest.mark.parametrize("template", [" {}\n{}\n", "{}\n  {}\n", "{}{}\n", "{}\n\n\ufeff{}\n"])
def test_bundle_of_which_openssl_would_skip_a_certificate_is_refused(bundle, template):
    with pytest.raises(ConfigError, match="put each BEGIN and END at the start of a line"):
        read_pem(bundle(template), "ca")
