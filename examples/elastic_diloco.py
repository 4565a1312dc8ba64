"""Processes that come and go train one model: start them, pull one out, put it back.

Needs ``pip install '.[elastic]'``. In three terminals:

    torchft_lighthouse --bind 127.0.0.1:29510 --min_replicas 1
    python examples/elastic_diloco.py --new
    python examples/elastic_diloco.py

The second and the third average what they have learnt every 3 seconds. End one with Ctrl-C: the other trains on. Start
it again, without ``--new``: it takes what the other has, and is in the next round.

On another machine, a worker needs a copy of ``~/.config/ptcollect/token``; see docs/elastic.md.
"""

from __future__ import annotations

import argparse
import os
import time
from typing import Any

import torch

import ptcollect as pc

SYNC = pc.chain(
    pc.diloco(1, outer=pc.nesterov(0.7, momentum=0.5)),  # each call is a round
    pc.error_feedback(),
    pc.bucketize(),
    pc.compress("int8"),
    pc.all_to_all_avg(),
)


def main() -> None:
    """Train until time is over."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--new", action="store_true", help="begin a run; who joins one leaves it out")
    parser.add_argument("--lighthouse", default="http://127.0.0.1:29510", help="who knows all processes")
    parser.add_argument("--every", type=float, default=3.0, help="seconds from one round to the next")
    parser.add_argument("--seconds", type=float, default=600.0, help="how long to train")
    options = parser.parse_args()

    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(8, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1))
    optimiser = torch.optim.AdamW(model.parameters(), lr=3e-3)
    samples = torch.Generator().manual_seed(os.getpid())  # everybody has samples of their own
    latest = torch.tensor(torch.nan)

    def tell(event: dict[str, Any]) -> None:
        about = {key: value for key, value in event.items() if key in ("round", "peers", "weight", "error")}
        print(f"{event['event']:7} {about}   loss {float(latest):.4f}", flush=True)

    rounds = pc.rounds(SYNC, model, pc.lighthouse(options.lighthouse), every=options.every, new=options.new, log=tell)
    end = time.monotonic() + options.seconds
    while time.monotonic() < end:
        x = torch.randn(32, 8, generator=samples)
        loss = (model(x) - torch.sin(x).sum(1, keepdim=True)).square().mean()
        optimiser.zero_grad()
        loss.backward()
        optimiser.step()
        rounds.step(weight=len(x))
        latest = loss.detach()
        time.sleep(0.01)  # as if an accelerator computed


if __name__ == "__main__":
    main()
