"""Describes and compares the public Python API: function parameters, class members and constants."""

import dataclasses
import dis
import enum
import importlib
import inspect

from tests.compat.commands import check, has

MODULES = (
    "kvmesh",
    "kvmesh.aio",
    "kvmesh.engines.transformers",
    "kvmesh.engines.generation",  # an import path of earlier releases
    "kvmesh.engines.vllm",
    "kvmesh.engines.sglang",
    "kvmesh.transport",
    "kvmesh.discovery",
)
ENGINES = ("vllm", "sglang")
"""The engines whose connectors are skipped if the engine is not installed."""
PUBLIC_CONSTRUCTORS = {"kvmesh.Namespace", "kvmesh.TensorSpec", "kvmesh.engines.transformers.MeshModel"}
"""The classes outside `LIBRARY_PACKAGES` whose constructor signature is checked, because users call it."""
LIBRARY_PACKAGES = {"kvmesh.transport", "kvmesh.discovery"}
"""Packages in which constructor signatures are checked too. Statistics classes, whose names end in a `REPORTS` suffix,
are exempt because they may gain fields."""
REPORTS = ("Stats", "Counters", "Summary", "Totals")
SPECIAL = ("__len__", "__getitem__", "__contains__", "__iter__", "__enter__", "__exit__", "__call__")
SPECIAL += ("__aiter__", "__anext__", "__aenter__", "__aexit__")
KINDS = {
    inspect.Parameter.POSITIONAL_ONLY: "/",
    inspect.Parameter.POSITIONAL_OR_KEYWORD: "p",
    inspect.Parameter.VAR_POSITIONAL: "*",
    inspect.Parameter.KEYWORD_ONLY: "k",
    inspect.Parameter.VAR_KEYWORD: "**",
}
IGNORED_BASES = ("object", "ABC", "Protocol", "Generic", "_StructMixin")
PLAIN = (str, bytes, int, float, tuple, type(None))


def parameters(function):
    """A function's parameters as [[name, parameter kind, repr of the default or None], …], without self and cls.

    For a coroutine function, the list begins with ["async"].
    """
    found = [["async"]] if inspect.iscoroutinefunction(function) else []
    for parameter in inspect.signature(function).parameters.values():
        text = repr(parameter.default)
        if parameter.name == "protocol_version" or (not isinstance(parameter.default, PLAIN) and text != "<factory>"):
            text = "an object"  # the default of protocol_version differs between releases
        if parameter.name not in ("self", "cls"):
            found.append(
                [parameter.name, KINDS[parameter.kind], None if parameter.default is parameter.empty else text]
            )
    return found


def described(name, value, public):
    """The released.json entry of a public object: a function's parameters, a constant's repr, or a class's bases,
    constructor parameters ("makes") and members.

    `public` maps each class to its public names.
    """
    if inspect.isroutine(value):
        return parameters(value)
    if not inspect.isclass(value):
        return f"= {value!r}" if isinstance(value, PLAIN) else "value"

    bases = ["dataclass"] * dataclasses.is_dataclass(value)
    for base in value.__mro__[1:]:
        is_ours = base.__module__.startswith("kvmesh")
        bases += public.get(base, [] if is_ours or base.__name__ in IGNORED_BASES else [base.__name__])

    is_made = name in PUBLIC_CONSTRUCTORS or (
        name.rpartition(".")[0] in LIBRARY_PACKAGES and not name.endswith(REPORTS)
    )
    can_be_made = not (getattr(value, "_is_protocol", False) or issubclass(value, enum.Enum))
    return {
        "bases": bases,
        "makes": parameters(value) if is_made and can_be_made else None,
        "members": dict(sorted(members(value).items())),
    }


def members(value):
    """{name: description} of the public members that a class and its kvmesh bases define or set in `__init__`."""
    found = {}
    for owner in (base for base in value.__mro__ if base.__module__.startswith("kvmesh")):
        constructor = vars(owner).get("__init__")
        instructions = dis.get_instructions(constructor) if inspect.isfunction(constructor) else ()
        attributes = [instruction.argval for instruction in instructions if instruction.opname == "STORE_ATTR"]
        for name in (*vars(owner), *getattr(owner, "__dataclass_fields__", ()), *attributes):
            if name not in found and (not name.startswith("_") or name in SPECIAL):
                found[name] = member(value, name)
    return found


