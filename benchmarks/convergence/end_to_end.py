"""Check an estimate of `time_to_loss` by training one contender on real ranks; needs root.

Four processes behind a link of `distant.py` train the model together until the loss that DDP has after 400 steps. A
step takes 200 ms: what is left after computing is a sleep. Prints seconds and steps beside the estimate.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

import ptcollect as pc
from benchmarks.convergence.contenders import CONTENDERS
from benchmarks.convergence.loss_curves import EVERY, WARM_UP, Run, rates, target_of
from benchmarks.convergence.time_to_loss import RESULTS, to_target
from benchmarks.convergence.transformer_task import ROWS, batch, losses
from benchmarks.harness.distant import LINKS, network

COMPUTE = 0.2


class Rank(Run):
    """One of four processes, with the batches that it would get in `simulate`."""

    def advance(self) -> None:
        """One step, of at least `COMPUTE` seconds before anything is sent."""
        begin = time.perf_counter()
        text = batch(self.text["train"], dist.get_world_size(), ROWS, self.random)[dist.get_rank()]
        losses(self.params, text.unsqueeze(0)).sum().backward()
        self.step += 1
        self.inner.param_groups[0]["lr"] = self.rate * min(1.0, self.step / WARM_UP)
        self.inner.step()
        self.inner.zero_grad()
        time.sleep(max(0.0, COMPUTE - (time.perf_counter() - begin)))
        assert self.who.sync is not None
        self.state = pc.sync_params(self.who.sync, self.params, self.state)
        if not self.who.sync.quiet(self.step - 1):
            self.average()


def rank_main(name: str, out: Path) -> None:
    """Train, and count the time of steps alone."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    run = Rank(CONTENDERS[name], rates(name, 1)[0], 0, replicas=1)
    run.state = pc.sync_params(run.who.sync, run.params, None)
    seconds, there = 0.0, torch.zeros(1)
    while not there:
        dist.barrier()
        begin = time.perf_counter()
        for _ in range(EVERY):
            run.advance()
        seconds += time.perf_counter() - begin
        there.fill_(run.loss() <= target_of(0))
        dist.broadcast(there, 0)
    if dist.get_rank() == 0:
        out.write_text(json.dumps({"steps": run.step, "seconds": seconds, "loss": run.loss()}))
    dist.barrier()
    dist.destroy_process_group()


def main() -> None:
    """Train behind the link, and compare."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    in_rounds = [name for name, who in CONTENDERS.items() if who.sync and who.sync.works_on == "parameters"]
    parser.add_argument("--contender", default="SparseLoCo 10", choices=in_rounds)
    parser.add_argument("--link", default="home", choices=LINKS)
    parser.add_argument("--rank", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.rank:
        return rank_main(options.contender, options.rank)
    out = Path("end_to_end.json").resolve()
    with network(4, LINKS[options.link]) as net:
        command = [
            sys.executable,
            "-W",
            "ignore",
            "-m",
            __spec__.name,
            "--contender",
            options.contender,
            "--rank",
            str(out),
        ]
        net.run(command, 900)
    found = json.loads(out.read_text())
    out.unlink()
    _, a_step, _ = to_target(json.loads(RESULTS.read_text())[options.link], COMPUTE)[options.contender]
    said, took = a_step * found["steps"], found["seconds"]
    print(f"{options.contender}, {options.link}: {found['steps']} steps in {took:.0f} s; estimated {said:.0f} s")
    return None


if __name__ == "__main__":
    main()
