#!/usr/bin/python3 -IS
"""Prints the allowed arguments: `gpu1` opens, `20000` binds, and `HOST:20000` connects."""

import errno
import os
import sys
from socket import AF_INET, AF_INET6, SOCK_DGRAM, SOCK_STREAM, socket

KINDS = (SOCK_STREAM, SOCK_DGRAM)


def passes(denial, call, *arguments):
    """Other errors come after the filter, such as ENXIO for a node without a driver."""
    try:
        call(*arguments)
    except OSError as error:
        return error.errno != denial
    return True


def attempts(target):
    if target.isdigit():
        for family in (AF_INET, AF_INET6):
            for kind in KINDS:
                yield passes(errno.EADDRINUSE, socket(family, kind).bind, ("", int(target)))
    elif ":" in target:
        host, port = target.rsplit(":", 1)
        family, address = AF_INET6 if ":" in host else AF_INET, (host, int(port))
        for kind in KINDS:
            yield passes(errno.EPERM, socket(family, kind).connect, address)
        yield passes(errno.EPERM, socket(family, SOCK_DGRAM).sendto, b"", address)
    else:
        for mode in (os.O_RDONLY, os.O_WRONLY):
            yield passes(errno.EPERM, os.open, f"/run/dev/{target}", mode)


def is_allowed(target):
    results = list(attempts(target))
    assert len(set(results)) == 1, (target, results)
    return results[0]


print(*filter(is_allowed, sys.argv[1:]))
