"""The Python driver with a planted bug: each attempt of a request has new uids."""

from __future__ import annotations

import uuid
from typing import Any

import python
from portwarden_client._transport.call import ALLOCATE, ENSURE, Caller

attempt = Caller.attempt


def with_new_uids(caller: Any, endpoint: str, method: Any, request: Any, *rest: Any, **named: Any):
    if method in (ALLOCATE, ENSURE):
        claims = [{**claim, "uid": str(uuid.uuid4())} for claim in request["claims"]]
        request = {**request, "claims": claims}
    return attempt(caller, endpoint, method, request, *rest, **named)


Caller.attempt = with_new_uids
python.main()
