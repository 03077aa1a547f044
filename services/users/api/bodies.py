"""Bodies of the user service's HTTP requests and responses."""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, Final

from msgspec import Meta, Struct, field

from services.contracts.email_addresses import EMAIL_SCHEMA
from services.contracts.users import GUEST_ORDERS_MAX
from services.shared.auth.tokens import Role
from services.shared.http.bodies import Name, RequestBody, Text
from services.shared.language import shop_language
from services.shared.store.ids import Id
from services.users.authentication.passwords import PASSWORD_CHARS_MAX, PASSWORD_CHARS_MIN
from services.users.authentication.sessions import REFRESH_TOKEN_CHARS_MAX
from services.users.email_jobs import TOKEN_CHARS_MAX

_EXAMPLE_EMAIL: Final = "ada@example.com"
_EXAMPLE_PASSWORD: Final = "correct horse battery staple"  # noqa: S105

# An approximation for the OpenAPI document. `clean_email` does the real validation.
Email = Annotated[str, Meta(min_length=3, max_length=254, examples=[_EXAMPLE_EMAIL], extra_json_schema=EMAIL_SCHEMA)]
NewPassword = Annotated[
    str,
    Meta(
        min_length=PASSWORD_CHARS_MIN,
        max_length=PASSWORD_CHARS_MAX,
        description="Easily guessed passwords, such as `Password1!` or the email itself, are rejected.",
        examples=[_EXAMPLE_PASSWORD],
    ),
]
# The rules for new passwords do not apply here. A password that breaks them is incorrect, not malformed.
SubmittedPassword = Annotated[str, Meta(max_length=1000, examples=[_EXAMPLE_PASSWORD])]
Code = Annotated[
    str, Meta(max_length=40, description="A code from your authenticator app, or a recovery code.", examples=["123456"])
]
SubmittedEmail = Annotated[str, Meta(max_length=1000, examples=[_EXAMPLE_EMAIL])]
PersonName = Annotated[Name, Meta(examples=["Ada"])]
Age = Annotated[int, Meta(ge=0, le=150, description="Informational only. 0 if unknown.", examples=[36])]
Language = Annotated[
    str, Meta(pattern=r"\A[a-z]{2,3}(-[A-Za-z0-9]{2,8}){0,2}\Z", description="Email language.", examples=["en"])
]
EmailToken = Annotated[str, Meta(min_length=1, max_length=TOKEN_CHARS_MAX, description="The token from the email.")]


class Registration(RequestBody, frozen=True):
    email: Email
    password: NewPassword
    name: PersonName
    age: Age = 0
    language: Language = field(default_factory=shop_language)


class Credentials(RequestBody, frozen=True):
    schema_extra: ClassVar[dict[str, Any]] = {"examples": [{"email": _EXAMPLE_EMAIL, "password": _EXAMPLE_PASSWORD}]}

    email: SubmittedEmail
    password: SubmittedPassword
    code: Code | None = None


class EnrolmentInput(RequestBody, frozen=True):
    """If the account already has a second factor, `code` must be a valid code for it."""

    password: SubmittedPassword
    code: Code | None = None


class CodeInput(RequestBody, frozen=True):
    code: Code


class RefreshInput(RequestBody, frozen=True):
    refresh_token: Annotated[
        str, Meta(min_length=1, max_length=REFRESH_TOKEN_CHARS_MAX, description="Your latest refresh token.")
    ]


class ProfileInput(RequestBody, frozen=True):
    """Null or omitted fields are left unchanged."""

    schema_extra: ClassVar[dict[str, Any]] = {
        "anyOf": [
            {"required": ["name"], "properties": {"name": {"type": "string"}}},
            {"required": ["age"], "properties": {"age": {"type": "integer"}}},
            {"required": ["language"], "properties": {"language": {"type": "string"}}},
        ]
    }

    name: PersonName | None = None
    age: Age | None = None
    language: Language | None = None


class PasswordInput(RequestBody, frozen=True):
    old_password: SubmittedPassword
    new_password: NewPassword


class ResetRequest(RequestBody, frozen=True):
    email: SubmittedEmail


class ResetInput(RequestBody, frozen=True):
    """The token is sent in the body, because paths are logged."""

    token: EmailToken
    password: NewPassword


class EmailInput(RequestBody, frozen=True):
    password: SubmittedPassword
    email: Email


class EmailConfirmation(RequestBody, frozen=True):
    token: EmailToken


class ErasureInput(RequestBody, frozen=True):
    password: SubmittedPassword


class GuestErasureInput(RequestBody, frozen=True):
    """`password` is your own."""

    password: SubmittedPassword
    order_ids: Annotated[list[Id], Meta(min_length=1, max_length=GUEST_ORDERS_MAX)]


class AdminsPassword(RequestBody, frozen=True):
    """`password` is your own."""

    password: SubmittedPassword


class RoleInput(RequestBody, frozen=True):
    """`password` is your own."""

    role: Role
    password: SubmittedPassword


class BlockInput(RequestBody, frozen=True):
    reason: Text


class UserBody(Struct, frozen=True):
    id: int
    name: str
    age: int


class EndedBody(Struct, frozen=True):
    """Until `orders_acknowledged` is true, the order service may still accept the revoked sessions' access tokens."""

    ended: int
    orders_acknowledged: bool
