"""Stores a fact in the message of an instance's state, and reads it again.

GPUStack has no other field in which its server and its workers could pass such a fact on. So it is
encoded as a tag in that message, and only this module reads or writes the tags. They cannot change,
because the messages are in GPUStack's database, and the machines are upgraded one by one.
"""

from __future__ import annotations

from enum import Enum
from typing import Any


class Tag(Enum):
    OBSTACLE = "portwarden: "
    """The scheduler has found ports, GPUs or workers that portwarden would not grant."""
    NO_GRANT = "no grant from portwarden: "
    """A worker has not got the grant for its part."""

    def message(self, text: object) -> str:
        return f"{self.value}{text}"

    def is_on(self, instance: Any) -> bool:
        """GPUStack adds its own words before and after a message."""
        return self.value in (instance.state_message or "")
