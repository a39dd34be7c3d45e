"""Contexts saved by `quorate login`. The Rust library does not read them."""

import json

import pytest

from processes import REQUEST_TIMEOUT_MS, DriverError

pytestmark = pytest.mark.usefixtures("reconnect")


@pytest.fixture(scope="module")
def saved(cluster):
    password = cluster.home / "password"
    password.write_text("a long password")
    cluster.run("user passwd app --password-file", password)
    cluster.run("login --context-name certificate")
    cluster.run("login app --context-name password --password-file", password, certs=cluster.ca_only)
    return (cluster.home / ".quorate/contexts.json").read_text()


@pytest.fixture
def file(cluster, saved):
    path = cluster.home / ".quorate/contexts.json"
    yield path
    path.write_text(saved)


def connect(driver, **options):
    driver("connect", timeout_ms=REQUEST_TIMEOUT_MS, **options)


def test_a_context_supplies_endpoints_and_credentials(cluster, drivers, file):
    for driver in drivers[1:]:
        for context in ("certificate", "password"):
            connect(driver, context=context)
            assert driver("put", key="context", value=context)
        # The login token is not sent to other endpoints than the saved ones.
        connect(driver, context="password", endpoints=cluster.endpoints[:1])
        with pytest.raises(DriverError, match="UNAUTHENTICATED"):
            driver("get", key="context")
        with pytest.raises(DriverError, match=r"no context `constructor`.*certificate, password"):
            connect(driver, context="constructor")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_the_current_context_is_the_default_in_any_encoding(drivers, file, encoding):
    text = json.dumps(
        {"current": "é", "contexts": {"é": {"endpoints": ["no-port"]}}}, indent=1, ensure_ascii=False
    )
    file.write_bytes(("\ufeff" + text.replace("\n", "\r\n")).encode(encoding))
    for driver in drivers[1:]:
        with pytest.raises(DriverError, match="`no-port` is not an address"):
            connect(driver)


def test_an_invalid_file_is_named_but_not_quoted(drivers, file):
    contexts = ["7", "{}", '{"endpoints": "a:1"}', '{"endpoints": ["a:1"], "session": "hunter2"}', "hunter2"]
    texts = [f'{{"current": "a", "contexts": {{"a": {context}}}}}' for context in contexts]
    for text in [*texts, "", "[]", "[" * 100_000, "{}" + " " * (1 << 20)]:
        file.write_text(text)
        for driver in drivers[1:]:
            with pytest.raises(DriverError, match=r"contexts\.json.*log in again.*FIELD_INVALID") as error:
                connect(driver)
            assert "hunter2" not in str(error.value)
    for driver in drivers:
        driver.connect()  # With explicit endpoints, the file is not read.
