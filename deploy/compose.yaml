# Two engines on one host, each with its own GPU, share one KV cache and one endpoint, http://localhost:8000/v1:
#   docker compose --file deploy/compose.yaml up
# All services listen on loopback only, and need no --key-file: agent and router share a key in their volume.
# Commands run beside the agent. This one prints the token for the web UI:
#   docker compose --file deploy/compose.yaml exec agent kvmesh keygen --token /var/lib/kvmesh/user-7950.key
# The agent's --memory suits two GPUs of 48 GB. For others, see "Size the agent's memory" in docs/vllm.md.

x-kvmesh: &kvmesh
  build: {context: .., dockerfile: deploy/Containerfile}
  image: kvmesh
  network_mode: host
  restart: unless-stopped

x-engine: &engine
  build: {context: .., dockerfile: deploy/Containerfile, target: vllm}
  image: kvmesh-vllm
  network_mode: host
  ipc: host
  ulimits: {memlock: -1}
  depends_on: [agent]
  restart: unless-stopped
  stop_grace_period: 330s # more than --shutdown-timeout
  environment: {XDG_STATE_HOME: /state} # for the digests of the weights, so that a new container need not hash them
  volumes: ["socket:/run/kvmesh", "models:/root/.cache/huggingface", "engine-state:/state"]
  entrypoint:
    - vllm
    - serve
    - Qwen/Qwen3-8B
    - --host=127.0.0.1
    - --long-prefill-token-threshold=2048 # docs/vllm.md has its limits
    - --enable-prompt-tokens-details
    - --shutdown-timeout=300 # after SIGTERM, finish the open requests

services:
  agent:
    <<: *kvmesh
    command: agent --memory 128GiB --engine http://127.0.0.1:8001 --engine http://127.0.0.1:8002
    cap_add: [SYS_NICE] # allows mbind, which keeps the cache out of GPU memory on Grace
    stop_grace_period: 60s # more than its --shutdown-s
    volumes: ["socket:/run/kvmesh", "agent-state:/var/lib/kvmesh"]
  router:
    <<: *kvmesh
    command: router --port 8000 --join 127.0.0.1 --mesh-port 0 --gossip-port 0 --http-port off --shutdown-s 300
    stop_grace_period: 330s
    volumes: ["agent-state:/var/lib/kvmesh"]
  engine-1:
    <<: *engine
    command:
      - --port=8001
      - --kv-transfer-config
      - >-
        {"kv_connector": "MeshConnector", "kv_role": "kv_both", "kv_connector_module_path": "kvmesh.engines.vllm",
        "kv_connector_extra_config": {"engine_url": "http://127.0.0.1:8001"}}
    deploy: {resources: {reservations: {devices: [{driver: nvidia, device_ids: ["0"], capabilities: [gpu]}]}}}
  engine-2:
    <<: *engine
    command:
      - --port=8002
      - --kv-transfer-config
      - >-
        {"kv_connector": "MeshConnector", "kv_role": "kv_both", "kv_connector_module_path": "kvmesh.engines.vllm",
        "kv_connector_extra_config": {"engine_url": "http://127.0.0.1:8002"}}
    deploy: {resources: {reservations: {devices: [{driver: nvidia, device_ids: ["1"], capabilities: [gpu]}]}}}

volumes:
  socket:
  models:
  agent-state:
  engine-state:
