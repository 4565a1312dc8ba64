"""Runs the code examples of docs/jobs.md for the Trainer, Lightning and accelerate."""

import accelerate
import lightning
import torch
import torch.distributed as dist
import transformers

from benchmarks.harness.trainers import FRAMEWORKS, Job, Net, distance, rank
from tests.integrations.cases import cases
from tests.support.pages import DOCS, read_blocks


@cases(setup=FRAMEWORKS)
def check_the_page_with_other_features(setup, folder):
    """Run a framework's example from docs/jobs.md with DiLoCo, in a less common setup.

    The Trainer trains GPT-2 and then resumes, Lightning uses two optimizers with manual optimization, and accelerate
    also prepares a frozen teacher model.
    """
    code = read_blocks(DOCS / "jobs.md", "py")[list(FRAMEWORKS).index(setup)].text.replace('"sqrt8"', "sync")
    page, net = {"sync": "recipes.diloco(3)", "lightning": lightning}, Net(Job(None, folder))
    batches = torch.randn(5, 2, 8, generator=torch.Generator().manual_seed(rank()))
    if setup == "Trainer":
        net = transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=9, n_embd=8, n_layer=1, n_head=1))
        data = [{"input_ids": ids, "labels": ids} for ids in torch.randint(9, (16, 4))]
        best = {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True}
        arguments = transformers.TrainingArguments(str(folder), use_cpu=True, num_train_epochs=2, report_to=[], **best)
        page["trainer"] = transformers.Trainer(net, arguments, train_dataset=data, eval_dataset=data)
        exec(code, page)
        page["trainer"].train()
        arguments.num_train_epochs = 5
        page["trainer"].train(resume_from_checkpoint=True)
        handle = page["trainer"].pop_callback(page["SyncCallback"]).handle
    elif setup == "Lightning":

        class Manual(lightning.LightningModule):
            automatic_optimization = False

            def training_step(self, batch):
                for optimizer in self.optimizers():
                    optimizer.zero_grad()
                    self.manual_backward(self.net(batch)["loss"])
                    optimizer.step()

            def configure_optimizers(self):
                return [torch.optim.SGD(layer.parameters()) for layer in self.net.layers[::2]]

        exec(code.replace("Trainer(", "Trainer(accelerator='cpu', devices=2, max_steps=10, "), page)
        module = Manual()
        module.net = net
        page["trainer"].fit(module, batches)
        handle = page["trainer"].callbacks[0].handle
    else:
        accelerator = page["accelerator"] = accelerate.Accelerator(cpu=True)
        accelerator.prepare_model(torch.nn.Linear(1, 1).requires_grad_(False), evaluation_mode=True)
        model, optimizer = accelerator.prepare(net, torch.optim.SGD(net.parameters()))
        exec(code, page)
        for batch in batches:
            accelerator.backward(model(batch)["loss"])
            optimizer.step()
        handle = page["handle"]
        handle.finish()
    assert handle.state["step"] == 5
    assert handle.metrics()["bytes"] > sum(param.nbytes for param in net.parameters()), "the last steps were local"
    replicas = [None, None]
    dist.all_gather_object(replicas, net.state_dict())
    assert distance(*replicas) == 0
