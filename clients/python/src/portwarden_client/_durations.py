"""Durations in the forms of Python and of the command line."""

from __future__ import annotations

import re
from datetime import timedelta

Duration = float | str | timedelta
"""Seconds, a `timedelta`, or a text such as `90s`, `4h` or `1d 12h`."""

_SPELLINGS = {
    0.001: "ms msec millis",
    1: "s sec secs second seconds",
    60: "m min mins minute minutes",
    3600: "h hr hrs hour hours",
    24 * 3600: "d day days",
    7 * 24 * 3600: "w wk wks week weeks",
}
_UNITS = {unit: length for length, units in _SPELLINGS.items() for unit in units.split()}
_PART = rf"([0-9]+(?:\.[0-9]+)?) *({'|'.join(_UNITS)})(?![a-z]) *"


def to_seconds(parameter: str, duration: Duration) -> float:
    """Converts a duration. `parameter` is its name for the error."""
    if isinstance(duration, timedelta):
        return duration.total_seconds()

    problem = f"{parameter}={duration!r} must be a number of seconds, or a text such as '1h 30m'"
    if isinstance(duration, str):
        if not re.fullmatch(f" *({_PART})+", duration):
            raise ValueError(problem)
        return sum(float(count) * _UNITS[unit] for count, unit in re.findall(_PART, duration))

    # `wait=True` would mean one second.
    if duration is True or not hasattr(duration, "__float__"):
        raise TypeError(problem)
    return float(duration)
