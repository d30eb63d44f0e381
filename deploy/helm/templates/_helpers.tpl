{{/* The name of all objects. Selectors have it too, and are immutable, so its default stays the release's name. */}}
{{- define "kvmesh.fullname" -}}
{{ .Values.fullnameOverride | default .Release.Name }}
{{- end }}

{{- define "kvmesh.image" -}}
{{ with (.Values.global | default dict).imageRegistry }}{{ . }}/{{ end }}{{ .Values.image }}
{{- end }}

{{/* The standard labels that do not change with an upgrade. Takes the context and the component. */}}
{{- define "kvmesh.stableLabels" -}}
{{- $ := index . 0 -}}
{{- $own := dict "app.kubernetes.io/name" "kvmesh" "app.kubernetes.io/instance" $.Release.Name "app.kubernetes.io/component" (index . 1) -}}
{{ merge $own ($.Values.commonLabels | default dict) | toYaml }}
{{- end }}

{{/* Those of an object. Takes the context, the component, and perhaps more labels, which win. */}}
{{- define "kvmesh.labels" -}}
{{- $ := index . 0 -}}
{{- $chart := printf "%s-%s" $.Chart.Name $.Chart.Version | replace "+" "_" -}}
{{- $own := dict "helm.sh/chart" $chart "app.kubernetes.io/managed-by" $.Release.Service "app.kubernetes.io/version" ($.Chart.AppVersion | replace "+" "_") -}}
{{ merge (dict) (ternary (last .) dict (gt (len .) 2)) $own (include "kvmesh.stableLabels" . | fromYaml) | toYaml }}
{{- end }}

{{/* The labels by which a workload selects its pods. Takes the context and the component. */}}
{{- define "kvmesh.selector" -}}
{{- $name := include "kvmesh.fullname" (index . 0) -}}
{{ ternary (dict "app" (printf "%s-router" $name)) (dict "app" $name "role" (index . 1)) (eq (index . 1) "router") | toJson }}
{{- end }}

{{/* The metadata of a pod. Takes the context and the component. */}}
{{- define "kvmesh.podMetadata" -}}
{{- $own := get (index . 0).Values (index . 1) -}}
labels:
  {{- merge (include "kvmesh.selector" . | fromJson) ($own.podLabels | default dict) (include "kvmesh.stableLabels" . | fromYaml) | toYaml | nindent 2 }}
annotations:
  {{- mergeOverwrite (include "kvmesh.autoscaler" . | fromJson) ($own.podAnnotations | default dict) | toYaml | nindent 2 }}
{{- end }}

{{/*
Annotations for the Cluster Autoscaler. Without them, an agent on an empty node gets no SIGTERM, and the emptyDir of
any other pod keeps its node from being removed. Takes the context and the component.
*/}}
{{- define "kvmesh.autoscaler" -}}
{{- $role := index . 1 -}}
{{- $prefix := "cluster-autoscaler.kubernetes.io/" -}}
{{- if has $role (list "router" "controller") -}}
{{ dict (print $prefix "safe-to-evict-local-volumes") "state" | toJson }}
{{- else if (get (index . 0).Values $role).volumeClaims -}}
{{ dict (print $prefix "safe-to-evict-local-volumes") "socket,state" | toJson }}
{{- else -}}
{{ dict (print $prefix "enable-ds-eviction") "true" | toJson }}
{{- end }}
{{- end }}

{{/* Where a pod runs. Takes the values of its component. */}}
{{- define "kvmesh.scheduling" -}}
{{- range $field := list "nodeSelector" "tolerations" "affinity" "priorityClassName" }}
{{- with get $ $field }}
{{ $field }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{/* Spreads the replicas of a component over hosts, unless its values say how. Takes the context and the component. */}}
{{- define "kvmesh.spread" -}}
{{- with (get (index . 0).Values (index . 1)).topologySpreadConstraints -}}
topologySpreadConstraints: {{ toJson . }}
{{- else -}}
topologySpreadConstraints:
  - topologyKey: kubernetes.io/hostname
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels: {{ include "kvmesh.selector" . }}
{{- end }}
{{- end }}

{{/* More items for the list above it. */}}
{{- define "kvmesh.items" -}}
{{- range . }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{- define "kvmesh.podSecurity" -}}
securityContext:
  runAsNonRoot: true
  runAsUser: 7950
  runAsGroup: 7950
  fsGroup: 7950 # to read the cluster key
  {{- if .sharedDisk }}
  fsGroupChangePolicy: OnRootMismatch # otherwise each start would change the files of all agents
  {{- end }}
  seccompProfile: {type: RuntimeDefault}
  {{- with .seLinuxOptions }}
  seLinuxOptions: {{ toJson . }}
  {{- end }}
{{- with .Values.imagePullSecrets | default (.Values.global | default dict).imagePullSecrets }}
imagePullSecrets:
  {{- range . }}
  - {{ ternary (dict "name" .) . (kindIs "string" .) | toJson }}
  {{- end }}
{{- end }}
{{- with .Values.serviceAccountName }}
serviceAccountName: {{ quote . }}
{{- end }}
automountServiceAccountToken: false
{{- end }}

{{- define "kvmesh.env" -}}
- {name: KVMESH_JOIN, value: {{ .Values.join | default (printf "%s:7951" (include "kvmesh.fullname" .)) | quote }}}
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
  timeoutSeconds: {{ int (.Values.probeTimeoutSeconds | default 5) }}
  failureThreshold: 6
readinessProbe: # a rollout continues once the new pod has synced the cluster index
  httpGet: {path: /readyz, port: http}
  timeoutSeconds: {{ int (.Values.probeTimeoutSeconds | default 5) }}
{{- end }}

{{- define "kvmesh.containerSecurity" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  {{- if .placesMemory }}
  capabilities: {drop: [ALL], add: [SYS_NICE]} # seccomp then allows mbind, which keeps the cache out of GPU memory
  {{- else }}
  capabilities: {drop: [ALL]}
  {{- end }}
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
