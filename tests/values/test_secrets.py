"""Raw data that validation turns into a secret is refused, as the object would be."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import date
from typing import Annotated, Any, Generic, Literal, ReadOnly, TypedDict, TypeVar

import pytest
from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    Field,
    PlainValidator,
    RootModel,
    Secret,
    SecretBytes,
    SecretStr,
    SkipValidation,
    WrapValidator,
    create_model,
    field_serializer,
    field_validator,
    model_validator,
)
from pydantic_core import core_schema

from raftoral import InvalidInput, ReceiveSignal, Registry, WorkflowFailed, durable, register_type
from raftoral.convert import EXACT_VALUES
from raftoral.replay.calls.packing import result_bytes
from raftoral.testing import World


class Account(BaseModel):
    """It cannot be stored as an object, even without a token."""

    filter: re.Pattern = re.compile(".")
    token: SecretStr = SecretStr("anonymous")


class Vault(BaseModel):
    """Its secrets are nested."""

    keys: dict[str, list[SecretBytes]] = {}
    pin: Secret[int] | None = None


@dataclass
class Door:
    """A class of another library."""

    account: Account


@pytest.mark.parametrize(
    ("kind", "raw", "place"),
    [
        (Account, {"token": "4711"}, "it.token"),
        (list[Account | int], [1, {"token": "4711"}], "it[1].token"),
        (Vault, {"keys": {"a": ["4711"]}}, "it.keys.a[0]"),
        (Vault, {"pin": 4711}, "it.pin"),
        (Door, {"account": {"token": "4711"}}, "it.account.token"),
        (RootModel[SecretStr], "4711", "it"),
    ],
)
def test_the_refusal_names_the_place_and_not_the_secret(kind, raw, place):
    """The secret may be at any depth."""
    with pytest.raises(InvalidInput, match="clear text") as refused:
        EXACT_VALUES.encode_as(raw, kind, "it")
    assert str(refused.value).startswith(place)
    assert "4711" not in str(refused.value)


def test_raw_data_without_a_secret_is_stored():
    """A default is not in it."""
    assert EXACT_VALUES.encode_as({"filter": "a+"}, Account) == {"filter": "a+"}


@durable
def sync(account: Account):
    """Take an account as the input and as a signal."""
    other = yield from ReceiveSignal("other", Account)
    return account.token == other.token


def test_no_input_signal_or_result_stores_one():
    """Each arrives as plain data."""

    def log_in() -> Account: ...

    world, raw = World(Registry.of(sync)), {"token": "4711"}
    with pytest.raises(InvalidInput, match="clear text"):
        world.start(sync, raw)
    with pytest.raises(InvalidInput, match="clear text"):
        EXACT_VALUES.encode_payload(raw, [Account], "signal other")
    with pytest.raises(WorkflowFailed, match="clear text"):
        result_bytes("log_in", log_in, raw)


@pytest.mark.usefixtures("earlier_rules")
def test_a_run_of_an_earlier_release_still_reads_one():
    """It reads a signal that was not validated when it arrived."""
    world, raw = World(Registry.of(sync)), {"token": "4711"}
    world.signal(world.start(sync, {}), "other", raw)
    world.run()
    assert world.result("run") is False


class Revealing(BaseModel):
    """Its serializer is meant for the service that needs the token."""

    token: SecretStr

    @field_serializer("token")
    def _reveal(self, token):
        return token.get_secret_value()


@pytest.mark.parametrize("kind", [Revealing, Revealing | dict, dict | Account])
def test_a_secret_that_could_be_stored_is_refused_too(kind):
    """A serializer reveals it, or another member of a union takes the same data."""
    with pytest.raises(InvalidInput, match="in clear text"):
        EXACT_VALUES.encode_as({"token": "4711"}, kind)


def test_data_for_the_other_member_of_a_union_is_stored():
    """It gives the model no secret."""
    assert EXACT_VALUES.encode_as({"name": "x"}, Revealing | dict) == {"name": "x"}


class Job(BaseModel):
    """A union in a field."""

    login: dict | Account
    paging: dict[str, str] = {}


@pytest.mark.parametrize(
    ("kind", "wrap"),
    [(list[Account | dict], lambda raw: [raw]), (Job, lambda raw: {"login": raw})],
)
def test_so_it_is_in_a_nested_union(kind, wrap):
    """Only data that gives the model a secret is refused."""
    assert EXACT_VALUES.encode_as(wrap({"name": "x"}), kind)
    with pytest.raises(InvalidInput, match="in clear text"):
        EXACT_VALUES.encode_as(wrap({"token": "4711"}), kind)


def test_data_beside_a_union_is_not_read_as_its_member():
    """It only has a key with the name of the secret."""
    assert EXACT_VALUES.encode_as(Job(login={"name": "x"}, paging={"token": "page-2"}), Job)


def test_the_result_of_an_activity_is_checked_in_a_union_too():
    """Plain data is usually packed without a round trip."""

    def log_in() -> list[Account | dict]: ...

    with pytest.raises(WorkflowFailed, match="clear text"):
        result_bytes("log_in", log_in, [{"token": "4711"}])


RAW = {"token": "4711"}


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (list[Account] | list[dict], [RAW, {"token": []}]),
        (dict[str, Account] | dict[str, dict], {"a": RAW, "b": {"token": []}}),
        (Job | dict, {"login": RAW}),
        (tuple[Account, ...] | tuple[dict, ...], (RAW,)),
        (Iterable[Account | dict], [RAW]),
        (list[Account] | tuple[dict, ...], (RAW,)),
    ],
)
def test_a_union_of_containers_hides_no_secret(kind, value):
    """Not even if another item rules the member with the secret out."""
    with pytest.raises(InvalidInput, match="in clear text"):
        EXACT_VALUES.encode_as(value, kind)


class Envelope(BaseModel):
    """It wraps a bare payload."""

    token: SecretStr | None = None
    body: "Envelope | dict"

    @model_validator(mode="before")
    @classmethod
    def _wrap(cls, data):
        return data if "body" in data else {"body": data}


def test_data_that_cannot_be_a_secret_is_stored():
    """Its tag is that of another member, or a validator wraps it again and again."""
    assert EXACT_VALUES.encode_as(["page", RAW], tuple[Literal["connect"], Account] | list)
    assert EXACT_VALUES.encode_as({"a": 1}, dict | Envelope) == {"a": 1}


class Boxed[T](TypedDict):
    """Its key has the type that a subclass gives it."""

    token: T


def holder(kind):
    """Return a model with a token of this type."""
    return create_model("Holder", token=(kind, ...))


def boxed(kind):
    """Return a `TypedDict` with a token of this type."""

    class Box(Boxed[kind]):
        """It binds the type."""

    return Box


@pytest.mark.parametrize(
    "secret",
    [
        Annotated[SecretStr, PlainValidator(str)],
        Annotated[SecretBytes, PlainValidator(str.encode)],
        Annotated[Secret[str], WrapValidator(lambda value, _handler: value)],
        Annotated[SecretStr, AfterValidator(SecretStr.get_secret_value)],
        Annotated[SecretStr | None, PlainValidator(str)],
        Annotated[SecretStr, BeforeValidator(lambda text: text[1:])],
        SkipValidation[SecretStr],
    ],
)
@pytest.mark.parametrize(
    ("nest", "raw"),
    [
        (holder, RAW),
        (lambda secret: holder(secret) | dict, RAW),
        (lambda secret: holder(list[secret | int]), {"token": ["4711"]}),
        (lambda secret: holder(Iterable[secret]), {"token": ["4711"]}),
        (lambda secret: holder(dict[secret, int]), {"token": {"4711": 1}}),
        (lambda secret: holder(boxed(secret)), {"token": RAW}),
        (lambda secret: RootModel[secret], "4711"),
    ],
)
def test_no_validator_makes_the_place_of_a_secret_public(secret, nest, raw):
    """The declared type counts, whatever the validator returns."""
    with pytest.raises(InvalidInput, match="in clear text") as refused:
        EXACT_VALUES.encode_as(raw, nest(secret))
    assert "4711" not in str(refused.value)


def test_raw_data_is_refused_although_its_validator_drops_the_secret():
    """The pattern cannot be stored, so the raw data would be."""

    class Search(Account):
        """It forgets its token."""

        token: Annotated[SecretStr | None, AfterValidator(lambda _: None)]

    with pytest.raises(InvalidInput, match="in clear text"):
        EXACT_VALUES.encode_as({**RAW, "filter": "a+"}, Search)


@pytest.mark.parametrize(
    ("kind", "raw"),
    [
        (SecretStr | None, None),
        (str | SecretStr, "text"),
        (SecretStr | float, 1),
        (Literal["none"] | SecretStr, "none"),
        (SecretStr | Vault, {}),
        (list[str] | list[SecretStr], ["text"]),
    ],
)
def test_another_type_of_the_same_place_is_stored(kind, raw):
    """That holds for raw data that is stored as it came, too."""
    model = create_model("Holder", __base__=Account, other=(kind, ...))
    for given in ({"other": raw}, {"other": raw, "filter": "a+"}):
        assert "other" in EXACT_VALUES.encode_as(given, model)


@dataclass
class VaultEntry:
    """It refers to a secret, and has a method like that of Pydantic's secrets."""

    name: str

    def get_secret_value(self):
        """Stand for a request to the vault."""
        pytest.fail("the vault was read")


