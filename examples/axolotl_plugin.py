"""A plugin for axolotl that sends 8-bit gradients. Put its folder on PYTHONPATH, and add one line to the YAML file:

plugins: [axolotl_plugin.SyncPlugin]
"""

from axolotl.integrations.base import BasePlugin

from ptcollect.integrations.transformers import SyncCallback


class SyncPlugin(BasePlugin):
    def add_callbacks_post_trainer(self, cfg, trainer):
        return [SyncCallback("sqrt8")]
