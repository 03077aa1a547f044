"""Prints a pin for the lower bound of each runtime dependency, which `make verify NAME=oldest` installs and tests."""

from __future__ import annotations

import tomllib
from itertools import chain

from packaging.requirements import Requirement

from bench.rig.environment import ROOT

# The other groups contain development tools, which only `make` installs, at the versions in constraints.txt.
_RUNTIME_GROUPS = ("shop", "traces")


def lower_bounds() -> dict[str, str]:
    """Return the oldest allowed version of each package. Fails unless a package has the same bound everywhere."""
    pyproject = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    project = pyproject["project"]
    groups = [pyproject["dependency-groups"][name] for name in _RUNTIME_GROUPS]
    bounds: dict[str, str] = {}
    for text in chain(project["dependencies"], *project["optional-dependencies"].values(), *groups):
        requirement = Requirement(text)
        versions = [clause.version for clause in requirement.specifier if clause.operator in (">=", "==")]
        assert versions, f"{text} needs a lower bound in pyproject.toml"
        bound = bounds.setdefault(requirement.name, versions[0])
        assert versions == [bound], f"{requirement.name} has several lower bounds, but only one can be tested"
    return bounds


if __name__ == "__main__":
    for name, version in lower_bounds().items():
        print(f"{name}=={version}")
