"""The overlay: a directory of the owner's files that override the built-in ones. See docs/shop/overlay.md.

An error in the overlay never takes the shop down. `start` and `check-overlay` are interactive, so they report it
and exit. A service may be restarting unattended, so it warns and falls back to the built-in files. Everything except
static files is loaded at startup, so customers never see a half-edited template.

The overlay's author is not trusted with the server's secrets, so links are rejected and templates are sandboxed.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import date
from enum import Enum
from functools import cache
from pathlib import Path
from typing import Any, Final, TypeVar

import jinja2
import structlog
from babel import localedata
from jinja2 import meta, nodes
from jinja2.sandbox import ImmutableSandboxedEnvironment

from services.shared.translations import CATALOGUES, builtin_translations, parse_catalogue, placeholders
from services.shared.untrusted_files import open_inside, read_inside

T = TypeVar("T")
_CATALOGUE: Final = re.compile(r"locale/(staff/)?([a-z]{2})\.po")
_SUPPORTED_FILES: Final = "style.css, static/…, templates/….html, emails/….txt, or a language such as locale/fr.po"
_PLAIN_DATA: Final = (str, int, float, tuple, list, set, frozenset, date, Enum)

log = structlog.get_logger("services.overlay")


def overlay_files(directory: Path, on_error: Callable[[OSError], None] | None = None) -> Iterator[str]:
    """Yield the relative paths of an overlay's files and links, skipping hidden files and editor artefacts."""
    for parent, subdirs, names in os.walk(directory, onerror=on_error):
        links = {name for name in (*subdirs, *names) if name[0] != "." and Path(parent, name).is_symlink()}
        subdirs[:], names = (
            sorted(name for name in group if not re.search(r"^\.|~$|\.mo$", name)) for group in (subdirs, names)
        )
        yield from (Path(parent, name).relative_to(directory).as_posix() for name in sorted({*names, *links}))


class _Sandbox(ImmutableSandboxedEnvironment):
    """A sandbox that allows only the attributes of plain data and those approved by `is_exposed`.

    Jinja's default allows any public attribute, such as `Path.read_text`.
    """

    is_exposed: Callable[[object, str], bool] = staticmethod(lambda value, name: False)

    def is_safe_attribute(self, obj: Any, attr: str, value: Any) -> bool:
        is_data = isinstance(obj, _PLAIN_DATA) or (isinstance(obj, Mapping) and hasattr(dict, attr))
        is_allowed = is_data or type(obj).__module__.startswith("jinja2.") or self.is_exposed(obj, attr)
        return is_allowed and super().is_safe_attribute(obj, attr, value)


class Overlay:
    """The merged contents of overlay directories, where later ones win. `errors` lists the problems found so far."""

    def __init__(self, *folders: Path) -> None:
        self.folders = folders
        self.errors: list[str] = []
        self.style = ""
        self.static: dict[str, Path] = {}  # NAME -> the directory that contains static/NAME
        self.templates: dict[str, dict[str, str]] = {"templates": {}, "emails": {}}
        self.languages = frozenset({"en", *(path.stem for path in CATALOGUES.glob("*.po"))})
        self.staff_languages = frozenset({"en", *(path.stem for path in CATALOGUES.glob("staff/*.po"))})
        self._translations: dict[str, dict[str, str]] = {}
        for directory in folders:
            for name in overlay_files(directory, lambda error: self.errors.append(str(error))):
                try:
                    self._read(directory, name)
                except jinja2.TemplateSyntaxError as error:
                    self.errors.append(f"{name}: line {error.lineno}: {error.message}")
                except (SyntaxError, RecursionError) as error:  # Jinja leaves some errors to Python's compiler
                    self.errors.append(f"{name}: {error.args[0]}")
                except OSError as error:
                    self.errors.append(f"{name}: {error.strerror}")
                except UnicodeDecodeError as error:
                    self.errors.append(f"{name}: must be encoded in UTF-8: {error}")

    def _read(self, directory: Path, name: str) -> None:
        def read_text() -> str:
            return re.sub(r"\r\n?", "\n", read_inside(directory, name).decode("utf-8-sig"))

        part, _, subpath = name.partition("/")
        os.close(open_inside(directory, name))
        if part == "static":
            self.static[subpath] = directory
        elif name == "style.css":
            self.style += read_text()
        elif part in self.templates and name.endswith((".html", ".txt")):
            _Sandbox(autoescape=True).compile(source := read_text())  # sandboxed, because compiling evaluates constants
            self.templates[part][subpath] = source
        elif (match := _CATALOGUE.fullmatch(name)) and localedata.exists(match[2]):
            translations, errors = parse_catalogue(read_text())
            self.errors += [f"{name}: {error}" for error in errors]
            self._translations.setdefault(match[2], {}).update(translations)
            self.languages |= {match[2]}
            if match[1]:
                self.staff_languages |= {match[2]}
        else:
            self.errors.append(f"{name}: unrecognised file. Expected {_SUPPORTED_FILES}")

    def translated(self, language: str, message: str) -> str:
        return self._translations.get(language, {}).get(message) or builtin_translations(language).get(message, message)

    def warn(self) -> None:
        """Print the errors to stderr, because logging is not configured yet at startup."""
        for error in self.errors:
            print(f"Warning: error in the overlay: {error} [bad_overlay]", file=sys.stderr)


