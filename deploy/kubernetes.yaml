# An agent on each GPU node, and two controllers. Generated from deploy/helm by: make manifests
# Build the image (deploy/Containerfile), push it to your registry, and set its name at each `image:`.
#   (umask 077; docker run --rm kvmesh keygen > cluster.key)
#   kubectl create secret generic kvmesh --from-file=cluster.key
# Set the agents' KVMESH_MEMORY: 64GiB suits one GPU of 48 GB; take 128GiB for each of 80 GB.
# Request 4 GiB more for the pod; KVMESH_SHUTDOWN_S and the grace period grow with it.
# The namespace must allow hostPath volumes. Then:
#   kubectl apply --filename deploy/kubernetes.yaml

apiVersion: v1
kind: Service
metadata:
  name: kvmesh
  labels:
    app.kubernetes.io/component: mesh
    app.kubernetes.io/instance: kvmesh
    app.kubernetes.io/name: kvmesh
    app.kubernetes.io/version: 0.7.0
    kvmesh-metrics: kvmesh
spec:
  clusterIP: None # headless: the name resolves to all pods, which a new pod joins
  publishNotReadyAddresses: true # pods find each other before they are ready
  selector: {app: "kvmesh"}
  ports:
    - {name: mesh, port: 7950}
    - {name: gossip, port: 7951}
    - {name: gossip-udp, port: 7951, protocol: UDP}
    - {name: http, port: 7952}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: kvmesh-agent
  labels:
    app.kubernetes.io/component: agent
    app.kubernetes.io/instance: kvmesh
    app.kubernetes.io/name: kvmesh
    app.kubernetes.io/version: 0.7.0
spec:
  selector:
    matchLabels: {"app":"kvmesh","role":"agent"}
  updateStrategy: {"rollingUpdate":{"maxUnavailable":1}} # by default one at a time: the others take its cache
  minReadySeconds: 10
  template:
    metadata:
      labels:
        app: kvmesh
        app.kubernetes.io/component: agent
        app.kubernetes.io/instance: kvmesh
        app.kubernetes.io/name: kvmesh
        role: agent
      annotations:
        cluster-autoscaler.kubernetes.io/enable-ds-eviction: "true"
    spec:
      terminationGracePeriodSeconds: 211      
      nodeSelector: {"nvidia.com/gpu.present":"true"}
      tolerations: [{"key":"nvidia.com/gpu","operator":"Exists"}]
      securityContext:
        runAsNonRoot: true
        runAsUser: 7950
        runAsGroup: 7950
        fsGroup: 7950 # to read the cluster key
        seccompProfile: {type: RuntimeDefault}
      automountServiceAccountToken: false
      initContainers:
        - name: socket-folder # Kubernetes creates host directories owned by root
          image: "kvmesh"
          command:
            - sh
            - -ec
            - |
              install --directory --group=7950 --mode=1770 /mnt/engine-state
              install --directory --owner=7950 --group=7950 --mode=750 /run/kvmesh
          securityContext:
            runAsNonRoot: false
            runAsUser: 0
            capabilities: {drop: [ALL], add: [CHOWN, FOWNER]}
          volumeMounts:
            - {name: socket, mountPath: /run/kvmesh}
            - {name: engine-state, mountPath: /mnt/engine-state}
      containers:
        - name: agent
          image: "kvmesh"
          args:
            - agent
          env:
            - {name: KVMESH_MEMORY, value: 64GiB}
            - {name: KVMESH_SHUTDOWN_S, value: "151"} # to move the cache
            - {name: KVMESH_JOIN, value: "kvmesh:7951"}
            - {name: KVMESH_KEY_FILE, value: /etc/kvmesh/cluster.key}
            - {name: KVMESH_LOG_FORMAT, value: text}
            - {name: KVMESH_HTTP_LOOPBACK, value: "true"} # for kubectl port-forward
            - name: KVMESH_BIND # IPv4 or IPv6, whichever the cluster has
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: KVMESH_NAME # stable across pod restarts on this node
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}            
          ports: [{name: http, containerPort: 7952}]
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
            requests: {cpu: "2", memory: 68Gi}
            limits:
              memory: 68Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [SYS_NICE]} # seccomp then allows mbind, which keeps the cache out of GPU memory
          volumeMounts:
            - {name: socket, mountPath: /run/kvmesh}
            - {name: key, mountPath: /etc/kvmesh}
            - {name: state, mountPath: /var/lib/kvmesh}            
      volumes:
        - name: socket # engines mount it, too
          hostPath: {path: /run/kvmesh, type: DirectoryOrCreate}
        - name: engine-state # only to let engines of any user write there
          hostPath: {path: /var/lib/kvmesh-engines/state, type: DirectoryOrCreate}
        - name: key
          secret: {secretName: "kvmesh", defaultMode: 0440}
        - name: state
          emptyDir: {}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: kvmesh-controller
  labels:
    app.kubernetes.io/component: controller
    app.kubernetes.io/instance: kvmesh
    app.kubernetes.io/name: kvmesh
    app.kubernetes.io/version: 0.7.0
spec:
  replicas: 2
  selector:
    matchLabels: {"app":"kvmesh","role":"controller"}
  template:
    metadata:
      labels:
        app: kvmesh
        app.kubernetes.io/component: controller
        app.kubernetes.io/instance: kvmesh
        app.kubernetes.io/name: kvmesh
        role: controller
      annotations:
        cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: state
    spec:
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
            matchLabels: {"app":"kvmesh","role":"controller"}
      containers:
        - name: controller
          image: "kvmesh"
          args: ["controller"]
          env:
            - {name: KVMESH_MAP_ENTRIES, value: "25000000"}
            - {name: KVMESH_JOIN, value: "kvmesh:7951"}
            - {name: KVMESH_KEY_FILE, value: /etc/kvmesh/cluster.key}
            - {name: KVMESH_LOG_FORMAT, value: text}
            - {name: KVMESH_HTTP_LOOPBACK, value: "true"} # for kubectl port-forward
            - name: KVMESH_BIND # IPv4 or IPv6, whichever the cluster has
              valueFrom: {fieldRef: {fieldPath: status.podIP}}            
          ports: [{name: http, containerPort: 7952}]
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
              cpu: 500m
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
