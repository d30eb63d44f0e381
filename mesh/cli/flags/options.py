"""The flags that several commands share, and the functions that connect to agents and controllers.

A command can take a group of flags as one dataclass parameter: `with_flag_groups` turns each field into a flag.
Commands connect only through `open_cluster_client` and `open_mesh`, so tests can mock these two functions.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields, is_dataclass
from inspect import Parameter, Signature, signature
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvmesh.base.errors import SettingsError
from kvmesh.cli.inputs.files import chain_of_tokens, read_chain, read_tokens
from kvmesh.cli.output.printing import print_note
from kvmesh.config.file import client_settings
from kvmesh.config.settings import MESH_PORT_DEFAULT, parse_address, socket_default, with_default_port

if TYPE_CHECKING:
    from kvmesh.client.cluster import ClusterClient
    from kvmesh.client.mesh import Mesh
    from kvmesh.keys.namespace import Namespace

type Command = Callable[..., int]
API_KEY = "KVMESH_ENGINE_API_KEY"
TOKENS = typer.Option(
    "--tokens", metavar="T.json", help="The prompt: a JSON list of token ids. '-' reads it from stdin."
)
SPACE = typer.Option(
    "--space", metavar="SPACE.json", help="The namespace: a JSON object with the fields of kvmesh.Namespace."
)


def config_option(**more: Any) -> Any:
    """The flag ``--config``."""
    return typer.Option(
        "--config",
        metavar="FILE",
        envvar="KVMESH_CONFIG",
        help="A TOML file of settings, named as the flags.",
        show_default="~/.config/kvmesh/kvmesh.toml or /etc/kvmesh.toml",
        **more,
    )


ConfigFile = Annotated[Path | None, config_option()]
AsJson = Annotated[bool, typer.Option("--json", help="Print one JSON document instead of text.")]

AgentSocket = Annotated[
    Path | None,
    typer.Option(
        "--agent",
        "--socket",
        metavar="SOCKET",
        readable=False,
        help="The local agent's Unix socket. Default: $KVMESH_SOCKET, that of --config, or the agent's default.",
    ),
]
TokensFile = Annotated[Path | None, TOKENS]
SpaceFile = Annotated[Path | None, SPACE]
MODEL_IGNORED = "--model is ignored, because --space selects the namespace"
ModelName = Annotated[
    str | None,
    typer.Option("--model", metavar="NAME", help="The served model name. Default: the node's only model."),
]
Keys = Annotated[
    list[str] | None,
    typer.Option("--key", metavar="HEX", help="A chunk key (64 hex digits) instead of --tokens. Repeatable, in order."),
]


@dataclass(frozen=True)
class ClusterFlags:
    """Which process to query about the cluster, and how to print its response."""

    agent: AgentSocket = None
    controller: Annotated[
        str | None,
        typer.Option(
            "--controller",
            metavar="HOST[:PORT]",
            help="Query this node, of any role, at its mesh port. Default: this host's node, or a seed of --config.",
        ),
    ] = None
    key_file: Annotated[
        Path | None,
        typer.Option(
            "--key-file",
            metavar="FILE",
            envvar="KVMESH_KEY_FILE",
            help="The cluster key file or a read-only key file, for querying another host's node.",
            show_default=False,
        ),
    ] = None
    config: ConfigFile = None
    as_json: AsJson = False

    def open(self) -> ClusterClient:
        """Connect to a node."""
        return open_cluster_client(self.agent, self.controller, self.key_file, self.config)


def with_flag_groups(command: Command) -> Command:
    """Wrap a command for typer: each parameter that is a dataclass is replaced by the fields of that class."""
    flags: list[Parameter] = []
    groups: dict[str, Any] = {}
    for parameter in signature(command, eval_str=True).parameters.values():
        group = parameter.annotation
        if is_dataclass(group) and isinstance(group, type):
            groups[parameter.name] = group
            flags += signature(group, eval_str=True).parameters.values()
        else:
            flags.append(parameter)

    @functools.wraps(command)
    def run(**values: Any) -> int:
        for name, group in groups.items():
            values[name] = group(**{field.name: values.pop(field.name) for field in fields(group)})
        return command(**values)

    keywords = [flag.replace(kind=Parameter.KEYWORD_ONLY) for flag in flags]
    run.__signature__ = Signature(keywords)  # type: ignore[attr-defined]
    return run


def is_given(context: typer.Context, name: str) -> bool:
    """Whether a flag, an environment variable or a TOML file has set the parameter `name`."""
    return getattr(context.get_parameter_source(name), "name", "") != "DEFAULT"


def is_typed(context: typer.Context, name: str) -> bool:
    """Whether a flag on the command line has set the parameter `name`."""
    return getattr(context.get_parameter_source(name), "name", "") == "COMMANDLINE"


def open_cluster_client(
    agent: Path | None, controller: str | None, key_file: Path | None = None, config: Path | None = None
) -> ClusterClient:
    """Connect to the given agent or node; by default to any node of the configured cluster."""
    import kvmesh

    if agent is not None and controller is not None:
        raise SettingsError("--agent and --controller exclude each other: pass only one")
    if agent is not None:
        return kvmesh.connect(agent)

    if controller is not None:
        parse_address(with_default_port(controller, MESH_PORT_DEFAULT), flag="--controller")
    return kvmesh.connect_cluster(controller, key_file=key_file, config=config)


def open_mesh(agent: Path | None, config: Path | None = None) -> Mesh:
    """Connect to the local agent, for commands that read, store, pin or delete chunks."""
    import kvmesh

    return kvmesh.connect(agent_socket(agent, config))


def agent_socket(agent: Path | None, config: Path | None) -> Path:
    """The local agent's socket: that of the flag, the environment or the configuration, or else the default one."""
    return Path(agent or client_settings(config).socket or socket_default())


