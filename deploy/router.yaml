# A KV-aware, OpenAI-compatible router: it picks the engine with the lowest expected TTFT. Apply kubernetes.yaml first.
# Engines report their URL to their agent: see engine_url in engine-pod.yaml. Clients use http://kvmesh-router/v1.
#   kubectl apply --filename deploy/router.yaml
# Generated from deploy/helm by: make manifests

apiVersion: v1
kind: Service
metadata:
  name: kvmesh-router
  labels:
    app.kubernetes.io/component: router
    app.kubernetes.io/instance: kvmesh
    app.kubernetes.io/name: kvmesh
    app.kubernetes.io/version: 0.7.0
spec:
  selector: {app: kvmesh-router}
  ports:
    - {name: openai, port: 80, targetPort: openai}
    - {name: gateway, port: 9002, targetPort: gateway} # the endpoint picker for gateways: see docs/gateways.md
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: kvmesh-router
  labels:
    app.kubernetes.io/component: router
    app.kubernetes.io/instance: kvmesh
    app.kubernetes.io/name: kvmesh
    app.kubernetes.io/version: 0.7.0
spec:
  replicas: 2
  strategy: {rollingUpdate: {maxUnavailable: 0}} # a new router may stay unready until the agents are upgraded
  selector:
    matchLabels: {"app":"kvmesh-router"}
  template:
    metadata:
      labels:
        app: kvmesh-router
        app.kubernetes.io/component: router
        app.kubernetes.io/instance: kvmesh
        app.kubernetes.io/name: kvmesh
      annotations:
        cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: state
    spec:
      terminationGracePeriodSeconds: 660
      securityContext:
        runAsNonRoot: true
        runAsUser: 7950
        runAsGroup: 7950
        fsGroup: 7950 # to read the cluster key
        seccompProfile: {type: RuntimeDefault}
      automountServiceAccountToken: false      
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {"app":"kvmesh-router"}
      containers:
        - name: router
          image: "kvmesh"
          args: ["router","--gateway-port=9002"]
          env:
            - {name: KVMESH_PORT, value: "8000"}
            - {name: KVMESH_SHUTDOWN_S, value: "600"} # for responses in flight
            - {name: KVMESH_ACCESS_LOG, value: "false"}
            - {name: KVMESH_JOIN, value: "kvmesh:7951"}
            - {name: KVMESH_KEY_FILE, value: /etc/kvmesh/cluster.key}
            - {name: KVMESH_LOG_FORMAT, value: text}
            - {name: KVMESH_HTTP_LOOPBACK, value: "true"} # for kubectl port-forward
            - name: KVMESH_BIND # IPv4 or IPv6, whichever the cluster has
              valueFrom: {fieldRef: {fieldPath: status.podIP}}            
          ports:
            - {name: openai, containerPort: 8000}
            - {name: gateway, containerPort: 9002}
            - {name: http, containerPort: 7952}
          lifecycle: {preStop: {exec: {command: [sleep, "5"]}}} # until clients and gateways see it terminating
          startupProbe: # huge pages are allocated before an agent listens
            httpGet: {path: /healthz, port: http}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe: # a rollout continues once the new pod has synced the cluster index
            httpGet: {path: /readyz, port: http}
            timeoutSeconds: 5
          resources:
            limits:
              memory: 4Gi
            requests:
              cpu: "1"
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: key, mountPath: /etc/kvmesh}
            - {name: state, mountPath: /var/lib/kvmesh}            
      volumes:
        - name: key
          secret: {secretName: "kvmesh", defaultMode: 0440}
        - name: state
          emptyDir: {}
