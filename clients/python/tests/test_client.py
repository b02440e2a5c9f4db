"""Configuration, closing, and the exception for each kind of mistake or failure."""

import inspect
import pickle

import pytest
from support import LONG_TTL, frozen

import lograft

NOWHERE = "127.0.0.1:1"

WRONG_TYPES = """
    connect(2379)
    connect([2379])
    connect(token=1)
    connect(ca_file=1)
    connect(timeout="5")
    client.get(None)
    client.get("k", revision="1")
    client.list(limit=1.5)
    client.count(1)
    client.history(["k"])
    client.set("k", 1)
    client.set("k", None)
    client.set("k", [1, 2])
    client.set("k", "v", if_absent="no")
    client.set("k", "v", lease="1")
    client.set("k", "v", fenced_by="job")
    client.set("k", "v", fenced_by=client.lease(10))
    client.set("k", "v", fenced_by=None)
    client.set_json("k", 1, fenced_by=None)
    client.delete("k", fenced_by=None)
    client.set_json("k", object())
    client.delete(1)
    client.delete_prefix(None)
    client.update("k", "v")
    client.update("k", lambda old: None)
    client.txn().when(True)
    client.txn().set("k", 1)
    client.txn().fenced_by(None)
    lograft.key("k").has_version("1")
    lograft.key("k").has_value(1)
    lograft.key("a").exists() and lograft.key("b").exists()
    client.watch(1)
    client.watch("k", resume=1.5)
    client.watch("k").next(timeout="1")
    client.mirror(None)
    client.lease(None)
    client.lock(1)
    client.campaign("job", 1)
    client.leader(None)
"""

INVALID = """
    connect([])
    connect("ftp://host:1")
    connect("http://192.0.2.1:2379", token="unencrypted")
    connect(token_file="missing.token")
    connect(username="ann")
    connect(password="sesame")
    connect(username="ann", password="sesame", token="both")
    connect("https://host:1", ca_file="missing.crt")
    client.get("")
    client.set("k" * 5000, "v")
    client.set("k", bytes(1600 * 1024))
    client.set("k", "v", if_absent=True, if_revision=1)
    client.set("k", "v", ttl=10, lease=1)
    client.delete_prefix("")
    client.txn().set("k", "1").set("k", "2").commit()
    client.watch("k", resume="nonsense")
    client.watch("k").next(timeout=-1)
    client.lease(0)
    client.register("", "v")
    client.register("k", "v", ttl=0)
"""

DURATIONS = """
    connect(timeout=number).get("k")
    connect(connect_timeout=number).get("k")
    client.set("k", "v", ttl=number)
    client.lease(number)
    client.register("r", "v", ttl=number).close()
    client.lock("job", ttl=number).release()
    client.lock("job", timeout=number).release()
    released.wait_lost(number)
"""

INTEGERS = """
    client.get("k", revision=number)
    client.list(limit=number)
    client.history("k", limit=number)
    client.set("k", "v", if_revision=number)
    client.set("k", "v", lease=number)
    lograft.key("k").has_version(number)
"""


@pytest.fixture
def unexpected(connect, client):
    """Evaluates each line, and returns those whose exception, or None, is not of the expected type."""

    def unexpected(lines, expected, **names):
        names.update(lograft=lograft, connect=connect, client=client, released=released)
        errors = dict.fromkeys(line.strip() for line in lines.strip().splitlines())
        for line in errors:
            try:
                eval(line, names)
            except Exception as error:
                errors[line] = error
        return {line: error for line, error in errors.items() if not isinstance(error, expected)}

    released = client.lock("released")
    released.release()
    return unexpected


def test_a_wrong_type_is_refused(unexpected, other):
    assert unexpected(WRONG_TYPES, TypeError) == {}
    assert other.count() == 0


def test_an_invalid_argument_is_refused(unexpected, other):
    assert issubclass(lograft.InvalidArgumentError, ValueError)
    assert unexpected(INVALID, lograft.InvalidArgumentError) == {}
    assert other.count() == 0


