"""The blocking client keeps its types under pyright, which our checks do not run."""

from __future__ import annotations

import inspect
import re

from kvstore.client import sync


def test_wrapped_methods_of_generic_classes_have_type_arguments() -> None:
    """mypy infers `T` in `blocking(Collection.put)`, but pyright needs `Collection[T].put`."""
    bare_classes = set(re.findall(r"= (?:blocking\w*|delegate)\(([A-Z]\w+)\.\w+", inspect.getsource(sync)))
    assert "Client" in bare_classes
    assert not [name for name in bare_classes if getattr(vars(sync)[name], "__parameters__", ())]
