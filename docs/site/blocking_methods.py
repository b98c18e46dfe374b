"""Completes the reference of the blocking Python client.

The reference is read from the source, where `Client.confirm` has only a summary. This extension
gives it the whole docstring of the asynchronous method.
"""

import griffe

TWINS = {"Client": "AsyncClient", "Held": "AsyncHeld"}


class BlockingMethods(griffe.Extension):
    def on_package(self, *, pkg: griffe.Module, **_: object) -> None:
        for blocking, asynchronous in TWINS.items():
            complete(pkg[blocking].final_target, pkg[asynchronous].final_target)


def complete(blocking: griffe.Class, asynchronous: griffe.Class) -> None:
    for name, member in blocking.members.items():
        if name in asynchronous.all_members and asynchronous[name].docstring:
            member.docstring = asynchronous[name].docstring
