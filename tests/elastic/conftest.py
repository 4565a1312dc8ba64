from __future__ import annotations

import os

import pytest

from tests.elastic.cluster import Cluster
from tests.support.platforms import require_torchft


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.delenv("PTCOLLECT_TOKEN", raising=False)
    os.environ.setdefault("RUST_LOG", "error")
    server = require_torchft().LighthouseServer(
        "127.0.0.1:0", 1, join_timeout_ms=60_000, heartbeat_timeout_ms=1000, quorum_tick_ms=20
    )
    cluster = Cluster(f"http://127.0.0.1:{server.address().rpartition(':')[2]}")
    yield cluster
    for member in cluster.members:
        member.rounds.close()
    server.shutdown()
