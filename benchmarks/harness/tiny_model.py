"""A tiny causal language model with its tokenizer and a text, for `examples/finetune.py` without a download."""

from __future__ import annotations

import random
from pathlib import Path

import torch

WORDS = [f"w{number}" for number in range(64)]


def write_model(folder: Path, width: int) -> torch.nn.Module:
    """Save a GPT-2 of two layers with dropout, and a tokenizer for `WORDS`; return the model."""
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast

    tokenizer = Tokenizer(models.WordLevel({word: index for index, word in enumerate(WORDS)}, unk_token=WORDS[0]))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(folder)
    torch.manual_seed(0)
    config = GPT2Config(
        vocab_size=len(WORDS), n_positions=128, n_embd=width, n_layer=2, n_head=2, bos_token_id=None, eos_token_id=None
    )
    model = GPT2LMHeadModel(config)
    model.save_pretrained(folder)
    return model


def write_text(path: Path, tokens: int) -> None:
    """Write a random walk over `WORDS`, which a model can learn to predict."""
    generator, index, words = random.Random(0), 0, []
    for _ in range(tokens):
        index = (index + generator.randint(1, 3)) % len(WORDS)
        words.append(WORDS[index])
    path.write_text(" ".join(words))
