"""The public Python names of a version, with their arguments.

Run as a script, this prints them for the `dnsproxy` that it can import: a line for each module, and under it
an indented line for each name, such as `Store.remember(self, key, value=...)`. A named tuple has a second
line with the fields into which it unpacks, such as `Alias = name, target`.
"""

import ast
import inspect
import pkgutil
from enum import Enum
from importlib import import_module
from inspect import Parameter
from operator import attrgetter


def describe_package():
    package = import_module("dnsproxy")
    if hasattr(package, "__all__"):  # From 0.3.0 on, new names outside the API are internal.
        yield from _describe_api(package)
        return
    paths = [found.name for found in pkgutil.walk_packages(package.__path__, "dnsproxy.")]
    for path in ["dnsproxy", *(path for path in paths if "._" not in path)]:
        yield path
        module = import_module(path)
        defined = _defined_names(ast.parse(inspect.getsource(module)).body)
        for name in dict.fromkeys([*defined, *getattr(module, "__all__", ())]):
            if not any(part.startswith("_") for part in name.split(".")):
                yield from _describe(name, attrgetter(name)(module))


def _describe_api(package):
    yield "dnsproxy"
    for name in package.__all__:
        value = getattr(package, name)
        members = [member for member in vars(value) if inspect.isclass(value) and not member.startswith("_")]
        for path in (name, *(f"{name}.{member}" for member in members)):
            yield from _describe(path, attrgetter(path)(package))


def _describe(name, value):
    yield f"  {name}{_outline(_signature(value))}"
    if inspect.isclass(value) and issubclass(value, tuple) and hasattr(value, "_fields"):
        yield f"  {name} = {', '.join(value._fields)}"


def _defined_names(statements):
    for statement in statements:
        match statement:
            case (
                ast.FunctionDef(name)
                | ast.AsyncFunctionDef(name)
                | ast.AnnAssign(ast.Name(name), _, ast.expr())
            ):
                yield name
            case ast.ClassDef(name):
                yield name
                # Fields are covered as arguments of the class.
                members = [member for member in statement.body if not isinstance(member, ast.AnnAssign)]
                yield from (f"{name}.{member}" for member in _defined_names(members))
            case ast.Assign(targets):
                nodes = (node for target in targets for node in getattr(target, "elts", [target]))
                yield from (node.id for node in nodes if isinstance(node, ast.Name) and node.id != "log")


def _signature(value):
    """Return the signature of one of our functions or classes, and None for anything else."""
    if not (inspect.isroutine(value) or inspect.isclass(value)) or isinstance(value, type(Enum)):
        return None
    if not (getattr(value, "__module__", None) or "").startswith("dnsproxy") or getattr(
        value, "_is_protocol", False
    ):
        return None
    try:
        return _built_signature(value)
    except ValueError:  # The class has the constructor of a built-in type.
        return None


def _built_signature(value):
    if hasattr(value, "model_rebuild"):  # A model shows its fields only once it has been built.
        value.model_rebuild()
    return inspect.signature(value)


def _outline(signature):
    """Return a signature as text, without types and without the values of defaults."""
    if signature is None:
        return ""
    bare = [
        Parameter(
            name, parameter.kind, default=Parameter.empty if parameter.default is Parameter.empty else ...
        )
        for name, parameter in signature.parameters.items()
    ]
    return str(inspect.Signature(bare)).replace("=Ellipsis", "=...")


def breaks(recording):
    """Yield what a program that uses the recorded names would trip over today."""
    for line in recording.splitlines():
        if not line.startswith(" "):
            path, module = line, import_module(line)
            continue
        if " = " in line:  # test_tuples.py checks these.
            continue
        name, parenthesis, arguments = line.strip().partition("(")
        try:
            value = attrgetter(name)(module)
        except AttributeError:
            yield f"{path}.{name} is gone"
            continue
        if parenthesis and not accepts_calls_of(f"({arguments}", value):
            yield f"{path}.{name}({arguments} is now {_outline(_signature(value))}"


def named_tuples(recording):
    """Yield the module, the name and the fields of each recorded named tuple."""
    for line in recording.splitlines():
        if not line.startswith(" "):
            path = line
        elif " = " in line:
            name, fields = line.strip().split(" = ")
            yield path, name, tuple(fields.split(", "))


def accepts_calls_of(outline, function):
    """Tell whether every call that fits an outline fits the function, with the same meaning."""
    old = ast.parse(f"def old{outline}: ...").body[0].args
    new = _built_signature(function)
    unnamed, named, keywords = (
        [node.arg for node in nodes] for nodes in (old.posonlyargs, old.args, old.kwonlyargs)
    )
    positional = unnamed + named
    required = positional[: len(positional) - len(old.defaults)]
    required_keywords = [name for name, default in zip(keywords, old.kw_defaults, strict=True) if not default]
    try:
        new.bind(*required, **dict.fromkeys(required_keywords))
        new.bind(*unnamed, **dict.fromkeys(named + keywords + ["any_other"] * bool(old.kwarg)))
        bound = new.bind(*positional, *["any_other"] * bool(old.vararg), **dict.fromkeys(keywords))
    except TypeError:
        return False
    public = (name for name in named if name in new.parameters and not name.startswith("_"))
    return all(bound.arguments.get(name) == name for name in public)


if __name__ == "__main__":
    print(*describe_package(), sep="\n")
