"""Whatever happens to weights, adapters and their files, each answer is that of an engine without kvmesh. And engines
with equal weights go on sharing."""

import itertools
import random
import shutil
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.cluster import Cluster
from tests.support.waiting import wait_until
from tests.vllm.changing_weights import BASE, FLAGS, HIT_TOKENS, Twins, prompt, save_adapter, save_model
from tests.vllm.servers import Servers

SETTINGS = {"deadline_s": 30, "training_run": "run"}
RUNTIME_ADAPTERS = ("env", "VLLM_ALLOW_RUNTIME_LORA_UPDATING=1")
EVENTS = 150

numbers = itertools.count(1000)
"""For new prompts, adapters, folders and versions."""


@dataclass
class Site:
    a: Twins
    b: Twins
    models: list[Path]
    folder: Path

    def new_folder(self):
        return self.folder / f"folder {next(numbers)}"

    def shares(self, model=BASE):
        """Whether each engine loads a new prompt that the other has computed."""
        hits = []
        for first, second in ((self.a, self.b), (self.b, self.a)):
            tokens = prompt(next(numbers))
            assert first.ask(tokens, model) == 0
            hits.append(second.ask(tokens, model))
        assert hits in ([0, 0], [HIT_TOKENS, HIT_TOKENS])
        return bool(hits[0])

    def set_weights(self, model):
        """Update both engines as the manual says."""
        version = {"new_version": f"step {next(numbers)}"}
        for twins in (self.a, self.b):
            twins.post("/pause?clear_cache=true")
            twins.call("write_embeddings", model)
            twins.post("/update_weight_version", version)
            twins.post("/resume")

    def new_adapter(self):
        name = f"adapter {next(numbers)}"
        folder = save_adapter(self.new_folder(), next(numbers))
        for twins in (self.a, self.b):
            twins.load(name, folder)
        return name, folder


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    models = [save_model(folder / f"model {seed}", seed) for seed in range(3)]
    with Cluster(folder) as cluster, Servers(folder, models[0]) as servers:
        agent = cluster.agent("agent", memory="256MiB")

        def start(name, socket, *flags):
            flags = (*FLAGS, *flags)
            return servers.start(name, socket, flags=flags, extra=SETTINGS, wrapper=RUNTIME_ADAPTERS, wait=False)

        a, b = (
            Twins(start(name, agent.socket), start(f"plain {name}", None, "--no-enable-prefix-caching"), folder)
            for name in "ab"
        )
        for twins in (a, b):
            twins.engine.wait_ready()
            twins.plain.wait_ready()
            twins.follow_links()
            wait_until(lambda twins=twins: "has read the weights" in twins.engine.log, 60, "it shares")

        yield Site(a, b, models, folder)
        assert "internal error" not in a.engine.log + b.engine.log


HARMLESS = {
    "reset": lambda twins: twins.reset(),
    "external reset": lambda twins: twins.post("/reset_prefix_cache?reset_external=true"),
    "pause": lambda twins: [twins.post(path) for path in ("/pause?clear_cache=true", "/resume")],
    "sleep": lambda twins: [twins.post(path) for path in ("/sleep?level=1", "/wake_up")],
    "rpc": lambda twins: twins.call("count_parameters"),
}


@pytest.mark.parametrize("call", HARMLESS)
def test_call_that_changes_no_weight_ends_no_sharing(site, call):
    HARMLESS[call](site.a)

    assert site.shares()
    assert "shares no KV cache" not in site.a.engine.log


@pytest.mark.parametrize("is_told", [True, False], ids=["by an RPC", "by no call"])
def test_trainers_update_and_a_plain_reset_end_sharing_until_the_weights_are_equal_again(site, is_told):
    def write(model):
        if is_told:
            site.a.call("write_embeddings", model)
        else:
            site.a.write_without_a_call(model)
        site.a.reset()

    old = prompt(next(numbers))
    site.a.ask(old)

    write(site.models[1])
    assert site.a.ask(old) == 0
    assert not site.shares()
    assert "since the weights were updated" in site.a.engine.log

    write(site.models[0])
    assert site.a.ask(old) == HIT_TOKENS
    assert site.shares()