def test_a_reference_is_no_secret():
    """A reference is what the refusal advises."""

    class Password(SecretStr):
        """An application's own secret."""

    class Login(BaseModel):
        """It holds one."""

        password: Password

    def find() -> VaultEntry: ...
    def log_in() -> Login: ...

    assert b"db" in result_bytes("find", find, VaultEntry("db"))
    with pytest.raises(WorkflowFailed, match="`Password` would be stored in clear text"):
        result_bytes("log_in", log_in, {"password": "4711"})


def test_a_field_type_that_is_made_like_a_secret_is_one():
    """It need not inherit from Pydantic's."""

    class Token:
        """An application's own field type."""

        def __init__(self, text):
            self._text = text

        def get_secret_value(self):
            """Return the text."""
            return self._text

        @classmethod
        def __get_pydantic_core_schema__(cls, _source, _handler):
            return core_schema.no_info_plain_validator_function(cls)

    class Session(BaseModel):
        """It holds one."""

        token: Token

    def log_in() -> Session: ...

    with pytest.raises(WorkflowFailed, match="`Token` would be stored in clear text"):
        result_bytes("log_in", log_in, {"token": "4711"})


def test_a_registered_reference_is_not_asked_for_its_secret():
    """A holder that computes its secret looks the same, so only the application can tell them apart."""

    class Token:
        """A field type that is stored as its text."""

        def __init__(self, text):
            self.text = text

        def __eq__(self, other):
            return self.text == other.text

        __hash__ = None

        def get_secret_value(self):
            """Return the text."""
            return self.text.strip()

        @classmethod
        def __get_pydantic_core_schema__(cls, _source, _handler):
            return core_schema.no_info_plain_validator_function(
                lambda value: value if isinstance(value, cls) else cls(value),
                serialization=core_schema.plain_serializer_function_ser_schema(lambda it: it.text),
            )

    class Reference(Token):
        """Its text is a name."""

        def get_secret_value(self):
            """Stand for a request to the vault."""
            pytest.fail(f"{self.text} was read from the vault")

    with pytest.raises(InvalidInput, match="`Token` would be stored in clear text"):
        EXACT_VALUES.encode_as(RAW, holder(Token))
    register_type(Reference, str, lambda it: it.text, Reference)
    model = holder(Reference)
    for value in ({"token": "db"}, model(token="db")):
        assert EXACT_VALUES.read(EXACT_VALUES.encode_as(value, model), model).token.text == "db"


