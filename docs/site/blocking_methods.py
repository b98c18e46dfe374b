"""Completes the reference of the blocking Python client.

The reference is read from the source, where `Client.confirm` is only the assignment
`confirm = blocking(Core.confirm)`. This extension gives such a member the signature and the
docstring of the asynchronous method.
"""

import griffe

TWINS = {"Client": "AsyncClient", "Held": "AsyncHeld"}


class BlockingMethods(griffe.Extension):
    def on_package(self, *, pkg: griffe.Module, **_: object) -> None:
        for blocking, asynchronous in TWINS.items():
            complete(pkg[blocking].final_target, pkg[asynchronous].final_target)


def complete(blocking: griffe.Class, asynchronous: griffe.Class) -> None:
    for name, member in list(blocking.members.items()):
        if member.is_attribute and str(member.value).startswith("blocking("):
            wrapped = asynchronous[member.value.arguments[0].last.name]
            method = griffe.Function(
                name,
                lineno=member.lineno,
                parameters=wrapped.parameters,
                returns=wrapped.returns,
                docstring=wrapped.docstring,
            )
            blocking.set_member(name, method)
        elif not member.docstring and name in asynchronous.all_members:
            member.docstring = asynchronous[name].docstring