def test_nothing_is_shared_between_an_update_and_its_reset(site):
    site.a.reset()
    site.a.call("write_embeddings", site.models[1])
    assert not site.shares()

    site.a.call("write_embeddings", site.models[0])
    site.a.reset()
    assert site.shares()


def test_request_that_waits_during_an_update_is_shared_under_the_new_version(site):
    version = {"new_version": f"step {next(numbers)}"}
    tokens = prompt(next(numbers))
    site.b.ask(tokens)

    def update(twins):
        twins.reset()
        twins.call("write_embeddings", site.models[2])
        twins.post("/update_weight_version", version)

    assert site.a.ask(tokens, meanwhile=lambda: update(site.a)) == 0
    assert site.b.ask(tokens, meanwhile=lambda: update(site.b)) == HIT_TOKENS


def update_adapter(twins, name, folder, way):
    if way == "unload":
        twins.unload(name)
    twins.load(name, folder, load_inplace=way == "swap")


@pytest.mark.parametrize("place", ["new path", "same path"])
@pytest.mark.parametrize("way", ["unload", "swap"])
def test_adapter_is_shared_after_an_update(site, way, place):
    name, folder = site.new_adapter()
    old = prompt(next(numbers))
    assert [site.a.ask(old, name), site.b.ask(old, name)] == [0, HIT_TOKENS]

    folder = save_adapter(site.new_folder() if place == "new path" else folder, next(numbers))
    for twins in (site.a, site.b):
        update_adapter(twins, name, folder, way)

    assert [site.a.ask(old, name), site.b.ask(old, name)] == [0, HIT_TOKENS]
    assert site.a.ask(old, name) == HIT_TOKENS


def test_request_that_waits_during_an_adapters_swap_is_not_saved_for_the_old_one(site):
    name, _ = site.new_adapter()
    new = save_adapter(site.new_folder(), next(numbers))
    tokens = prompt(next(numbers))

    site.a.ask(tokens, name, meanwhile=lambda: update_adapter(site.a, name, new, "swap"))

    assert site.b.ask(tokens, name) == 0


@pytest.mark.parametrize("in_place", [False, True])
def test_adapters_files_that_are_replaced_before_its_first_request_do_not_name_it(site, in_place):
    name, folder = site.new_adapter()
    save_adapter(folder, next(numbers), in_place=in_place)
    update_adapter(site.b, name, folder, "unload")

    assert not site.shares(name)
    assert f"LoRA adapter '{name}', since its files differ" in site.a.engine.log

    update_adapter(site.a, name, folder, "unload")
    assert site.shares(name)


@pytest.mark.parametrize("change", ["chmod", "rewrite", "delete"])
def test_adapter_is_shared_while_its_files_have_no_other_content(site, change):
    name, folder = site.new_adapter()
    weights = folder / "adapter_model.safetensors"

    if change == "chmod":
        weights.chmod(0o664)
    elif change == "rewrite":
        shutil.copy(weights, folder / "new").replace(weights)
    else:
        shutil.rmtree(folder)

    assert site.shares(name)


def test_copy_over_an_adapters_file_does_not_change_the_loaded_weights(site):
    """vLLM alone fails this on a CPU: its tensors map the file, which loses the scaling that it has applied to them."""
    name, folder = site.new_adapter()
    site.new_adapter()  # takes the only slot
    weights = folder / "adapter_model.safetensors"
    tokens = prompt(next(numbers))
    right = site.b.plain.ask(tokens, 8, model=name)

    weights.write_bytes(weights.read_bytes())

    assert site.a.engine.ask(tokens, 8, model=name).tokens == right.tokens