class Search(BaseModel):
    """A pattern has no stored form, so raw data for this class is stored as it came."""

    pattern: re.Pattern
    token: SecretStr | None = None
    since: date | SecretStr | None = None

    @field_validator("token", mode="before")
    @classmethod
    def _none_if_blank(cls, value):
        return value or None


@pytest.mark.parametrize("given", [{"token": ""}, {"since": date(2027, 1, 8)}])
def test_raw_data_that_has_no_secret_is_stored_as_it_came(given):
    """A form sends a blank for an omitted field, and the stored form of a date is no `date`."""
    assert EXACT_VALUES.read(EXACT_VALUES.encode_as({"pattern": "a+", **given}, Search), Search)
    with pytest.raises(InvalidInput, match="clear text"):
        EXACT_VALUES.encode_as({"pattern": "a+", **given, "token": "4711"}, Search)


def test_the_bases_of_a_typed_dict_do_not_share_their_type_arguments():
    """Both use one type variable."""
    shared = TypeVar("shared")

    class Token(TypedDict, Generic[shared]):
        """It gets the secret."""

        token: shared

    class Note(TypedDict, Generic[shared]):
        """It gets text."""

        note: shared

    class Login(Token[SecretStr | None], Note[str]):
        """It has both."""

    given = {"token": None, "note": "a"}
    assert EXACT_VALUES.encode_as(given, Login) == given
    with pytest.raises(InvalidInput, match="clear text"):
        EXACT_VALUES.encode_as({**given, "token": "4711"}, Login)


