"""Tests `pc.spmd` on a machine with GPUs, where a forked process cannot use CUDA once its parent has queried it."""

from tests.support import scripts

SCRIPT = """
import torch
import ptcollect as pc

def take_step():
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.5)  # its step queries CUDA
    pc.attach("dense", model, optimizer)
    model(torch.tensor([torch.distributed.get_rank() + 1.0])).backward()
    optimizer.step()
    return round(model.weight.item(), 4), model.weight.grad.item()

if __name__ == "__main__":
    assert torch.cuda.is_available() and not torch.cuda.is_initialized()
    print(pc.spmd(take_step, 2, timeout=None)())
"""
UNGUARDED = """
import torch
import ptcollect as pc

assert torch.cuda.is_available()
print(pc.spmd(lambda: pc.ring_reduce()(torch.tensor(1.0 + torch.distributed.get_rank())).item(), 2, timeout=None)())
"""


def test_a_script_without_a_main_guard_still_forks(tmp_path):
    (script := tmp_path / "mean.py").write_text(UNGUARDED)
    assert scripts.run(script) == "[1.5, 1.5]\n"


def test_spmd_trains_after_the_script_has_called_cuda_is_available(tmp_path):
    (script := tmp_path / "train.py").write_text(SCRIPT)
    assert scripts.run(script) == "[(-0.5, 1.5), (-0.5, 1.5)]\n"
