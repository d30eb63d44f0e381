# An SGLang server that shares its KV cache through the agent on its node.
apiVersion: v1
kind: Pod
metadata:
  name: sglang
  annotations: # otherwise the hostPath volumes keep the node from being scaled down
    cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: socket,state,models
spec:
  terminationGracePeriodSeconds: 330 # after SIGTERM, SGLang finishes its open requests
  securityContext:
    supplementalGroups: [7950] # may use the agent's socket
    # seLinuxOptions: {type: spc_t} # where SELinux is enforcing
  tolerations: [{key: nvidia.com/gpu, operator: Exists}]
  containers:
    - name: sglang
      image: kvmesh-sglang # SGLang's image with kvmesh installed: see docs/sglang.md
      command: [python3, -m, sglang.launch_server]
      args:
        - --model-path=Qwen/Qwen3-8B
        - --host=$(POD_IP)
        - --port=8000
        - --page-size=64
        - --enable-cache-report # so that responses have cached_tokens
        - --enable-hierarchical-cache
        - --hicache-storage-backend=dynamic
        - --hicache-storage-backend-extra-config
        - >-
          {"backend_name": "kvmesh", "class_name": "MeshStorage", "module_path": "kvmesh.engines.sglang",
          "interface_v1": 1, "hicache_storage_pass_prefix_keys": true, "engine_url": "http://$(POD_IP):8000"}
      lifecycle: # a gateway or Service needs time to remove the pod, and does not retry as kvmesh's proxy does
        preStop: {exec: {command: [sleep, "10"]}}
      env:
        - name: POD_IP # for engine_url, which is advertised to routers: see router.yaml
          valueFrom: {fieldRef: {fieldPath: status.podIP}}
        - {name: KVMESH_SOCKET, value: /run/kvmesh/agent.sock}
        - {name: XDG_STATE_HOME, value: /state}
      ports: [{name: http, containerPort: 8000}]
      readinessProbe:
        httpGet: {path: /health, port: http}
        timeoutSeconds: 10 # SGLang generates a token for it
      resources:
        limits: {nvidia.com/gpu: 1}
      volumeMounts:
        - {name: socket, mountPath: /run/kvmesh}
        - {name: state, mountPath: /state}
        - {name: models, mountPath: /root/.cache/huggingface}
        - {name: shm, mountPath: /dev/shm}
  volumes:
    - name: socket # mount the directory, not the socket: a restarted agent creates a new one
      hostPath: {path: /run/kvmesh, type: DirectoryOrCreate} # the engine may start before the agent
    - name: state # the digests of the weights and the count of clears, for the node's next pod
      hostPath: {path: /var/lib/kvmesh-engines/state, type: DirectoryOrCreate}
    - name: models # or your own volume: weights that are downloaded again are hashed again
      hostPath: {path: /var/lib/kvmesh-engines/models, type: DirectoryOrCreate}
    - name: shm # for the engine's own processes
      emptyDir: {medium: Memory, sizeLimit: 8Gi}