def test_adapter_that_vllm_reads_again_after_an_eviction_is_named_by_its_new_files(site):
    name, folder = site.new_adapter()
    old = prompt(next(numbers))
    site.a.ask(old, name)
    site.new_adapter()
    site.new_adapter()
    save_adapter(folder, next(numbers))

    for twins in (site.a, site.b):
        twins.ask(prompt(next(numbers)), name)

    assert [site.a.ask(old, name), site.b.ask(old, name)] == [0, HIT_TOKENS]


def test_adapter_whose_slot_a_trainer_has_written_to_is_not_shared(site):
    name, _ = site.new_adapter()
    assert site.shares(name)

    site.a.call("scale_active_adapters", 2)
    site.a.reset()

    assert not site.shares(name)
    assert site.shares()


class Mix:
    """Random requests and changes. Few prompts and weights recur, so that a chunk with a wrong key is soon loaded."""

    def __init__(self, site, rng):
        self.site = site
        self.rng = rng
        self.prompts = [prompt(next(numbers)) for _ in range(2)]
        self.folders = dict(site.new_adapter() for _ in range(3))
        self.unannounced = set()
        """(engine, adapter) whose files were written since the engine was told to load them."""
        self.seeds = [next(numbers) for _ in range(2)]

    def step(self):
        twins = self.rng.choice([self.site.a, self.site.b])
        name = self.rng.choice([*self.folders])
        changes = [self.train, self.restore, self.write_files, self.update_adapter, self.swap_beside_a_request]
        event = self.rng.choices([self.ask, self.harmless, *changes], [12, 2, 1, 1, 2, 2, 1])[0]
        print(twins.engine.name, event.__name__, name)
        event(twins, name)

    def ask(self, twins, name):
        if (twins.engine.name, name) in self.unannounced:
            twins.reset()  # if vLLM reads the new files in this step, it still hits its own blocks of the old ones
        twins.ask(self.rng.choice(self.prompts), self.rng.choice([BASE, name, name]))

    def harmless(self, twins, _name):
        self.rng.choice([*HARMLESS.values()])(twins)

    def train(self, twins, _name):
        model = self.rng.choice(self.site.models)
        if self.rng.random() < 0.5:
            twins.call("write_embeddings", model)
        else:
            twins.write_without_a_call(model)
        twins.reset()

    def restore(self, _twins, _name):
        self.site.set_weights(self.rng.choice(self.site.models))

    def write_files(self, _twins, name):
        save_adapter(self.folders[name], self.rng.choice(self.seeds))
        self.unannounced |= {(engine, name) for engine in "ab"}

    def update_adapter(self, twins, name):
        if self.rng.random() < 0.5:
            self.folders[name] = self.site.new_folder()
        self.write_files(twins, name)
        update_adapter(twins, name, self.folders[name], self.rng.choice(["unload", "swap"]))
        self.unannounced.remove((twins.engine.name, name))

    def swap_beside_a_request(self, twins, name):
        """The prompt is new: vLLM alone would answer an old one from its blocks of the old adapter."""
        self.prompts[self.rng.randrange(2)] = tokens = prompt(next(numbers))
        new = save_adapter(self.site.new_folder(), self.rng.choice(self.seeds))
        twins.ask(tokens, name, meanwhile=lambda: update_adapter(twins, name, new, "swap"))


@pytest.mark.parametrize("seed", [1, 2])
def test_mixed_requests_and_changes_get_the_answers_of_engines_without_kvmesh(site, seed):
    site.set_weights(site.models[0])
    loads_before = sum(twins.engine.metric("vllm:kvmesh_loads_total") for twins in (site.a, site.b))

    mix = Mix(site, random.Random(seed))
    for _ in range(EVENTS):
        mix.step()

    assert sum(twins.engine.metric("vllm:kvmesh_loads_total") for twins in (site.a, site.b)) > loads_before + 3
