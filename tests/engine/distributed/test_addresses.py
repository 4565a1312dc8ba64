"""Tests on which address ptcollect's gloo group listens beside another backend, on two emulated hosts."""

import contextlib
import io
import logging
import queue
import shutil
import socket
import subprocess
import threading
import time
from datetime import timedelta
from functools import partial
from logging.handlers import QueueHandler

import pytest
import torch
import torch.distributed as dist
import typer

import ptcollect as pc
from ptcollect.commands.doctor import doctor
from ptcollect.engine.distributed import connecting, routes
from ptcollect.engine.distributed.transports import choice
from tests.support.hosts import Hosts
from tests.support.platforms import needs_namespaces, needs_torch

pytestmark = [needs_namespaces, pytest.mark.skipif(not shutil.which("nsenter"), reason="needs nsenter")]

ETHERNET, INFINIBAND = ["192.168.1.10", "192.168.1.11"], ["10.1.0.10", "10.1.0.11"]
PLAIN = "192.168.1.10 node0"
BRIDGE = f"{PLAIN}\n172.17.0.1 node0"
BOTH = f"{PLAIN}\n10.1.0.10 node0"
NO_ROUTE = f"{PLAIN}\n10.9.0.1 node0"
ONLY_THE_STORE = (
    "nft 'add table inet wall; add chain inet wall in { type filter hook input priority 0; }; "
    "add rule inet wall in iifname eth0 tcp dport != 29500 tcp flags & (syn|ack) == syn drop'"
)


def build_hosts():
    return contextlib.closing(Hosts({"ib0": "10.1.0.1{}/24", "eth0": "192.168.1.1{}/24"}))


@pytest.fixture(scope="module")
def hosts():
    with build_hosts() as built:
        built.configure("ip link add docker0 type bridge && ip address add 172.17.0.1/16 dev docker0")
        built.configure("ip link set docker0 up")
        yield built


@pytest.fixture(scope="module")
def filtered_hosts():
    if not shutil.which("nft"):
        pytest.skip("needs nft, from nftables")
    with build_hosts() as built:
        built.configure(ONLY_THE_STORE)
        yield built


def list_listeners():
    lines = subprocess.check_output(["ss", "-Hltn"], text=True).splitlines()
    return {line.split()[3] for line in lines}


def average(rank, init_method=None):
    """Return the mean of 1 and 10, and the addresses on which this host has begun to listen for it."""
    dist.init_process_group("vendor", init_method, rank=rank, world_size=2, timeout=timedelta(seconds=15))
    before = list_listeners()
    mean = pc.ring_reduce()(torch.tensor(10.0**rank)).item()
    return mean, {place.rpartition(":")[0].strip("[]") for place in list_listeners() - before}


CASES = {
    "one address": ((PLAIN, PLAIN), {}, ETHERNET),
    "Debian's 127.0.1.1": (("127.0.1.1 node0", PLAIN), {}, ETHERNET),
    "one address that differs by host": (("10.1.0.10 node0", PLAIN), {}, [INFINIBAND[0], ETHERNET[1]]),
    "two interfaces": ((BOTH, BOTH), {}, INFINIBAND),
    "two interfaces, of which the peer knows one": ((BOTH, PLAIN), {}, [INFINIBAND[0], ETHERNET[1]]),
    "GLOO_SOCKET_IFNAME": ((PLAIN, PLAIN), {"GLOO_SOCKET_IFNAME": "ib0", "NCCL_SOCKET_IFNAME": "eth"}, INFINIBAND),
    "NCCL_SOCKET_IFNAME": ((PLAIN, PLAIN), {"NCCL_SOCKET_IFNAME": "ib"}, INFINIBAND),
    "a bridge in the master's own name": ((BRIDGE, PLAIN), {}, ETHERNET),
    "a bridge in the name on all hosts": ((BRIDGE, BRIDGE), {}, ETHERNET),
    "an address without a route": ((NO_ROUTE, NO_ROUTE), {}, ETHERNET),
    "no route, and a variable": ((NO_ROUTE, NO_ROUTE), {"GLOO_SOCKET_IFNAME": "eth0"}, ETHERNET),
}


@pytest.mark.parametrize("case", CASES)
def test_gloo_listens_where_the_other_host_reaches_it(case, hosts):
    names, environment, expected = CASES[case]
    assert hosts.run(average, "node0", names, environment) == [(5.5, {address}) for address in expected]


def test_hosts_with_a_file_store_listen_where_their_names_resolve(hosts, tmp_path):
    names = f"{PLAIN}\n192.168.1.11 node1"
    results = hosts.run(partial(average, init_method=f"file://{tmp_path}/store"), "", (names, names))
    assert results == [(5.5, {address}) for address in ETHERNET]


def test_hosts_with_only_ipv6_connect():
    with contextlib.closing(Hosts({"eth0": "fd00::1{}/64"})) as hosts:
        assert hosts.run(average, "node0", ("fd00::10 node0",) * 2) == [(5.5, {"fd00::10"}), (5.5, {"fd00::11"})]


