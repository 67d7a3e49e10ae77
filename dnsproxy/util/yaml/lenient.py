"""Reads the values in a settings file that have the wrong type, but only one possible meaning."""

from __future__ import annotations

from typing import Any, Final, get_args, get_origin

from pydantic import BaseModel

# YAML 1.1 has these words for true and false.
_BOOLEANS: Final = {"yes": True, "y": True, "on": True, "no": False, "n": False, "off": False}
# Without these lists, clients would be free or use other servers. So a key without a value stays an error.
_NEEDED_LISTS: Final = ("listen",), ("firewall", "inside"), ("upstream", "servers")


def normalized(value: object, expected: Any, path: tuple[str, ...] = ()) -> object:  # noqa: ANN401 - any type annotation
    """Return a value with booleans for `yes` and `off`, and with empty mappings for empty sections.

    An optional section stays None, because its presence would turn something on.
    """
    if expected is bool and isinstance(value, str):
        return _BOOLEANS.get(value.lower(), value)
    is_model = isinstance(expected, type) and issubclass(expected, BaseModel)
    if not is_model and get_origin(expected) is not dict:
        return value
    if value is None:
        return {}
    if not isinstance(value, dict):
        return value
    result = dict(value)
    for key, item in value.items():
        if not is_model:
            result[key] = normalized(item, get_args(expected)[1])
        elif key in expected.model_fields:
            annotation, inner_path = expected.model_fields[key].annotation, (*path, key)
            if item is None and get_origin(annotation) is list and inner_path not in _NEEDED_LISTS:
                del result[key]  # All its items are commented out.
            else:
                result[key] = normalized(item, annotation, inner_path)
    return result