def member(value, name):
    static = inspect.getattr_static(value, name, None)
    if inspect.isfunction(static) or isinstance(static, (classmethod, staticmethod)):
        return parameters(getattr(value, name))
    return f"= {static.value!r}" if isinstance(static, enum.Enum) else "value"


def names_now(old):
    """Return {full name: description} of the current API, and the engines that are not installed.

    A released name (in `old`) is included as long as its module still has it, even if `__all__` omits it.
    """
    values = {}
    public = {}
    skipped = set()
    for module_name in MODULES:
        known = [name.rpartition(".")[2] for name in old if name.rpartition(".")[0] == module_name]
        try:
            module = importlib.import_module(module_name)
            for name in dict.fromkeys([*getattr(module, "__all__", ()), *known]):
                if hasattr(module, name):
                    values[f"{module_name}.{name}"] = getattr(module, name)
        except ImportError as error:
            if error.name in ENGINES:
                skipped.add(error.name)
            else:
                print(f"{module_name}: {error}")

    for name, value in values.items():
        if inspect.isclass(value):
            public.setdefault(value, []).append(name.rpartition(".")[2])
    return {name: described(name, value, public) for name, value in values.items()}, skipped


def compare_parameters(what, old, new):
    """Check that every call that fits the `old` signature fits the `new` one, with the same defaults."""
    words = "is awaited now" if ["async"] in new else "is not awaited any more"
    check((["async"] in old) == (["async"] in new), f"{what} {words}")

    old, new = ([parameter for parameter in side if parameter != ["async"]] for side in (old, new))
    now = {name: (kind, default) for name, kind, default in new}
    for name, kind, default in old:
        if not check(name in now or kind in ("*", "**"), f"{what} has no parameter {name!r} any more"):
            continue
        if kind in ("*", "**"):
            check(any(parameter[1] == kind for parameter in new), f"{what} takes no {kind}{name} any more")
            continue
        check(now[name][0] in (kind, "p"), f"{what}: {name!r} cannot be passed as before ({kind}, now {now[name][0]})")
        check(now[name][1] == default, f"{what}: {name!r} is {now[name][1]} when left out, and was {default}")

    order = [name for name, kind, _ in old if kind == "p"]
    check([name for name, kind, _ in new if kind == "p"][: len(order)] == order, f"{what}: the order was {order}")

    for name, kind, default in new:
        known = name in {parameter[0] for parameter in old}
        check(known or default is not None or kind in ("*", "**"), f"{what} demands a new parameter {name!r}")


def compare_member(what, old, new):
    """Compare a function, method, constant or attribute with its entry in released.json, `old`."""
    if isinstance(old, list):
        if check(isinstance(new, list), f"{what} is no function any more"):
            compare_parameters(f"{what}()", old, new)
    elif check(isinstance(new, str), f"{what} was a value, and is none any more"):
        check(old in ("value", new), f"{what} is {new.removeprefix('= ')}, and was {old.removeprefix('= ')}")


def compare_name(name, old, new):
    if not isinstance(old, dict):
        compare_member(name, old, new)
        return
    if not check(isinstance(new, dict), f"{name} is no class any more"):
        return

    has(new["bases"], old["bases"], f"{name}: among its base classes it")
    if old["makes"] is not None:
        compare_parameters(f"{name}()", old["makes"], new["makes"])
    for member_name, description in old["members"].items():
        if check(member_name in new["members"], f"{name}.{member_name} is gone"):
            compare_member(f"{name}.{member_name}", description, new["members"][member_name])


def compare_names(old, new, skipped):
    for engine, name in (("vllm", "MeshConnector"), ("vllm", "MeshEncoderConnector"), ("sglang", "MeshStorage")):
        # Users write these class names into the engines' flags. Checking them needs no installed engine.
        module = importlib.import_module(f"kvmesh.engines.{engine}")
        check(name in dir(module) or name in module.__all__, f"kvmesh.engines.{engine}.{name} is gone")

    for engine in sorted(skipped):
        print(f"skipped: kvmesh.engines.{engine}, {engine} is not installed")
    for name, description in old.items():
        is_skipped = name.startswith(tuple(f"kvmesh.engines.{engine}." for engine in skipped))
        if not is_skipped and check(name in new, f"{name} is gone"):
            compare_name(name, description, new[name])
