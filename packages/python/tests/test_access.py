"""TLS, ACL users and Unix sockets."""

import pytest
import trustme
from support import never, start, warm

import shoal_cache

# As in the manual.
RIGHTS = ["~c:*", "+@read", "+@write", "+@connection", "+cluster|nodes", "-@dangerous"]


def test_tls_with_a_client_certificate_and_a_user(nodes, tmp_path):
    authority = trustme.CA()
    issued = authority.issue_cert("127.0.0.1")
    ca, cert, key = (str(tmp_path / name) for name in ("ca", "cert", "key"))
    authority.cert_pem.write_to_path(ca)
    issued.cert_chain_pems[0].write_to_path(cert)
    issued.private_key_pem.write_to_path(key)
    user = ["app", "on", ">p@ss", *RIGHTS]
    with start(nodes, tls_cert_file=cert, tls_key_file=key, tls_ca_cert_file=ca, user=user) as server:
        with pytest.raises(shoal_cache.Unavailable, match="CERTIFICATE_VERIFY_FAILED"):
            server.cache("c").get("k")
        url = "rediss://app:p%40ss@" + server.url.rpartition("@")[2]
        options = {"ssl_ca_certs": ca, "ssl_certfile": cert, "ssl_keyfile": key, "timeout": 10}
        with shoal_cache.connect(url, **options) as first, shoal_cache.connect(url, **options) as second:
            cache, other = first.cache("c", near="8mb"), second.cache("c")
            large = "x" * 3_000_000
            other.get_or_compute("k", lambda: large, tags=["t"])
            warm(cache, "k", large)
            if nodes > 1:
                server.nodes[0].kill()
            assert other.delete_tagged("t") == 1
            assert other.add("k", 1)
            warm(cache, "k", 1)
            other.incr("k")
            warm(cache, "k", 2)
            with pytest.raises(shoal_cache.AccessDenied):
                first.cache("foreign").get_or_compute("k", never)


@pytest.mark.parametrize("near", [0, "1mb"])
@pytest.mark.parametrize("password", ["mistaken", None])
def test_a_wrong_password_is_no_outage(shoal_url, near, password):
    with shoal_cache.connect(shoal_url, password=password) as client, pytest.raises(shoal_cache.AccessDenied):
        client.cache("c", near=near).get_or_compute("k", never)


def test_missing_rights_are_named(caplog):
    with (
        shoal_cache.start(user=["app", "on", ">pw", "~*", "+@all", "-cluster", "-client"]) as server,
        shoal_cache.connect(server.url, username="app", password="pw") as client,
    ):
        assert client.cache("plain").add("k", 1)
        assert "cannot be listed" in caplog.text
        with pytest.raises(shoal_cache.AccessDenied, match="tracking"):
            client.cache("near", near="1mb").get("k")


def test_unix_socket(tmp_path):
    path = tmp_path / "s"
    with (
        shoal_cache.start(unixsocket=path, requirepass="pw") as server,
        shoal_cache.connect(f"unix://:pw@{path}") as client,
    ):
        for value in range(2):
            server.cache("c").set("k", value)
            warm(client.cache("c", near="1mb"), "k", value)
        server.close()
        assert client.cache("d").get_or_compute("k", lambda: 1) == 1
