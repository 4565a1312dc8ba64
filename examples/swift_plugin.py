"""A plugin for ms-swift that sends 8-bit gradients. Add two options to the usual command:

swift sft job.yaml --external_plugins swift_plugin.py --callbacks ptcollect
"""

from swift.callbacks import callbacks_map

from ptcollect.integrations.transformers import SyncCallback

callbacks_map["ptcollect"] = lambda args, trainer: SyncCallback("sqrt8")
