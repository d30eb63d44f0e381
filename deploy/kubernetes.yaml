# An agent on each GPU node, and two controllers.
# Build the image (deploy/Containerfile), push it to your registry, and set its name at each `image:`.
#   (umask 077; docker run --rm kvmesh keygen > cluster.key)
#   kubectl create secret generic kvmesh --from-file=cluster.key
# Set the agents' KVMESH_MEMORY, and request 4 GiB more for the pod. The namespace must allow hostPath volumes. Then:
#   kubectl apply --filename deploy/kubernetes.yaml

apiVersion: v1
kind: Service
metadata:
  name: kvmesh
spec:
  clusterIP: None # headless: the name resolves to all pods, which a new pod joins
  publishNotReadyAddresses: true # pods find each other before they are ready
  selector: {app: kvmesh}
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
spec:
  selector:
    matchLabels: {app: kvmesh, role: agent}
  template:
    metadata:
      labels: {app: kvmesh, role: agent}
    spec:
      nodeSelector: {nvidia.com/gpu.present: "true"} # a label of NVIDIA's GPU operator
      tolerations: [{key: nvidia.com/gpu, operator: Exists}]
      securityContext:
        runAsUser: 7950
        runAsGroup: 7950
        fsGroup: 7950 # to read the cluster key
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: socket-folder # Kubernetes creates the directory owned by root
          image: kvmesh
          command: [install, --directory, --owner=7950, --group=7950, --mode=750, /run/kvmesh]
          securityContext:
            runAsUser: 0
            capabilities: {drop: [ALL], add: [CHOWN, FOWNER]}
          volumeMounts: [{name: socket, mountPath: /run/kvmesh}]
      containers:
        - name: agent
          image: kvmesh
          args: [agent]
          env:
            - {name: KVMESH_MEMORY, value: 64GiB}
            - {name: KVMESH_JOIN, value: "kvmesh:7951"}
            - {name: KVMESH_KEY_FILE, value: /etc/kvmesh/cluster.key}
            - name: KVMESH_BIND # IPv4 or IPv6, whichever the cluster has
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: KVMESH_NAME # stable across pod restarts on this node
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          ports: [{name: http, containerPort: 7952}]
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe: # a rolling upgrade continues once the new pod has synced the cluster index
            httpGet: {path: /readyz, port: http}
            timeoutSeconds: 5
          resources:
            requests: {cpu: "2", memory: 68Gi}
            limits: {memory: 68Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: socket, mountPath: /run/kvmesh}
            - {name: key, mountPath: /etc/kvmesh}
            - {name: state, mountPath: /var/lib/kvmesh}
      volumes:
        - name: socket # engines mount it, too: see engine-pod.yaml
          hostPath: {path: /run/kvmesh, type: DirectoryOrCreate}
        - name: key
          secret: {secretName: kvmesh, defaultMode: 0440}
        - name: state
          emptyDir: {}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: kvmesh-controller
spec:
  replicas: 2
  selector:
    matchLabels: {app: kvmesh, role: controller}
  template:
    metadata:
      labels: {app: kvmesh, role: controller}
    spec:
      securityContext:
        runAsUser: 7950
        runAsGroup: 7950
        fsGroup: 7950
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: kvmesh, role: controller}
      containers:
        - name: controller
          image: kvmesh
          args: [controller]
          env:
            - {name: KVMESH_MAP_ENTRIES, value: "25000000"} # 130 bytes each, at most
            - {name: KVMESH_JOIN, value: "kvmesh:7951"}
            - {name: KVMESH_KEY_FILE, value: /etc/kvmesh/cluster.key}
            - name: KVMESH_BIND # IPv4 or IPv6, whichever the cluster has
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
          ports: [{name: http, containerPort: 7952}]
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            timeoutSeconds: 5
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: key, mountPath: /etc/kvmesh}
            - {name: state, mountPath: /var/lib/kvmesh}
      volumes:
        - name: key
          secret: {secretName: kvmesh, defaultMode: 0440}
        - name: state
          emptyDir: {}
