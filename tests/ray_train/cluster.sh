#!/usr/bin/env bash
# cluster.sh PYTHON FOLDER COMMAND...: run COMMAND beside a Ray cluster of two nodes, each with its own disk.
# Ray looks for other addresses, so everything runs in a network namespace with loopback alone. The namespace for
# processes ends the cluster with COMMAND.
set -euo pipefail
if [[ -z ${IN_RAY_NAMESPACES-} ]]; then
  IN_RAY_NAMESPACES=1 exec unshare --net --pid --fork --mount-proc --kill-child bash "$0" "$@"
fi
python=$1 folder=$2
shift 2
ip link set lo up
mkdir -p "$folder"/{disk,disk0,disk1,ray}
export RAY_USAGE_STATS_ENABLED=0 RAY_TMPDIR=$folder/ray TMPDIR=$folder/disk GLOO_SOCKET_IFNAME=lo HF_HUB_OFFLINE=1
export RAY_AUTH_MODE=token RAY_AUTH_TOKEN=$("$python" -c 'import secrets; print(secrets.token_hex())')
# For a small, busy machine.
export RAY_memory_monitor_refresh_ms=0 RAY_enable_worker_prestart=0 RAY_prestart_worker_first_driver=0
export RAY_health_check_failure_threshold=100 RAY_TRAIN_HEALTH_CHECK_INTERVAL_S=0.3 RAY_TRAIN_WORKER_GROUP_START_TIMEOUT_S=300

start_node() {
  local node=$1
  shift
  unshare --mount bash -c 'mount --bind "$0$1" "$0" && shift && exec "$@"' "$folder/disk" "$node" \
    "$python" -m ray.scripts.scripts start --node-ip-address "127.0.0.$((node + 2))" --num-cpus 1 --num-gpus 0 \
    --object-store-memory 100000000 --disable-usage-stats --include-log-monitor false \
    --min-worker-port $((20000 + node * 1000)) --max-worker-port $((20999 + node * 1000)) "$@"
}

start_node 0 --head --no-monitor --port 6379 --include-dashboard false
start_node 1 --address 127.0.0.2:6379
RAY_ADDRESS=127.0.0.2:6379 "$@"
