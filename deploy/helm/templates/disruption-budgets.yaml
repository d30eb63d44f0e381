{{- $name := include "kvmesh.fullname" . }}
{{- $components := dict "controller" .Values.controller "router" .Values.router }}
{{- /* Without volume claims, cache nodes are a DaemonSet, whose pods a drain does not evict. */}}
{{- if (.Values.cacheNode | default dict).volumeClaims }}{{ $_ := set $components "cache" .Values.cacheNode }}{{ end }}
{{- range $component, $own := $components }}
{{- if and $own.enabled ($own.podDisruptionBudget | default dict).enabled }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}-{{ $component }}
  labels:
    {{- include "kvmesh.labels" (list $ $component) | nindent 4 }}
spec:
  maxUnavailable: {{ toJson $own.podDisruptionBudget.maxUnavailable }}
  selector:
    matchLabels: {{ include "kvmesh.selector" (list $ $component) }}
{{- end }}
{{- end }}
