"""The checkpoints of whole training runs that every release saved load here, and training continues as it did there.

Those of the frameworks are resumed in tests/integrations/check_common.py.
"""

import tempfile
import warnings

from ptcollect.foundation.state.formats import FORMAT
from tests.foundation.state.fixtures import write_runs
from tests.support.ranks import on_ranks


def test_every_format_has_a_fixture():
    fixtures = {name.partition("/")[0] for name in write_runs.list_saved_runs("attach")}
    assert fixtures == {f"runs{version}" for version in range(2, FORMAT + 1)}


@on_ranks(write_runs.RANKS, name=write_runs.list_saved_runs("attach", "rounds", "pickle"))
def test_runs_continue(rank, n, name):
    warnings.filterwarnings("ignore", ".* that the ranks have not averaged")  # the runs end between rounds
    with tempfile.TemporaryDirectory() as folder:
        write_runs.assert_run_continues(name, folder)
