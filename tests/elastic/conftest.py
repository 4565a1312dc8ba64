from __future__ import annotations

import os

import pytest

from tests.elastic.cluster import Cluster
from tests.support.platforms import require_torchft

os.environ.setdefault("RUST_LOG", "error")  # torchft reads it once, and its threads log past pytest's capture


@pytest.fixture
def cluster():
    server = require_torchft().LighthouseServer(
        "127.0.0.1:0", 1, join_timeout_ms=60_000, heartbeat_timeout_ms=1000, quorum_tick_ms=20
    )
    cluster = Cluster(f"http://127.0.0.1:{server.address().rpartition(':')[2]}")
    yield cluster
    for member in cluster.members:
        member.rounds.close()
    server.shutdown()


@pytest.fixture
def home(tmp_path, monkeypatch):
    """Return the empty home folder of a user who has set no token."""
    for name in ("PTCOLLECT_TOKEN", "XDG_CONFIG_HOME"):
        monkeypatch.delenv(name, raising=False)
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(tmp_path))
    return tmp_path
