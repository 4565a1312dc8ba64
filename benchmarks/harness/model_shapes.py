"""Names and shapes of the trainable parameters of well-known models, and a stub module with those parameters."""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor, nn

Shapes = dict[str, tuple[int, ...]]


def describe_gpt2() -> Shapes:
    """Return the parameter shapes of GPT-2 small, with 124M parameters."""
    width = 768
    layer = {
        "ln_1": (width,),
        "attn.c_attn": (width, 3 * width),
        "attn.c_proj": (width, width),
        "ln_2": (width,),
        "mlp.c_fc": (width, 4 * width),
        "mlp.c_proj": (4 * width, width),
    }
    modules = {f"h.{index}.{name}": shape for index in range(12) for name, shape in layer.items()}
    modules["ln_f"] = (width,)
    shapes = {"transformer.wte.weight": (50257, width), "transformer.wpe.weight": (1024, width)}
    for name, shape in modules.items():
        shapes[f"transformer.{name}.weight"] = shape
        shapes[f"transformer.{name}.bias"] = shape[-1:]
    return shapes


def describe_llama(*, layers: int, width: int, kv_width: int, mlp_width: int, is_tied: bool) -> Shapes:
    """Return the parameter shapes of Llama 3. With `is_tied`, the output layer shares the embedding."""
    embedding = (128256, width)
    layer = {
        "self_attn.q_proj": (width, width),
        "self_attn.k_proj": (kv_width, width),
        "self_attn.v_proj": (kv_width, width),
        "self_attn.o_proj": (width, width),
        "mlp.gate_proj": (mlp_width, width),
        "mlp.up_proj": (mlp_width, width),
        "mlp.down_proj": (width, mlp_width),
        "input_layernorm": (width,),
        "post_attention_layernorm": (width,),
    }
    shapes = {"model.embed_tokens.weight": embedding}
    for index in range(layers):
        shapes |= {f"model.layers.{index}.{name}.weight": shape for name, shape in layer.items()}
    shapes["model.norm.weight"] = (width,)
    if not is_tied:
        shapes["lm_head.weight"] = embedding
    return shapes


describe_llama_1b = partial(describe_llama, layers=16, width=2048, kv_width=512, mlp_width=8192, is_tied=True)
describe_llama_8b = partial(describe_llama, layers=32, width=4096, kv_width=1024, mlp_width=14336, is_tied=False)


def describe_lora() -> Shapes:
    """Return the shapes of rank-16 LoRA adapters on every projection of Llama 8B."""
    shapes = {}
    for path, shape in describe_llama_8b().items():
        if path.endswith("_proj.weight"):
            module = path.removesuffix(".weight")
            shapes[f"{module}.lora_A.weight"] = (16, shape[1])
            shapes[f"{module}.lora_B.weight"] = (shape[0], 16)
    return shapes


def describe_resnet50() -> Shapes:
    """Return the parameter shapes of ResNet-50, with torchvision's names."""
    shapes, channels = {}, 64

    def add_convolution(name: str, norm: str, *shape: int) -> None:
        shapes.update({f"{name}.weight": shape, f"{norm}.weight": shape[:1], f"{norm}.bias": shape[:1]})

    add_convolution("conv1", "bn1", 64, 3, 7, 7)
    for stage, blocks in enumerate((3, 4, 6, 3)):
        width = 64 << stage
        for index in range(blocks):
            block = f"layer{stage + 1}.{index}"
            add_convolution(f"{block}.conv1", f"{block}.bn1", width, channels, 1, 1)
            add_convolution(f"{block}.conv2", f"{block}.bn2", width, width, 3, 3)
            add_convolution(f"{block}.conv3", f"{block}.bn3", 4 * width, width, 1, 1)
            if index == 0:
                add_convolution(f"{block}.downsample.0", f"{block}.downsample.1", 4 * width, channels, 1, 1)
            channels = 4 * width
    return shapes | {"fc.weight": (1000, 2048), "fc.bias": (1000,)}


MODELS = {
    "gpt2": describe_gpt2,
    "llama1b": describe_llama_1b,
    "llama8b": describe_llama_8b,
    "resnet50": describe_resnet50,
    "lora": describe_lora,
    "llama8b+lora": lambda: describe_llama_8b() | describe_lora(),
}


class Skeleton(nn.Module):
    """A stub module whose forward pass uses its parameters and submodules in order.

    Backward therefore produces the gradients in reverse order.
    """

    def forward(self, x: Tensor) -> Tensor:
        for param in self._parameters.values():
            x = x + param.sum()
        for child in self._modules.values():
            x = child(x)
        return x


def build_skeleton(shapes: Shapes, device: str, module_type: type[nn.Module] = Skeleton) -> nn.Module:
    """Return nested modules of `module_type` whose parameters have these paths and shapes."""
    root = module_type()
    for path, shape in shapes.items():
        *parents, name = path.split(".")
        module = root
        for parent in parents:
            if not hasattr(module, parent):
                module.add_module(parent, module_type())
            module = module.get_submodule(parent)
        module.register_parameter(name, nn.Parameter(torch.zeros(shape, device=device)))
    return root
