# Scales the engines of one model by how long a new request would wait for its prefill to begin.
#
#   kubectl apply -f examples/keda.yaml    # with KEDA installed, and Prometheus scraping the routers
#
# Replace the Deployment's name, the model and the address of Prometheus.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: vllm
spec:
  scaleTargetRef:
    name: vllm
  minReplicaCount: 2 # a model without engines has no expected wait
  maxReplicaCount: 16
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        # The wait is 0 with any spare capacity, and grows without bound in overload. So scale in small steps.
        scaleUp:
          policies: [{type: Percent, value: 25, periodSeconds: 300}]
        scaleDown:
          stabilizationWindowSeconds: 900
          policies: [{type: Pods, value: 1, periodSeconds: 600}]
  triggers:
    - type: prometheus
      metricType: Value # the default would divide the wait by the number of replicas
      metadata:
        serverAddress: http://prometheus-operated.monitoring:9090
        # Each router's value covers the requests of all routers: do not add them up.
        query: avg(avg_over_time(kvmesh_router_expected_wait_seconds{model="Qwen/Qwen3-8B"}[2m]))
        threshold: "1"
        ignoreNullValues: "false" # a missing value must not scale down
