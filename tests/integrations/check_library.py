"""Checks that belong to other test folders, but run here to share the slow import of Lightning and transformers."""

import contextlib
import io
import os
import re
import runpy
import warnings
from unittest import mock

from ptcollect.foundation.torch_internals.optimizers import find_active_scalers
from tests.adapters import test_launch_order
from tests.integrations.cases import cases, rank
from tests.package import test_booleans
from tests.support.scripts import EXAMPLES


def check_the_lightning_example(folder):
    for scaler in find_active_scalers():  # those of earlier checks in this process would cause an error
        scaler._scale = None
    # Lightning deletes this variable after a fit, and accelerate then sets it to 1.
    with mock.patch.dict(os.environ, WORLD_SIZE="2"), contextlib.redirect_stdout(io.StringIO()) as printed:
        runpy.run_path(str(EXAMPLES / "lightning_ddp.py"), run_name="__main__")
    if rank() > 0:
        return
    output = printed.getvalue()
    assert 'chain(bucketize("25MiB"), ring_reduce(), clip_by_global_norm(1.0)) under Lightning on 2 ranks' in output
    assert float(re.findall(r"one process on all samples: (\S+)", output)[0]) <= 1e-5
    # 4 numbers of 4 bytes, half of them twice, in 12 steps; a ddp_comm_hook is never called on CPU, as the docs say.
    assert "bytes sent by the pipeline: with the callback 192, with ddp_comm_hook 0" in output
    assert "resumed from a checkpoint ends with the same bits" in output


def check_real_architectures_send_during_backward(folder):
    with warnings.catch_warnings():
        test_launch_order.check_architectures(rank())


@cases(1)
def check_every_public_boolean_reads_or_rejects_text(folder):
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        test_booleans.check_all_options()
