"""The environment of ranks that share one GPU, for the GPU report and the tests."""


def list_shared_gpu_settings(rank: int) -> dict[str, str]:
    """Return the environment variables that ``rank`` must set before it creates its first process group.

    NCCL then connects the ranks by sockets, so its P2P, shared-memory and NVLink paths do not run.
    """
    return {
        # NCCL refuses two ranks on one GPU unless they seem to be on different hosts.
        "NCCL_HOSTID": f"host-of-rank-{rank}",
        # All those hosts are this machine, which may have no network.
        "NCCL_SOCKET_IFNAME": "lo",
        "GLOO_SOCKET_IFNAME": "lo",
        # Otherwise NCCL would prefer InfiniBand or a cloud's plugin, which need a working adapter.
        "NCCL_NET": "Socket",
        # The kernels of two communicators can deadlock unless they start in the order of their launches.
        "NCCL_LAUNCH_ORDER_IMPLICIT": "1",
        # Each connection to a store looks up a name, which takes 5 s a try without a name server.
        "RES_OPTIONS": "timeout:1 attempts:1",
    }