def test_a_number_out_of_range_is_refused(unexpected):
    for number in (-1, float("nan")):
        assert unexpected(DURATIONS, ValueError, number=number) == {}
    for number in (-1, 2**64):
        assert unexpected(INTEGERS, ValueError | OverflowError, number=number) == {}


def test_a_huge_number_causes_no_panic(unexpected, capfd):
    for number in (2**63 - 1, 1e19, 1e300, float("inf")):
        assert unexpected(DURATIONS, lograft.Error | None, number=number) == {}
    assert unexpected(INTEGERS, lograft.Error | None, number=2**64 - 1) == {}
    assert "panicked" not in capfd.readouterr().err


@pytest.mark.parametrize("name", ["Client", "Txn", "Watch", "Mirror", "Lease", "Lock", "Registration"])
def test_both_clients_have_the_same_documented_interface(name):
    def interface(kind):
        members = {name: member for name, member in inspect.getmembers(kind) if not name.startswith("_")}
        assert [name for name, member in members.items() if not member.__doc__] == []
        return {name: parameters(member) if callable(member) else None for name, member in members.items()}

    def parameters(method):
        return [each.replace(annotation=None) for each in inspect.signature(method).parameters.values()]

    assert interface(getattr(lograft, name)) == interface(getattr(lograft, f"Async{name}"))


def test_a_dead_endpoint_is_skipped(connect, endpoint):
    for endpoints in ([NOWHERE, endpoint], f"{NOWHERE},{endpoint}"):
        client = connect(endpoints)
        assert client.set("k", "v")
        assert endpoint in repr(client)


def test_a_write_that_was_never_sent_is_safe_to_retry(connect):
    with pytest.raises(lograft.UnavailableError, match=NOWHERE):
        connect(NOWHERE, timeout=0.2).set("k", "v")


def test_a_write_without_a_response_has_an_unknown_outcome(connect, endpoint):
    client = connect(timeout=1)
    client.get("k")
    with frozen(endpoint), pytest.raises(lograft.UnknownOutcomeError):
        client.delete("absent")


def test_a_pickled_client_finds_its_token_file_from_another_directory(monkeypatch, tmp_path):
    (tmp_path / "token").write_text("secret")
    monkeypatch.chdir(tmp_path)
    pickled = pickle.dumps(lograft.Client(token_file="token"))
    monkeypatch.chdir(tmp_path.parent)
    assert b"secret" not in pickled
    pickle.loads(pickled).close()


def test_an_error_survives_pickling(other):
    revision = other.set("k", "v")
    with pytest.raises(lograft.Error) as caught:
        other.set("k", "v", if_absent=True)
    copy = pickle.loads(pickle.dumps(caught.value))
    assert (type(copy), str(copy), copy.found) == (lograft.ConditionFailedError, str(caught.value), revision)


def test_closing_ends_only_what_this_client_has_opened(client, other):
    theirs = other.lock("theirs")
    lock = client.lock("job", ttl=LONG_TTL)
    client.set("leased", "", lease=client.lease(LONG_TTL))
    watch = client.watch("k")

    client.close()
    assert not lock.held
    assert [entry.key for entry in other.list()] == [theirs.key]
    assert list(watch) == []
    with pytest.raises(lograft.Error, match="closed"):
        client.get("k")


def test_an_error_does_not_quote_the_password_in_an_endpoint():
    with pytest.raises(lograft.InvalidArgumentError, match="user name or password") as raised:
        lograft.Client("https://ann:secret@db1:2379")
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize("argument", ["token_file", "ca_file"])
def test_an_error_does_not_quote_a_secret_in_place_of_its_file(argument):
    secret = "Ab1" * 14 + "c"
    with pytest.raises(lograft.InvalidArgumentError, match="path of a file") as raised:
        lograft.Client("https://127.0.0.1:1", **{argument: f"lograft_{secret}"})
    assert secret not in str(raised.value)
