{{- $name := include "kvmesh.fullname" . -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    {{- include "kvmesh.labels" (list . "mesh" (dict "kvmesh-metrics" $name)) | nindent 4 }}
spec:
  clusterIP: None # headless: the name resolves to all pods, which a new pod joins
  publishNotReadyAddresses: true # pods find each other before they are ready
  selector: {app: {{ $name | quote }}}
  ports:
    - {name: mesh, port: 7950}
    - {name: gossip, port: 7951}
    - {name: gossip-udp, port: 7951, protocol: UDP}
    - {name: http, port: 7952}
