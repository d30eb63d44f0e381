"""An SGLang plugin that changes a server's weights and files without telling it, as a trainer with RDMA does."""

import os
import signal
import sys
from pathlib import Path

from tests.support.waiting import wait_until

FOLDER = "TRAINER_FOLDER"
INTERMEDIATE_SIZE = 512


class Trainer:
    """The test's side. Give `environment` to one server."""

    def __init__(self, folder):
        self._folder = folder
        metadata = folder / "trainer-0.dist-info"
        metadata.mkdir(parents=True)
        (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: trainer\nVersion: 0\n")
        (metadata / "entry_points.txt").write_text(f"[sglang.srt.plugins]\ntrainer = {__name__}:register\n")

        paths = [folder, Path(__file__).parents[2], os.environ["PYTHONPATH"]]
        self.environment = {FOLDER: str(folder), "PYTHONPATH": ":".join(map(str, paths))}

    def run_after_load(self, script):
        """Have the server run a Python script between loading its model and creating the storage backend."""
        (self._folder / "after_load.py").write_text(script)

    def step(self):
        """Change one rank's weights. A second step restores them."""
        done = self._folder / "done"
        os.kill(int((self._folder / "pid").read_text()), signal.SIGUSR2)
        wait_until(done.exists, 20, "the weights are written")
        done.unlink()


def register():
    module = sys.modules.get("sglang.srt.managers.scheduler")
    if module is None:
        return
    load = module.Scheduler.init_model_worker

    def load_and_wait_for_steps(scheduler):
        load(scheduler)
        folder = Path(os.environ[FOLDER])
        if (script := folder / "after_load.py").exists():
            exec(script.read_text(), {})

        if (weights := trained_weights(scheduler.tp_worker.model_runner.model)) is not None:
            signal.signal(signal.SIGUSR2, lambda *_: (weights.neg_(), (folder / "done").touch()))
            (folder / "pid").write_text(str(os.getpid()))

    module.Scheduler.init_model_worker = load_and_wait_for_steps


def trained_weights(model):
    """The second half of the first layer's MLP, if this rank has it. With two ranks only one has."""
    import torch

    weight = dict(model.named_parameters()).get("model.layers.0.mlp.down_proj.weight")
    if weight is None:
        return None
    if weight.shape[1] == INTERMEDIATE_SIZE:
        return weight.data[:, INTERMEDIATE_SIZE // 2 :]
    return weight.data if torch.distributed.get_rank() == 1 else None