def test_a_secret_in_an_inherited_key_is_refused_at_any_depth():
    """The type argument passes through the classes in between."""

    class Page[T](TypedDict):
        """It declares the key."""

        items: Annotated[list[T], Field(max_length=100)]

    class Logins(Page[holder(SecretStr)]):
        """It gives the argument."""

    class MoreLogins(Logins):
        """Its base gives the argument."""

    class Middle[T](Page[T]):
        """It passes the argument on."""

    class Leaf(Middle[holder(SecretStr)]):
        """It gives the argument of the base of its base."""

    for kind in (Logins, MoreLogins, Leaf):
        with pytest.raises(InvalidInput, match="clear text"):
            EXACT_VALUES.encode_as({"items": [RAW]}, kind)


def test_an_inherited_key_keeps_its_argument_if_a_subclass_reuses_the_variable():
    """Neither a secret nor a constraint passes from one key to the other."""
    T = TypeVar("T")

    class Page(TypedDict, Generic[T]):
        """It declares the key."""

        item: T

    class Logins(Page[holder(SecretStr)], Generic[T]):
        """Its variable is for its own key."""

        note: T

    class Noted(Logins[str]):
        """It gives the argument for that."""

    with pytest.raises(InvalidInput, match="clear text"):
        EXACT_VALUES.encode_as({"item": RAW, "note": "a"}, Noted)

    class Numbers(Page[int], Generic[T]):
        """Its inherited key has no constraint."""

        count: T

    class Counted(Numbers[Annotated[int, Field(gt=0)]]):
        """Its own key has one."""

    given = {"item": 0, "count": 1}
    assert EXACT_VALUES.validate_bare(given, Counted) == given
    with pytest.raises(InvalidInput, match="count: Expected a value > 0"):
        EXACT_VALUES.validate_bare({**given, "count": 0}, Counted)


def test_a_key_that_a_subclass_declares_again_has_its_own_argument():
    """It may narrow a key that is read-only, or spell out its type."""
    T = TypeVar("T")

    class Base(TypedDict, Generic[T]):
        """It declares the key."""

        item: ReadOnly[T]

    class Narrow(Base[object], Generic[T]):
        """Its annotation looks inherited."""

        item: ReadOnly[T]

    class Page(TypedDict, Generic[T]):
        """Its key cannot be narrowed."""

        item: T

    class Again(Page[list[T]], Generic[T]):
        """Its annotation differs."""

        item: list[T]

    class OfAny(Page[Any], Generic[T]):
        """Its base leaves the type open."""

        item: T

    for base, item in ((Narrow, RAW), (Again, [RAW]), (OfAny, RAW)):

        class Logins(base[holder(SecretStr)]):
            """It gives the argument."""

        with pytest.raises(InvalidInput, match="clear text"):
            EXACT_VALUES.encode_as({"item": item}, Logins)
