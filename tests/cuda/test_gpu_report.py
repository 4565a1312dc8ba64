"""`python -m benchmarks gpu_report` as in a notebook: fp16, NCCL_DEBUG, and only ptcollect's own dependencies."""

import re

from tests.benchmarks.test_gpu_report import read_rows
from tests.support.scripts import output_of, start

# The ranks import this script too.
SCRIPT = """
import sys

import torch

sys.modules.update(dict.fromkeys(["matplotlib", "pytest", "rich", "transformers", "typer"]))

from benchmarks.__main__ import main
from ptcollect.measure import collectives

collectives.DEVICE_BUCKET = 1 << 20  # the stand-ins are slow
if __name__ == "__main__":
    try:
        main()
    finally:
        print("The parent has a context:", torch._C._cuda_hasPrimaryContext(0))
"""


def test_the_report_checks_and_predicts_the_readmes_chain_on_triton(tmp_path):
    script, output = tmp_path / "script.py", tmp_path / "report.md"
    script.write_text(SCRIPT)
    options = "--parts step --size tiny --tokens 32 --precision fp16 --repetitions 1 --contenders fp16 readme --output"
    process = start(script, "gpu_report", *options.split(), output, NCCL_DEBUG="INFO", STANDIN_DEVICES="2")
    printed = output_of(process)
    assert process.returncode == 0, printed
    assert "No part failed, and all checks passed." in printed
    assert "The parent has a context: False" in printed
    report = output.read_text()
    assert "Available kernels: fused Triton kernels" in report
    assert "Warning" not in report
    figures, (verdict, error, _, is_equal, kernels) = read_rows(report, "sqrt8, shard, all-to-all")
    assert len(figures) == 8
    assert all(figures)
    assert (verdict, is_equal) == ("ok", "yes")
    assert float(error) > 1e-3
    assert re.match(r"\d+ x Triton run_hop", kernels)
