"""Two emulated hosts in network namespaces of their own, which have no route to the outside.

The user's group is a plugin backend on one interface. Like NCCL, it makes ptcollect choose gloo's address by itself.
"""

import contextlib
import ctypes
import multiprocessing
import os
import socket
import subprocess
import tempfile
import time
import traceback
import uuid
import warnings
from pathlib import Path

import torch.distributed as dist

NEW_MOUNTS, NEW_NAME, NEW_NETWORK = 0x20000, 0x4000000, 0x40000000
BIND, RECURSIVE, PRIVATE = 0x1000, 0x4000, 0x40000
LAUNCHERS = "GLOO_", "NCCL_", "GROUP_RANK", "NODE_RANK", "LOCAL_", "SLURM_", "TORCHELASTIC_", "PTCOLLECT_"


class Hosts:
    """The hosts node0 and node1, connected by `links`: interface -> address, in which {} is the host's number."""

    def __init__(self, links):
        command = ["unshare", "--net", "sh", "-c", "echo && exec cat"]
        self._holders = [subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) for _ in range(2)]
        self._links = links
        for holder in self._holders:
            holder.stdout.readline()
        self.configure("ip link set lo up")
        for name, address in links.items():
            self.configure(f"ip link add {name} type veth peer name {name} netns {self._holders[1].pid}", [0])
            self.configure(f"ip address add {address} dev {name} {'nodad' * (':' in address)} && ip link set {name} up")

    def configure(self, command, numbers=(0, 1)):
        """Run a shell command on these hosts, with {} replaced by the host's number."""
        for number in numbers:
            network = f"--net=/proc/{self._holders[number].pid}/ns/net"
            subprocess.run(["nsenter", network, "sh", "-c", command.replace("{}", str(number))], check=True)

    def close(self):
        for holder in self._holders:
            holder.kill()
            holder.communicate()

    def run(self, function, master, names=("", ""), environment=None):
        """Return ``function(rank)`` of one rank on each host. `names` has each host's lines for /etc/hosts."""
        context = multiprocessing.get_context("fork")
        variables = {"MASTER_ADDR": master, "MASTER_PORT": "29500", "WORLD_SIZE": "2", **(environment or {})}
        with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as cleanup, warnings.catch_warnings():
            warnings.filterwarnings("ignore", "This process .* is multi-threaded")
            results = cleanup.enter_context(contextlib.closing(context.Queue()))
            for rank in range(2):
                arguments = function, rank, Path(folder), names[rank], variables, results
                process = context.Process(target=self._run_rank, args=arguments)
                process.start()
                cleanup.callback(process.join)
                cleanup.callback(process.kill)
            values = {}
            while len(values) < 2:
                rank, value, failure = results.get(timeout=300)
                assert not failure, failure
                values[rank] = value
        return [values[0], values[1]]

    def _run_rank(self, function, rank, folder, names, variables, results):
        try:
            self._enter(rank, folder, names)
            for name in [name for name in os.environ if name.startswith(LAUNCHERS)]:
                del os.environ[name]
            os.environ.update(variables, RANK=str(rank))
            warnings.filterwarnings("ignore", "ptcollect has no transport")
            dist.Backend.register_backend("vendor", self._connect_vendor, devices=["cpu"])
            results.put((rank, function(rank), ""))
        except BaseException:
            results.put((rank, None, traceback.format_exc()))
        time.sleep(60)  # the other rank may still need this one

    def _enter(self, number, folder, names):
        libc = ctypes.CDLL(None)
        with Path(f"/proc/{self._holders[number].pid}/ns/net").open("rb") as network:
            assert libc.setns(network.fileno(), NEW_NETWORK) == 0
        assert libc.unshare(NEW_MOUNTS | NEW_NAME) == 0
        assert libc.mount(None, b"/", None, RECURSIVE | PRIVATE, None) == 0
        socket.sethostname(f"node{number}")
        files = {
            "/etc/hosts": f"127.0.0.1 localhost\n::1 localhost\n{names}\n",
            "/etc/resolv.conf": "",
            "/proc/sys/kernel/random/boot_id": f"{uuid.uuid4()}\n",
        }
        for target, text in files.items():
            source = folder / f"{Path(target).name}{number}"
            source.write_text(text)
            assert libc.mount(bytes(source), target.encode(), None, BIND, None) == 0

    def _connect_vendor(self, store, rank, size, timeout):
        options = dist.ProcessGroupGloo._Options()
        options._timeout = timeout
        options._devices = [dist.ProcessGroupGloo.create_device(interface=next(iter(self._links)))]
        return dist.ProcessGroupGloo(store, rank, size, options)
