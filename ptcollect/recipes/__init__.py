"""Published methods for communication-efficient training, each built as a pipeline of public stages.

A recipe prints as the code that builds it, which you can copy and modify.

>>> import ptcollect as pc
>>> pc.recipes.power_sgd()
chain(error_feedback(), low_rank(), bucketize(device_cap="128MiB"), average())
"""

from ptcollect.recipes.on_gradients import demo, dion, loco, one_bit_adam, power_sgd, qgz, sdp4bit
from ptcollect.recipes.on_parameters import choco, diloco, local_sgd, muloco, noloco, sparse_loco, streaming_diloco

__all__ = [
    "choco",
    "demo",
    "diloco",
    "dion",
    "local_sgd",
    "loco",
    "muloco",
    "noloco",
    "one_bit_adam",
    "power_sgd",
    "qgz",
    "sdp4bit",
    "sparse_loco",
    "streaming_diloco",
]