NO_OVERLAY: Final = Overlay()


class OverlaidTemplates:
    """One `part` of an overlay, layered over the built-in templates in `directory`.

    Overlay templates can refer to a built-in one as `original/NAME`, and may access any attribute for which
    `is_exposed(value, name)` is true. `values` are template globals.
    """

    def __init__(
        self, overlay: Overlay, part: str, directory: Path,
        is_exposed: Callable[[object, str], bool] = _Sandbox.is_exposed, /, **values: object,
    ) -> None:  # fmt: skip
        self._overlay = overlay
        self._part = part
        self.sources = overlay.templates[part]
        self._loader = jinja2.FileSystemLoader(directory)
        options: dict[str, Any] = {
            "autoescape": jinja2.select_autoescape(["html"], default=part != "emails"),
            "undefined": jinja2.StrictUndefined,
            "trim_blocks": True,
            "lstrip_blocks": True,
            "auto_reload": False,
        }
        self.builtin = jinja2.Environment(loader=self._loader, **options)  # noqa: S701  # autoescape is in the options
        self.builtin.globals.update(values)
        loaders = [jinja2.DictLoader(self.sources), self._loader, jinja2.PrefixLoader({"original": self._loader})]
        self.overlaid = _Sandbox(loader=jinja2.ChoiceLoader(loaders), **options)
        self.overlaid.globals.update(values)
        self.overlaid.is_exposed = is_exposed

    def render(self, name: str, render: Callable[[jinja2.Environment], T]) -> T:
        """Call `render` with the overlay's templates. On failure, log the error and use the built-in ones."""
        if self.sources:
            try:
                return render(self.overlaid)
            except Exception as error:  # an expression in a template may raise anything
                log.error("overlay template failed", code="bad_overlay", template=name, exc_info=error)
        return render(self.builtin)

    def check(self, references_for: Callable[[str], Iterable[str]], **attributes: list[str]) -> None:
        """Record references to unknown templates, variables and blocks as overlay errors.

        `references_for(name)` returns the built-in templates with the same context, whose variables and blocks the
        template may use. A partial (`_NAME`) may use those of any template. `attributes` lists the valid attributes of
        selected variables.
        """

        @cache
        def parse_builtin(name: str) -> tuple[nodes.Template, set[str]]:
            tree = self.builtin.parse(self._loader.get_source(self.builtin, name)[0])
            return tree, meta.find_undeclared_variables(tree)

        trees = {name: self.overlaid.parse(source) for name, source in self.sources.items()}
        builtin = self.builtin.list_templates()
        files = self.overlaid.list_templates()
        for name, tree in trees.items():
            references = set(builtin if Path(name).name.startswith("_") else references_for(name))
            if not references <= set(builtin):
                self._add_error(
                    name, "does not override any template. Correct its name, or prefix it with _ if it is a partial"
                )
                continue
            reference_trees = [parse_builtin(reference)[0] for reference in references]
            known = {variable for reference in references for variable in parse_builtin(reference)[1]}
            known.update(
                variable for other in (*reference_trees, *trees.values()) for variable in _declared_names(other)
            )
            for variable in sorted(meta.find_undeclared_variables(tree) - known):
                self._add_error(name, f"unknown variable '{variable}'")
            for error in self._expression_errors(tree, attributes):
                self._add_error(name, error)
            for file in filter(None, meta.find_referenced_templates(tree)):
                if file == name or file not in files:
                    self._add_error(
                        name, f"cannot use the template '{file}'. The built-in version is 'original/{name}'"
                    )
            original = parse_builtin(name)[0] if name in builtin else None
            if original is not None and original.find(nodes.Extends) and not _is_full_page(tree, self.sources[name]):
                self._add_error(name, f"not a complete page. Start it with {{% extends 'original/{name}' %}}")
                del self.sources[name]  # it would render without error, so there would be no fallback
            others = [*reference_trees, *(other for other in trees.values() if other is not tree)]
            extends_original = f"original/{name}" in meta.find_referenced_templates(tree)
            for error in _inheritance_errors(tree, original if extends_original else None, others):
                self._add_error(name, error)

    def _expression_errors(self, tree: nodes.Template, attributes: dict[str, list[str]]) -> Iterator[str]:
        """Yield errors that Jinja would detect only at render time."""
        for node in tree.find_all(nodes.Expr):
            match node:
                case nodes.Getattr(attr=name) if name.startswith("_"):
                    yield f"line {node.lineno}: a template must not use the private attribute '{name}'"
                case nodes.Getattr(node=nodes.Name(name=owner), attr=name) if name not in attributes.get(owner, [name]):
                    yield f"line {node.lineno}: '{owner}' has no attribute '{name}'"
                case nodes.Filter(name=name) | nodes.Test(name=name) if (
                    name not in self.builtin.filters | self.builtin.tests
                ):
                    yield f"line {node.lineno}: unknown filter or test '{name}'"
                case nodes.Call(node=nodes.Name(name="_"), args=[nodes.Const(value=str(text))], dyn_kwargs=None):
                    if placeholders(text) - {f"%({kwarg.key})s" for kwarg in node.kwargs}:
                        yield f"line {node.lineno}: each placeholder in “{text}” needs a value. Write a literal % as %%"

    def _add_error(self, name: str, error: str) -> None:
        self._overlay.errors.append(f"{self._part}/{name}: {error}")


