"""Send torchtitan's gradients in 8 bits.

Start this script in place of `torchtitan.train`, with the same arguments. It was tested with torchtitan 0.4.0 on CPUs.
"torchtitan" in docs/jobs.md says when to leave out `defer_sync`, and what to change for DiLoCo.
"""

from torchtitan.train import Trainer, main
from torchtitan.training_engine import TrainingEngine

import ptcollect as pc


def defer_sync(loss_fn, handle):
    def compute_loss(*args, **kwargs):
        with handle.no_sync():  # the chunked loss runs the head's backward
            return loss_fn(*args, **kwargs)

    return compute_loss


class SyncEngine(TrainingEngine):
    def initialize(self, **options):
        self.config.training.disable_cuda_graphs = True  # a replay runs no hooks
        super().initialize(**options)
        pp_mesh = self.parallelism_context.get_optional_mesh("pp")
        pp_rank = 0 if pp_mesh is None else pp_mesh.get_local_rank()
        optimizers = list(self.optim.optimizers)
        n = len(optimizers) // len(self.model_parts)
        for i, part in enumerate(self.model_parts):
            handle = pc.attach("sqrt8", part, optimizers[i * n : (i + 1) * n])
            if self.config.checkpointer is not None:
                self.checkpointer.states[f"sync_{pp_rank}_{i}"] = handle.per_rank()
        if pp_mesh is None and self.parallelism_context.dp_replicate_enabled:
            self.loss_fn = defer_sync(self.loss_fn, handle)


Trainer.engine_cls = SyncEngine
main()
