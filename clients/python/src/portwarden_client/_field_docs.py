"""Lets `help` and `pydoc` explain the fields of a class.

Editors and the site read the docstring below each field from the source, but Python discards it.
"""

from __future__ import annotations

import ast
import functools
import inspect
import itertools
import sys
import textwrap


def document_fields(cls: type) -> None:
    """Appends the docstrings of the fields to that of their class."""
    if not (cls.__doc__ and inspect.get_annotations(cls)):
        return

    body = _class_bodies(cls.__module__).get(cls.__name__, [])
    items = []
    for statement, following in itertools.pairwise(body):
        match statement, following:
            case ast.AnnAssign(ast.Name(name)), ast.Expr(ast.Constant(str(text))):
                items.append(f"{name}\n{textwrap.indent(inspect.cleandoc(text), '    ')}")

    if items:
        cls.__doc__ = "\n".join([inspect.cleandoc(cls.__doc__), "", *items])


@functools.cache
def _class_bodies(module: str) -> dict[str, list[ast.stmt]]:
    try:
        source = inspect.getsource(sys.modules[module])
    except OSError:
        return {}  # a frozen program has no source
    statements = ast.parse(source).body
    return {item.name: item.body for item in statements if isinstance(item, ast.ClassDef)}
