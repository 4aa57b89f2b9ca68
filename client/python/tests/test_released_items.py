"""The package still has every public item of each release, and accepts every call to them."""

import inspect
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

import flotilla
import flotilla.aio
import flotilla.mq

FIXTURES = Path(__file__).parents[3] / "tests/fixtures"


def public_items() -> Iterator[tuple[str, object]]:
    for module in [flotilla, flotilla.aio, flotilla.mq]:
        for name in module.__all__:
            path, item = f"{module.__name__}.{name}", getattr(module, name)
            yield path, item
            if inspect.isclass(item):
                yield from members(path, item)
    for module in [flotilla.op, flotilla.when]:
        for name, item in vars(module).items():
            if getattr(item, "__module__", "") == module.__name__ and not name.startswith("_"):
                yield f"{module.__name__}.{name}", item
                if inspect.isclass(item):
                    yield from members(f"{module.__name__}.{name}", item)


def members(path: str, owner: type) -> Iterator[tuple[str, object]]:
    """The methods and fields of a class. An error's base classes decide what catches it."""
    protocols = ["__init__", "__enter__", "__exit__", "__iter__", "__next__", "__contains__"]
    protocols += ["__aenter__", "__aexit__", "__aiter__", "__anext__", "__await__"]
    for base in owner.__mro__:
        if issubclass(base, Exception) and base is not owner:
            yield f"{path} is {base.__name__}", None
        if base.__module__.startswith("flotilla"):
            for name in [*vars(base), *inspect.get_annotations(base)]:
                if name in protocols or not name.startswith("_"):
                    yield f"{path}.{name}", getattr(owner, name, None)


def parameters(item: object) -> list[str]:
    """Each as `POSITION:NAME`, or `NAME` if it is keyword-only. `?` marks an optional one."""
    if not (inspect.isfunction(item) or inspect.ismethod(item)):
        return []
    found = []
    for position, it in enumerate(inspect.signature(item).parameters.values()):
        if it.kind in (it.VAR_POSITIONAL, it.VAR_KEYWORD):
            found.append("*?" if it.kind == it.VAR_POSITIONAL else "**?")
        else:
            prefix = "" if it.kind == it.KEYWORD_ONLY else f"{position}:"
            found.append(prefix + it.name + "?" * (it.default is not it.empty))
    return found


def accepts_old_calls(old: list[str], new: list[str]) -> bool:
    all_are_kept = all(it in new or f"{it}?" in new for it in old)
    return all_are_kept and all(it in old or it.endswith("?") for it in new)


@pytest.mark.parametrize("version", ["0.3", "0.4"])
def test_no_item_is_removed_or_changed(version: str) -> None:
    file = FIXTURES / version / "python_items.json"
    released: dict[str, list[str]] = json.loads(file.read_text())
    present = {path: parameters(item) for path, item in public_items()}
    assert len(released) > 200
    assert released.keys() - present.keys() == set()
    assert [it for it, old in released.items() if not accepts_old_calls(old, present[it])] == []


def test_only_optional_parameters_may_be_added() -> None:
    old = ["0:key", "ttl?"]
    assert accepts_old_calls(old, ["0:key?", "1:value?", "ttl?"])
    for new in [["0:key"], ["key", "ttl?"], ["0:key", "ttl"], ["0:key", "ttl?", "value"]]:
        assert not accepts_old_calls(old, new)
