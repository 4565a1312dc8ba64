"""Samples of the gradients of pretrained models, at fixed weights, for `update_error` and `error_by_ranks`.

The language models read Python's language reference, from `pydoc_data`. ResNet-18 reads scikit-learn's copy of the
UCI handwritten digits, by E. Alpaydin and C. Kaynak.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from pydoc_data.topics import topics
from typing import TypedDict

import torch
from torch import Tensor, nn

MODELS = {
    "distilgpt2": "distilbert/distilgpt2",
    "SmolLM2-135M": "HuggingFaceTB/SmolLM2-135M",
    "t5-small": "google-t5/t5-small",
    "ResNet-18": "microsoft/resnet-18",
}
MATRICES = (
    "model.layers.2.self_attn.k_proj.weight",
    "model.layers.15.self_attn.v_proj.weight",
    "encoder.block.3.layer.0.SelfAttention.o.weight",
    "resnet.encoder.stages.0.layers.1.layer.0.convolution.weight",
)
"""The parameters that are kept whole. They are small, because Muon is slow on CPUs."""
BATCHES = 16
TOKENS = 64  # per batch
IMAGES = 8  # per batch
BLOCK = 256  # elements; a multiple of every measured codec's block
BLOCKS = 768  # per model, before each kind's share is rounded up


class Sample(TypedDict):
    """Sampled gradients with one row per batch, grouped by kind of parameter.

    A kind is the same weight matrix across all layers, all biases, or all normalization weights.
    """

    blocks: dict[str, Tensor]
    """The sampled blocks of each kind."""
    weights: dict[str, float]
    """The number of blocks of each kind that one sampled block stands for."""
    matrices: dict[str, Tensor]
    """The model's `MATRICES`."""


def sample_gradients(name: str, seed: int) -> Sample:
    """Run `BATCHES` backward passes of the model `name`, and return samples of the gradients.

    The samples are randomly chosen blocks of elements, at the same positions in every pass.
    """
    model, losses = load_model_and_losses(name, torch.Generator().manual_seed(seed), BATCHES)
    chosen, weights = choose_blocks(model, torch.Generator().manual_seed(seed))
    blocks, matrices = defaultdict(list), defaultdict(list)
    for loss in losses:
        model.zero_grad()
        loss.backward()
        for kind, places in chosen.items():
            parts = [param.grad.flatten()[start : start + BLOCK] for param, start in places]
            blocks[kind].append(torch.cat([nn.functional.pad(part, (0, BLOCK - len(part))) for part in parts]))
        for path, param in model.named_parameters():
            if path in MATRICES:
                matrices[path].append(param.grad.flatten(1))
    return Sample(
        blocks={kind: torch.stack(rows) for kind, rows in blocks.items()},
        weights=weights,
        matrices={path: torch.stack(rows) for path, rows in matrices.items()},
    )


def choose_blocks(
    model: nn.Module, generator: torch.Generator
) -> tuple[dict[str, list[tuple[Tensor, int]]], dict[str, float]]:
    """Choose random blocks of `BLOCK` elements from each kind of parameter, such as biases (see `Sample`).

    Return two dicts keyed by kind: the chosen blocks as (parameter, offset) pairs, and the sampling weights. A sampling
    weight is the total number of blocks divided by the number chosen.
    """
    places_by_kind = defaultdict(list)
    for path, param in model.named_parameters():
        vector_kind = "biases" if "bias" in path else "norms"
        kind = re.sub(r"\d+", "*", path) if param.ndim > 1 else vector_kind
        places_by_kind[kind] += [(param, start) for start in range(0, param.numel(), BLOCK)]
    total = sum(map(len, places_by_kind.values()))
    chosen, weights = {}, {}
    for kind, places in places_by_kind.items():
        count = 32 * (1 + BLOCKS * len(places) // total // 32)
        chosen[kind] = [places[index] for index in torch.randint(len(places), (count,), generator=generator)]
        weights[kind] = len(places) / count
    return chosen, weights


def load_model_and_losses(name: str, generator: torch.Generator, count: int) -> tuple[nn.Module, Iterator[Tensor]]:
    """Return the model `name`, a key of `MODELS`, and its losses on `count` random batches."""
    load = load_image_model if name == "ResNet-18" else load_language_model
    return load(MODELS[name], generator, count)


def load_language_model(name: str, generator: torch.Generator, count: int) -> tuple[nn.Module, Iterator[Tensor]]:
    """Return a model and its losses on random passages. An encoder-decoder predicts a passage's second half."""
    from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForSeq2SeqLM, AutoTokenizer

    text = " ".join(" ".join(topics.values()).split())
    tokens = torch.tensor(AutoTokenizer.from_pretrained(name)(text, verbose=False).input_ids)
    starts = torch.randint(len(tokens) - TOKENS, (count, 1, 1), generator=generator)
    batches = tokens[starts + torch.arange(TOKENS)]
    if AutoConfig.from_pretrained(name).is_encoder_decoder:
        model = AutoModelForSeq2SeqLM.from_pretrained(name, dtype=torch.float32)
        return model, (model(batch[:, : TOKENS // 2], labels=batch[:, TOKENS // 2 :]).loss for batch in batches)
    model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    return model, (model(batch, labels=batch).loss for batch in batches)


def load_image_model(name: str, generator: torch.Generator, count: int) -> tuple[nn.Module, Iterator[Tensor]]:
    """Return a pretrained image classifier, and an iterator over its losses on random batches of handwritten digits.

    The images are enlarged to 64 x 64. The classifier's first ten classes serve as the digit labels.
    """
    from sklearn.datasets import load_digits
    from transformers import AutoModelForImageClassification

    digits = load_digits()
    images = torch.tensor(digits.images, dtype=torch.float32).unsqueeze(1) / 8 - 1
    images = nn.functional.interpolate(images, size=64, mode="bilinear").expand(-1, 3, -1, -1)
    labels = torch.tensor(digits.target)
    batches = torch.randint(len(images), (count, IMAGES), generator=generator)
    model = AutoModelForImageClassification.from_pretrained(name).train()
    return model, (model(images[batch], labels=labels[batch]).loss for batch in batches)
