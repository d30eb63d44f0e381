"""A stand-in for the model of SGLang's scheduler, and for the calls around it. tests/sglang runs the real ones."""

from types import SimpleNamespace

import torch

from kvmesh.engines.sglang.rank_weights import RankWeights
from kvmesh.engines.sglang.ranks import SingleRank
from kvmesh.engines.sglang.weight_watch import WeightWatch


class Rank:
    """The attributes are those of ``sglang/srt/managers/scheduler.py``."""

    def __init__(self, ranks=None, model=None, eplb_manager=None):
        self.model = model or torch.nn.Linear(4, 4)
        runner = SimpleNamespace(model=self.model, eplb_manager=eplb_manager)
        self.tp_worker = SimpleNamespace(weight_update_runners=lambda: [("target", runner)])
        self.draft_worker = None
        self.weight_updater = SimpleNamespace(offload_tags=set(), _session=None)
        self.forward_stream = SimpleNamespace(synchronize=lambda: None)
        self.forward_ct = 0
        self.watch = WeightWatch(RankWeights(self), lambda: ranks or SingleRank())

    def write(self):
        """Change the weights without a call. A second time restores them."""
        next(self.model.parameters()).data.neg_()

    def compute(self):
        self.forward_ct += 1

    def call(self):
        with self.watch.call():
            pass

    def flush(self):
        self.watch.flushed()

    def update(self, *, flushes=True):
        """Replace the weights by ones that the engine has never had."""
        with self.watch.call():
            next(self.model.parameters()).data.add_(1)
            if flushes:
                self.flush()

    def shares(self):
        return self.watch.objection() is None
