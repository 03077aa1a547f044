"""A mypy plugin that checks changes to a msgspec struct against its fields, as mypy does for `dataclasses.replace`.

    replace(order, totl=5)  # Unexpected keyword argument "totl"
    draft.set(total="5")  # Argument "total" has incompatible type "str"; expected "int"

Python's types cannot express "any fields of this class", and a `TypedDict` would repeat every record. The plugin
replaces `**changes: Any` with the parameters of the struct's constructor. A call remains unchecked if the struct's type
is a union or a type variable. `tests/services/orders/rules/draft_types.py` fails if the plugin stops working.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from mypy.expandtype import expand_type_by_instance
from mypy.nodes import ARG_NAMED_OPT
from mypy.plugin import FunctionSigContext, MethodSigContext, Plugin
from mypy.types import CallableType, Instance, Type, get_proper_type


def _with_fields(signature: CallableType, struct_type: Type | None) -> CallableType:
    """Return `signature` with one optional keyword for each field of the struct, instead of its final `**changes`."""
    struct = get_proper_type(struct_type)
    if not isinstance(struct, Instance):
        return signature
    constructor = struct.type.get_method("__init__")
    if constructor is None or not isinstance(constructor.type, CallableType) or constructor.type.is_kw_arg:
        return signature
    _self, *fields = expand_type_by_instance(constructor.type, struct).formal_arguments()
    return signature.copy_modified(
        arg_names=[*signature.arg_names[:-1], *(field.name for field in fields)],
        arg_types=[*signature.arg_types[:-1], *(field.typ for field in fields)],
        arg_kinds=[*signature.arg_kinds[:-1], *(ARG_NAMED_OPT for _ in fields)],
    )


def _with_fields_of_first_argument(call: FunctionSigContext | MethodSigContext) -> CallableType:
    struct = call.api.get_expression_type(call.args[0][0]) if call.args[0] else None
    return _with_fields(call.default_signature, struct)


def _with_fields_of_order(call: MethodSigContext) -> CallableType:
    assert isinstance(call.type, Instance)
    return _with_fields(call.default_signature, call.type.type["order"].type)


_METHOD_HOOKS: Final[dict[str, Callable[[MethodSigContext], CallableType]]] = {
    "services.orders.rules.draft.Draft.set": _with_fields_of_order,
    "services.orders.rules.draft.Draft.put": _with_fields_of_first_argument,
    "services.orders.rules.draft.Draft.transition_part": _with_fields_of_first_argument,
}


class StructChanges(Plugin):
    def get_function_signature_hook(self, fullname: str) -> Callable[[FunctionSigContext], CallableType] | None:
        return _with_fields_of_first_argument if fullname == "msgspec.structs.replace" else None

    def get_method_signature_hook(self, fullname: str) -> Callable[[MethodSigContext], CallableType] | None:
        return _METHOD_HOOKS.get(fullname)


def plugin(version: str) -> type[Plugin]:
    return StructChanges
