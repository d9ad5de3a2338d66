"""Writes Python values as Nix expressions."""

import json
from dataclasses import dataclass

# Values by attribute path. A path is Nix code, so any name from a host in it must have passed through `to_nix`.
Settings = dict[str, object]
ESCAPES = str.maketrans({"\\": "\\\\", '"': '\\"', "$": "\\$", "\n": "\\n", "\r": "\\r", "\t": "\\t"})


@dataclass(frozen=True)
class Default:
    """A value that another module may replace."""

    value: object


def to_nix(value: object) -> str:
    match value:
        case str():
            return f'"{value.translate(ESCAPES)}"'
        case bool() | int():
            return json.dumps(value)
        case Default():
            return f"lib.mkDefault {to_nix(value.value)}"
        case list():
            return " ".join(["[", *map(to_nix, value), "]"])
        case dict():
            return " ".join(["{", *(f"{path} = {to_nix(item)};" for path, item in value.items()), "}"])
    raise TypeError(f"{value!r} has no Nix expression")
