# An engine that shares its KV cache through the agent on its node.
apiVersion: v1
kind: Pod
metadata:
  name: vllm
  annotations: # otherwise the hostPath volumes keep the node from being scaled down
    cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: socket,state,models
spec:
  terminationGracePeriodSeconds: 330 # more than the preStop sleep and --shutdown-timeout together
  securityContext:
    supplementalGroups: [7950] # may use the agent's socket
    # seLinuxOptions: {type: spc_t} # where SELinux is enforcing
  tolerations: [{key: nvidia.com/gpu, operator: Exists}]
  containers:
    - name: vllm
      image: kvmesh-vllm # deploy/Containerfile builds it
      args: # of `vllm serve`
        - Qwen/Qwen3-8B
        - --kv-transfer-config
        - >-
          {"kv_connector": "MeshConnector", "kv_role": "kv_both", "kv_connector_module_path": "kvmesh.engines.vllm",
          "kv_connector_extra_config": {"engine_url": "http://$(POD_IP):8000"}}
        - --long-prefill-token-threshold=2048 # short turns do not wait for long prefills; docs/vllm.md has the limits
        - --enable-prompt-tokens-details # so that responses have cached_tokens
        - --shutdown-timeout=300 # after SIGTERM, finish the open requests; routers send new ones elsewhere
      lifecycle: # a gateway or Service needs time to remove the pod, and does not retry as kvmesh's proxy does
        preStop: {exec: {command: [sleep, "10"]}}
      env:
        - name: POD_IP # for engine_url, which is advertised to routers: see router.yaml
          valueFrom: {fieldRef: {fieldPath: status.podIP}}
        - {name: XDG_STATE_HOME, value: /state}
      ports: [{name: http, containerPort: 8000}]
      readinessProbe:
        httpGet: {path: /health, port: http}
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
    - name: state # the digests of the weights, for the node's next pod
      hostPath: {path: /var/lib/kvmesh-engines/state, type: DirectoryOrCreate}
    - name: models # or your own volume: weights that are downloaded again are hashed again
      hostPath: {path: /var/lib/kvmesh-engines/models, type: DirectoryOrCreate}
    - name: shm # for the engine's own processes
      emptyDir: {medium: Memory, sizeLimit: 8Gi}