IPV6 = ["fd00::10", "fd00::11"]
ONLY_IPV6, DEAD_IPV4 = "fd00::10 node0", "192.168.1.9 node0\nfd00::10 node0"
DUAL, DEBIAN = f"{PLAIN}\n{ONLY_IPV6}", "127.0.1.1 node0"
MIXED_RECORDS = {
    "both versions": ((DUAL, DUAL), {}, ETHERNET),
    "IPv4 only on the master": ((DUAL, ONLY_IPV6), {}, IPV6),
    "nothing but IPv4 on the master": ((PLAIN, ONLY_IPV6), {}, IPV6),
    "IPv6 only on the master": ((ONLY_IPV6, PLAIN), {}, ETHERNET),
    "dead IPv4 on the worker": ((PLAIN, DEAD_IPV4), {}, ETHERNET),
    "dead IPv4 on the master": ((DEAD_IPV4, PLAIN), {}, ETHERNET),
    "dead IPv4 on all": ((DEAD_IPV4, DEAD_IPV4), {}, IPV6),
    "dead IPv4 and Debian's 127.0.1.1": ((DEBIAN, DEAD_IPV4), {}, IPV6),
    "dead IPv4 and a variable": ((PLAIN, DEAD_IPV4), {"NCCL_SOCKET_IFNAME": "eth0"}, ETHERNET),
}


@pytest.fixture(scope="module")
def dual_hosts():
    with contextlib.closing(Hosts({"eth0": "192.168.1.1{}/24"})) as built:
        built.configure("ip address add fd00::1{}/64 dev eth0 nodad")
        yield built


def average_with_short_probes(rank):
    routes._PROBE_SECONDS = 0.5  # a dead address never answers
    return average(rank)


@pytest.mark.parametrize("case", MIXED_RECORDS)
def test_hosts_with_mixed_records_listen_on_one_ip_version(case, dual_hosts):
    names, environment, expected = MIXED_RECORDS[case]
    results = dual_hosts.run(average_with_short_probes, "node0", names, environment | {"PTCOLLECT_CONNECTIONS": "1"})
    assert results == [(5.5, {address}) for address in expected]


def average_with_a_late_answer(rank):
    if rank == 1:
        routes._accepts_connection = lambda family, place: family == socket.AF_INET6
    return average(rank)


def test_a_probe_that_times_out_on_one_host_leaves_all_on_ipv4(dual_hosts):
    results = dual_hosts.run(average_with_a_late_answer, "node0", (DUAL, DUAL), {"PTCOLLECT_CONNECTIONS": "1"})
    assert results == [(5.5, {address}) for address in ETHERNET]


def collect_warnings(rank, is_lazy):
    """Start a call that cannot connect, and return what is logged up to a second after the first record."""
    connecting._WARNING_SECONDS, choice._MAX_EAGER_RANKS = 0.2, 1 if is_lazy else 2
    records = queue.Queue()
    logging.getLogger("ptcollect").addHandler(QueueHandler(records))
    threading.Thread(target=average, args=(rank,), daemon=True).start()
    first = records.get(timeout=15)
    time.sleep(1)
    return [(record.levelname, record.getMessage()) for record in (first, *records.queue)]


@pytest.mark.parametrize(
    ("is_lazy", "connections"),
    [(False, "1"), (False, "2"), pytest.param(True, "1", marks=needs_torch("2.8", "lazy connections"))],
)
def test_a_firewall_causes_one_warning_with_the_address_and_the_variable(is_lazy, connections, filtered_hosts):
    environment = {"PTCOLLECT_CONNECTIONS": connections}  # or a busy store could look distant, and select the sockets
    results = filtered_hosts.run(partial(collect_warnings, is_lazy=is_lazy), ETHERNET[0], environment=environment)
    for address, [(level, text)] in zip(ETHERNET, results, strict=True):
        assert level == "WARNING"
        assert f"gloo listens on {address}" in text
        assert "set GLOO_SOCKET_IFNAME" in text


def test_the_advised_variable_avoids_the_firewall(filtered_hosts):
    results = filtered_hosts.run(average, ETHERNET[0], environment={"GLOO_SOCKET_IFNAME": "ib0"})
    assert results == [(5.5, {address}) for address in INFINIBAND]


def run_doctor(rank):
    with contextlib.redirect_stdout(io.StringIO()) as printed, pytest.raises(typer.Exit, match=r"^1?$") as end:
        doctor(timeout=2.0, device_name="cpu", backend="vendor")
    return end.value.exit_code, " ".join(printed.getvalue().split())


def test_doctor_names_the_firewall_the_address_and_the_variable(filtered_hosts):
    (code, printed), _ = filtered_hosts.run(run_doctor, ETHERNET[0])
    assert code == 1
    assert "gloo listens on 192.168.1.10" in printed
    assert "a firewall or a missing route may block ptcollect's gloo group; set GLOO_SOCKET_IFNAME" in printed
    assert "ulimit" not in printed