def served(models: Mapping[str, Namespace], wanted: str | None) -> tuple[str, Namespace]:
    """The name and namespace of the served model `wanted`; if that is None, of the only model that is served."""
    if not models:
        raise SettingsError(
            "no engine on the node reports its namespace, as vLLM and SGLang do: pass --space SPACE.json"
        )

    if wanted is None and len(models) == 1:
        return next(iter(models.items()))
    if wanted is None or wanted not in models:
        what = "give --model" if wanted is None else f"no engine there serves {wanted!r}"
        raise SettingsError(f"{what}: the engines there serve {', '.join(map(repr, sorted(models)))}")
    return wanted, models[wanted]


def read_chunks(
    tokens: Path | None, space: Path | None, keys: Sequence[str] | None, model: str | None, *, changes: bool = False
) -> Callable[[ClusterClient], list[bytes]]:
    """Read the flags that select chunks, and return a function that gives their keys.

    Without --space, that function uses the namespace that an engine reports. Set `changes` if the command modifies the
    chunks: the function then raises if the model has other namespaces too, whose chunks the command would miss.
    """
    if tokens is None or space is not None or keys:
        chain = read_chain(tokens, space, keys)
        if model is not None:
            print_note(MODEL_IGNORED)
        return lambda _: chain

    token_ids = read_tokens(tokens)

    def chain_in(client: ClusterClient) -> list[bytes]:
        _, namespace = served(client.models(), model)
        if changes and (namespace.shard[1] > 1 or _has_sibling_namespaces(namespace, client.map()["namespaces"])):
            raise SettingsError(
                "the engine has a namespace per worker and layer type (tensor parallelism, hybrid models), but reports "
                "only one: pass --space for each, or set keep_s in a request"
            )
        return chain_of_tokens(namespace, token_ids, f"--tokens {tokens}")

    return chain_in


def _has_sibling_namespaces(namespace: Namespace, known: Sequence[Mapping[str, Any]]) -> bool:
    """Whether `known`, the namespaces in the cluster index, include one for other layers of the same model.

    This compares the layout strings: vLLM's ends with the layers that it covers, and SGLang has a separate one for
    each memory pool and pipeline stage.
    """
    from kvmesh.keys.descriptions import describe
    from kvmesh.keys.prompts import SGLANG_LAYOUT

    description = describe(namespace)
    same_model = [
        other for other in known if all(other.get(name) == description[name] for name in ("model", "revision"))
    ]
    layouts = {str(other.get("layout")) for other in (description, *same_model)}

    if namespace.layout.startswith(SGLANG_LAYOUT):
        release = " ".join(namespace.layout.split()[:2])
        return sum(layout.startswith(f"{release} ") for layout in layouts) > 1
    return len({layout.partition(" cache ")[2] for layout in layouts}) > 1
