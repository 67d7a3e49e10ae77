"""Lets a released named tuple gain fields without breaking the programs that read it by position."""

from __future__ import annotations

import operator
from functools import wraps
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

_Class = TypeVar("_Class", bound=type)
_COMPARISONS = (operator.eq, operator.ne, operator.lt, operator.le, operator.gt, operator.ge)


def new_fields_from(first: str) -> Callable[[_Class], _Class]:
    """Keep the field `first` and those after it outside of the tuple, as `os.stat_result` does.

    They are still arguments and attributes. They are part of `repr`, of copies, and of comparisons between
    two values of the class. Unpacking, indexes, `len`, `_fields` and JSON have only the released fields,
    which mypy does not know. A call of the class takes longer, so this is not for the path of a query.
    """
    return lambda declared: _shortened(declared, first)


def _shortened(declared: Any, first: str) -> Any:  # noqa: ANN401 - any named tuple
    length = declared._fields.index(first)
    new_fields = declared._fields[length:]
    defaults = tuple(declared._field_defaults[field] for field in new_fields)

    @wraps(declared.__new__)
    def new(cls: Any, /, *values: object, **named: object) -> object:  # noqa: ANN401
        whole = declared(*values, **named)
        value = tuple.__new__(cls, whole[:length])
        if whole[length:] != defaults:  # Otherwise the value needs no memory for attributes.
            value._new_values = whole[length:]  # noqa: SLF001
        return value

    def whole(self: Any) -> Any:  # noqa: ANN401
        return tuple.__new__(declared, self + self._new_values)

    def comparison(compare: Callable[[Any, Any], Any]) -> Callable[[Any, object], object]:
        as_tuples = getattr(tuple, f"__{compare.__name__}__")

        def method(self: Any, other: Any) -> object:  # noqa: ANN401
            if isinstance(other, shortened) and self._new_values is not other._new_values:  # noqa: SLF001
                return compare(self + self._new_values, other + other._new_values)  # noqa: SLF001
            return as_tuples(self, other)

        return method

    members = {
        "__module__": declared.__module__,
        "__doc__": declared.__doc__,
        "__new__": new,
        "__hash__": tuple.__hash__,
        "__repr__": lambda self: repr(whole(self)),
        "_fields": declared._fields[:length],
        "_new_values": defaults,
        "_make": classmethod(lambda cls, values: cls(*values)),
        "_replace": lambda self, /, **changes: type(self)(*whole(self)._replace(**changes)),
    }
    members["__replace__"] = members["_replace"]  # for `copy.replace`, from Python 3.13 on
    members |= {f"__{compare.__name__}__": comparison(compare) for compare in _COMPARISONS}
    members |= {field: _new_field(index) for index, field in enumerate(new_fields)}
    shortened: Any = type(declared.__name__, (declared,), members)
    return shortened


def _new_field(index: int) -> property:
    return property(lambda self: self._new_values[index])