def _inheritance_errors(
    tree: nodes.Template, original: nodes.Template | None, others: list[nodes.Template]
) -> Iterator[str]:
    """Yield an error for each misplaced top-level node in a template that extends another."""
    if not tree.find(nodes.Extends):
        return
    blocks = {block.name for other in others for block in other.find_all(nodes.Block)}
    for node in tree.body:
        if isinstance(node, nodes.Block) and node.name not in blocks:
            yield f"unknown block '{node.name}'. Choose one of: {', '.join(sorted(blocks))}"
        elif isinstance(node, nodes.Macro) and original is not None and node.name in _declared_names(original):
            yield f"`extends` cannot replace the macro '{node.name}'. Edit a copy of the original file"
        elif isinstance(node, nodes.Output) and any(text.data.strip() for text in node.find_all(nodes.TemplateData)):
            yield f"line {node.lineno}: this text is outside the page. Move it into a block"


def _is_full_page(tree: nodes.Template, source: str) -> bool:
    return "<html" in source.lower() or any(tree.find_all((nodes.Extends, nodes.Include)))


def _declared_names(tree: nodes.Template) -> Iterator[str]:
    """Yield the names that a template defines, which Jinja reports as undeclared in blocks and other files."""
    for assignment in tree.find_all((nodes.Assign, nodes.AssignBlock)):
        yield from (node.name for node in assignment.find_all(nodes.Name) if node.ctx == "store")
    yield from (node.name for node in tree.find_all(nodes.Macro))
    yield from (node.target for node in tree.find_all(nodes.Import))
    for node in tree.find_all(nodes.FromImport):
        yield from (name if isinstance(name, str) else name[1] for name in node.names)
