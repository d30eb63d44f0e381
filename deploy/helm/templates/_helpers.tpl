{{- define "kvmesh.podSecurity" -}}
securityContext:
  runAsNonRoot: true
  runAsUser: 7950
  runAsGroup: 7950
  fsGroup: 7950 # to read the cluster key
  seccompProfile: {type: RuntimeDefault}
  {{- with .seLinuxOptions }}
  seLinuxOptions: {{ toJson . }}
  {{- end }}
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
automountServiceAccountToken: false
{{- end }}

{{- define "kvmesh.env" -}}
- {name: KVMESH_JOIN, value: {{ .Values.join | default (printf "%s:7951" .Release.Name) | quote }}}
- {name: KVMESH_KEY_FILE, value: /etc/kvmesh/cluster.key}
- {name: KVMESH_LOG_FORMAT, value: {{ .Values.logFormat }}}
- {name: KVMESH_HTTP_LOOPBACK, value: "true"} # for kubectl port-forward
{{- if .Values.agent.rdma.enabled }}
- {name: KVMESH_BULK, value: clear}
{{- end }}
- name: KVMESH_BIND # IPv4 or IPv6, whichever the cluster has
  valueFrom: {fieldRef: {fieldPath: status.podIP}}
{{- end }}

{{- define "kvmesh.probes" -}}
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
{{- end }}

{{- define "kvmesh.containerSecurity" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "kvmesh.mounts" -}}
- {name: key, mountPath: /etc/kvmesh}
- {name: state, mountPath: /var/lib/kvmesh}
{{- end }}

{{- define "kvmesh.volumes" -}}
- name: key
  secret: {secretName: {{ .Values.secretName | quote }}, defaultMode: 0440}
- name: state
  emptyDir: {}
{{- end }}

{{/* How long an agent may take to move its whole cache. */}}
{{- define "kvmesh.shutdownSeconds" -}}
{{ add 20 (div (mul .Values.agent.memoryGiB 1024) .Values.agent.flushMiBPerSecond) }}
{{- end }}
