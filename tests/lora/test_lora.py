"""Compare the docs' LoRA example with stock FSDP2, using real PEFT and bitsandbytes. Run it with `make test-lora`."""

import re
import warnings
from pathlib import Path

import pytest
import torch
import transformers

import ptcollect as pc
from tests.support.ranks import run

PAGE = Path(__file__).parents[2] / "docs" / "meshes.md"
STORAGES = {"lora": None, "qlora": torch.bfloat16, "qlora in bytes": torch.uint8}


def load_base(folder, storage):
    transformers.utils.logging.disable_progress_bar()
    torch.manual_seed(0)
    options = {"dtype": torch.bfloat16, "device_map": "cpu"}
    if storage is not None:
        options["quantization_config"] = transformers.BitsAndBytesConfig(
            load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_quant_storage=storage
        )
    return transformers.LlamaForCausalLM.from_pretrained(folder, **options)


def train(program, base, rank):
    """Execute `program` on the model `base`, train for two steps, and return the logits of the second step."""
    names = {"torch": torch, "pc": pc, "base": base}
    exec(program, names)
    tokens = torch.randint(64, (2, 16), generator=torch.Generator().manual_seed(rank))
    for _ in range(2):
        output = names["model"].train()(tokens, labels=tokens)
        output.loss.backward()
        names["optimizer"].step()
        names["optimizer"].zero_grad()
    return output.logits.detach().double()


def compare_with_stock(rank, n, folder):
    (program,) = re.findall(r"```py\n(import peft.*?)```", PAGE.read_text("utf-8"), re.DOTALL)
    results = {}
    for name, storage in STORAGES.items():
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            stock = train(program.partition("handle = ")[0], load_base(folder, storage), rank)
            logits = train(program, load_base(folder, storage), rank)
        messages = [str(each.message) for each in caught if each.category is RuntimeWarning]
        results[name] = float((logits - stock).norm() / stock.norm()), messages
    return results


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    folder = tmp_path_factory.mktemp("model")
    torch.manual_seed(0)
    sizes = {"hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 2, "num_attention_heads": 4}
    transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=64, **sizes)).save_pretrained(folder)
    return run(2, compare_with_stock, {"folder": folder}, new=True)


@pytest.mark.parametrize("name", STORAGES)
def test_logits_stay_close_to_stock_fsdp_and_only_prequantized_layers_warn(results, name):
    for error, messages in (each[name] for each in results):
        assert 0 < error < 0.05
        assert len(messages) == (name != "lora")
        assert all(re.search(r"layers\.0', '.*layers\.1', weights are already quantized", each) for each in messages)
