"""The main uses run without the optional parts that design.md names, and a first import of those is safe anywhere."""

import importlib
import pickle
import re
import shutil
import sys
import threading
from pathlib import Path

import pytest
import torch
from torch.overrides import TorchFunctionMode

import ptcollect as pc
from tests.docs import test_front_pages as readme
from tests.support.pages import DOCS, ROOT, read_blocks
from tests.support.platforms import LOOPBACK
from tests.support.scripts import run

PACKAGE = ROOT / "ptcollect"
LAUNCH = ("-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2")
TRAINER = """
from transformers import Trainer, TrainingArguments
from ptcollect.integrations.transformers import SyncCallback

class Regression(torch.nn.Linear):
    def forward(self, inputs):
        return {"loss": (super().forward(inputs) - inputs.sum(1, keepdim=True)).square().mean()}

torch.manual_seed(0)
model, rows = Regression(4, 1), [{"inputs": row} for row in torch.randn(256, 4)]
options = {"learning_rate": 0.1, "save_steps": 30, "use_cpu": True, "ddp_backend": "gloo", "disable_tqdm": True}
for checkpoint in (None, "out/checkpoint-30"):
    trainer = Trainer(model, TrainingArguments("out", max_steps=80, report_to=[], **options), train_dataset=rows)
    trainer.add_callback(SyncCallback("sqrt8"))
    trainer.train(checkpoint)
if dist.get_rank() == 0:
    print(f"loss {model(torch.randn(64, 4))['loss'].item():.4f}")
"""


def list_optional_paths():
    """Return the files and folders in the table of design.md. A file after "folder/:" is in that folder."""
    section = (DOCS / "design.md").read_text(encoding="utf-8").split("### Optional parts")[1].split("\n## ")[0]
    paths = []
    for cell in re.findall(r"^\| [^|]+ \| (`.*?) \|", section, re.MULTILINE):
        folder = PACKAGE
        for name, colon in re.findall(r"`(.*?)`(:?)", cell):
            if colon:
                folder = PACKAGE / name
            else:
                paths.append(folder / name)
    return paths


def list_optional_modules():
    files = [file for path in list_optional_paths() for file in ([path] if path.is_file() else path.rglob("*.py"))]
    return {".".join(file.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__") for file in files}


@pytest.fixture(scope="module")
def core(tmp_path_factory):
    """A folder that holds the package without its optional parts."""
    folder = tmp_path_factory.mktemp("core")
    deleted = set(list_optional_paths())
    assert deleted
    assert all(path.exists() for path in deleted)
    shutil.copytree(
        PACKAGE, folder / "ptcollect", ignore=lambda at, names: [name for name in names if Path(at, name) in deleted]
    )
    return folder


def run_on_core(core, program, *launcher):
    """Run `program` on the package in `core`, and return its output."""
    check = "import ptcollect, importlib.util\nassert importlib.util.find_spec('ptcollect.elastic') is None\n"
    (core / "program.py").write_text(check + program)
    return run(*launcher, core / "program.py", GLOO_SOCKET_IFNAME=LOOPBACK, PYTHONWARNINGS="")


def test_the_readme_prints_its_outputs_without_the_optional_parts(core):
    program = "".join(block.text for block in read_blocks(readme.README, "python"))
    output = run_on_core(core, f"import torch._dynamo\n{program}")  # once, and not in each rank's `torch.func.grad`
    for block in read_blocks(readme.README, "output"):
        assert block.text in output


def test_the_three_uses_and_the_trainer_run_without_the_optional_parts(core, monkeypatch):
    pytest.importorskip("transformers")
    monkeypatch.chdir(core)
    loops = (readme.ATTACH, readme.HOOK, readme.CALL, readme.STAGE + readme.ATTACH, TRAINER)
    program = re.sub(r"dist\.\w+_process_group.*", "", "".join(readme.SETUP + loop for loop in loops))
    start = "import torch.distributed as dist\ndist.init_process_group('gloo')\n"
    output = run_on_core(core, f"{start}{program}\ndist.destroy_process_group()", *LAUNCH)
    losses = [float(loss) for loss in re.findall(r"^loss (.*)", output, re.MULTILINE)]
    assert len(losses) == len(loops), output
    assert max(losses) < 0.05


class RefuseTensors(TorchFunctionMode):
    def __torch_function__(self, function, types, args=(), kwargs=None):
        frame = sys._getframe()
        while frame.f_code.co_name != "<module>":
            frame = frame.f_back
        importing = frame.f_globals["__name__"]
        result = function(*args, **(kwargs or {}))
        if isinstance(result, torch.Tensor):
            assert not importing.startswith("ptcollect"), f"{importing} calls {function} while it is imported"
        return result


def check_first_uses():
    modules = list_optional_modules()
    assert not modules & sys.modules.keys()
    assert not pc._ON_FIRST_USE.keys() & vars(pc).keys()

    link = pickle.loads(b"cptcollect.planning.link\nLink\n.")  # the name in a pickle of 0.1
    assert link is pc.Link

    @torch.compile(backend="eager")
    def average(x):
        return pc.simulate(pc.average(), [x, 3 * x]).trees[0] + 1

    assert average(torch.ones(2)).tolist() == [3, 3]

    def import_all():
        with torch.device("meta"), RefuseTensors():
            for module in sorted(modules):
                importlib.import_module(module)
            values.update({name: getattr(pc, name) for name in pc.__all__})

    values = {}
    thread = threading.Thread(target=import_all)
    thread.start()
    thread.join()
    assert values.keys() == set(pc.__all__)
    assert all(values[name].__name__.endswith(name) for name in pc._ON_FIRST_USE)


def test_a_first_use_works_from_a_pickle_in_compiled_code_and_on_a_thread_under_meta():
    assert run("-m", __name__).endswith("done\n")


if __name__ == "__main__":
    check_first_uses()
    sys.stdout.write("done\n")
