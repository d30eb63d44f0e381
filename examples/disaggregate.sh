#!/bin/bash
# Prefill on GPU 0 and decode on GPU 1 of this host, behind one router on port 8000. Ctrl-C ends all of it.
#
#   examples/disaggregate.sh MODEL [flags of vllm serve]
#
# The agent's memory suits two GPUs of 48 GB. For others, set KVMESH_MEMORY to twice their KV cache.
set -eu
test $# -gt 0 || { echo "usage: $0 MODEL [flags of vllm serve]" >&2; exit 2; }
PORT=${PORT:-8000} PREFILL_PORT=${PREFILL_PORT:-8001} DECODE_PORT=${DECODE_PORT:-8002} GOSSIP_PORT=${GOSSIP_PORT:-7946}
trap 'kill $(jobs -p) 2>/dev/null; wait' EXIT

engine() { # role, port, GPU, flags
  local settings="{\"role\": \"$1\", \"engine_url\": \"http://127.0.0.1:$2\"}"
  CUDA_VISIBLE_DEVICES=$3 vllm serve "${@:4}" --host 127.0.0.1 --port "$2" --enable-prompt-tokens-details \
    --kv-transfer-config "{
    \"kv_connector\": \"MeshConnector\", \"kv_connector_module_path\": \"kvmesh.engines.vllm\",
    \"kv_role\": \"kv_both\", \"kv_connector_extra_config\": $settings}" &
}

export KVMESH_CONFIG=/dev/null # this example joins no cluster that the host is configured for
export KVMESH_MEMORY=${KVMESH_MEMORY:-128GiB}
kvmesh agent --gossip-port "$GOSSIP_PORT" --mesh-port 0 --http-port off &
engine prefill "$PREFILL_PORT" 0 "$@"
engine decode "$DECODE_PORT" 1 "$@"
kvmesh router --port "$PORT" --join "127.0.0.1:$GOSSIP_PORT" --gossip-port 0 --mesh-port 0 --http-port off &
wait -n
