"""Every public name of Python: functions with their parameters, classes with their members, constants."""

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
    "kvmesh.engines.generation",  # where a class was before
    "kvmesh.engines.vllm",
    "kvmesh.engines.sglang",
    "kvmesh.transport",
    "kvmesh.discovery",
)
ENGINES = ("vllm", "sglang")
"""They may not be installed."""
MADE_BY_USERS = {"kvmesh.Namespace", "kvmesh.TensorSpec", "kvmesh.engines.transformers.MeshModel"}
"""Where most classes come out of calls. The other constructors there are nobody's business."""
PARTS = {"kvmesh.transport", "kvmesh.discovery"}
"""Where users make the objects themselves, but for `REPORTS`: these may get fields at any time."""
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
PLUMBING = ("object", "ABC", "Protocol", "Generic", "_StructMixin")
PLAIN = (str, bytes, int, float, tuple, type(None))


def parameters(function):
    """[[name, kind, text of the default or None], …] without self, and "async" before them if the result is awaited."""
    found = [["async"]] if inspect.iscoroutinefunction(function) else []
    for one in inspect.signature(function).parameters.values():
        text = repr(one.default)
        if one.name == "protocol_version" or (not isinstance(one.default, PLAIN) and text != "<factory>"):
            text = "an object"  # or the release's own number
        if one.name not in ("self", "cls"):
            found.append([one.name, KINDS[one.kind], None if one.default is one.empty else text])
    return found


def described(name, thing, public):
    """A function as its parameters, a constant as its text, a class as {"bases", "makes", "members"}.

    `public`: {class: its public names}.
    """
    if inspect.isroutine(thing):
        return parameters(thing)
    if not inspect.isclass(thing):
        return f"= {thing!r}" if isinstance(thing, PLAIN) else "value"
    bases = ["dataclass"] * dataclasses.is_dataclass(thing)
    for base in thing.__mro__[1:]:
        is_ours = base.__module__.startswith("kvmesh")
        bases += public.get(base, [] if is_ours or base.__name__ in PLUMBING else [base.__name__])
    is_made = name in MADE_BY_USERS or (name.rpartition(".")[0] in PARTS and not name.endswith(REPORTS))
    can_be_made = not (getattr(thing, "_is_protocol", False) or issubclass(thing, enum.Enum))
    return {
        "bases": bases,
        "makes": parameters(thing) if is_made and can_be_made else None,
        "members": dict(sorted(members(thing).items())),
    }


def members(thing):
    """{name: description} of what kvmesh's own classes define, and of what their constructors set."""
    found = {}
    for owner in (base for base in thing.__mro__ if base.__module__.startswith("kvmesh")):
        made = vars(owner).get("__init__")
        steps = dis.get_instructions(made) if inspect.isfunction(made) else ()
        attributes = [step.argval for step in steps if step.opname == "STORE_ATTR"]
        for name in (*vars(owner), *getattr(owner, "__dataclass_fields__", ()), *attributes):
            if name not in found and (not name.startswith("_") or name in SPECIAL):
                found[name] = member(thing, name)
    return found


def member(thing, name):
    static = inspect.getattr_static(thing, name, None)
    if inspect.isfunction(static) or isinstance(static, (classmethod, staticmethod)):
        return parameters(getattr(thing, name))
    return f"= {static.value!r}" if isinstance(static, enum.Enum) else "value"


def names_now(old):
    """{full name: description}, and the engines that are not installed. Names of `old` count that modules still have,
    though they do not list them."""
    things, public, skipped = {}, {}, set()
    for module_name in MODULES:
        known = [name.rpartition(".")[2] for name in old if name.rpartition(".")[0] == module_name]
        try:
            module = importlib.import_module(module_name)
            for name in dict.fromkeys([*getattr(module, "__all__", ()), *known]):
                if hasattr(module, name):
                    things[f"{module_name}.{name}"] = getattr(module, name)
        except ImportError as error:
            if error.name in ENGINES:
                skipped.add(error.name)
            else:
                print(f"{module_name}: {error}")
    for name, thing in things.items():
        if inspect.isclass(thing):
            public.setdefault(thing, []).append(name.rpartition(".")[2])
    return {name: described(name, thing, public) for name, thing in things.items()}, skipped


def compare_parameters(what, old, new):
    """What could be passed before can be passed now, and means the same when it is left out."""
    words = "is awaited now" if ["async"] in new else "is not awaited any more"
    check((["async"] in old) == (["async"] in new), f"{what} {words}")
    old, new = ([one for one in side if one != ["async"]] for side in (old, new))
    now = {name: (kind, default) for name, kind, default in new}
    for name, kind, default in old:
        if not check(name in now or kind in ("*", "**"), f"{what} has no parameter {name!r} any more"):
            continue
        if kind in ("*", "**"):
            check(any(one[1] == kind for one in new), f"{what} takes no {kind}{name} any more")
            continue
        check(now[name][0] in (kind, "p"), f"{what}: {name!r} cannot be passed as before ({kind}, now {now[name][0]})")
        check(now[name][1] == default, f"{what}: {name!r} is {now[name][1]} when left out, and was {default}")
    order = [name for name, kind, _ in old if kind == "p"]
    check([name for name, kind, _ in new if kind == "p"][: len(order)] == order, f"{what}: the order was {order}")
    for name, kind, default in new:
        known = name in {one[0] for one in old}
        check(known or default is not None or kind in ("*", "**"), f"{what} demands a new parameter {name!r}")


def compare_thing(what, old, new):
    """A function, a method, a constant or an attribute."""
    if isinstance(old, list):
        if check(isinstance(new, list), f"{what} is no function any more"):
            compare_parameters(f"{what}()", old, new)
    elif check(isinstance(new, str), f"{what} was a value, and is none any more"):
        check(old in ("value", new), f"{what} is {new.removeprefix('= ')}, and was {old.removeprefix('= ')}")


def compare_name(name, old, new):
    if not isinstance(old, dict):
        compare_thing(name, old, new)
        return
    if not check(isinstance(new, dict), f"{name} is no class any more"):
        return
    has(new["bases"], old["bases"], f"{name}: among its base classes it")
    if old["makes"] is not None:
        compare_parameters(f"{name}()", old["makes"], new["makes"])
    for member_name, description in old["members"].items():
        if check(member_name in new["members"], f"{name}.{member_name} is gone"):
            compare_thing(f"{name}.{member_name}", description, new["members"][member_name])


def compare_names(old, new, skipped):
    for engine, name in (("vllm", "MeshConnector"), ("vllm", "MeshEncoderConnector"), ("sglang", "MeshStorage")):
        # The names that users write into the engines' flags. They can be seen where the engine is not installed.
        module = importlib.import_module(f"kvmesh.engines.{engine}")
        check(name in dir(module) or name in module.__all__, f"kvmesh.engines.{engine}.{name} is gone")
    for engine in sorted(skipped):
        print(f"skipped: kvmesh.engines.{engine}, {engine} is not installed")
    for name, description in old.items():
        is_skipped = name.startswith(tuple(f"kvmesh.engines.{engine}." for engine in skipped))
        if not is_skipped and check(name in new, f"{name} is gone"):
            compare_name(name, description, new[name])
