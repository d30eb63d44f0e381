{{- $name := include "kvmesh.fullname" . }}
{{- range $component := list "controller" "router" }}
{{- $own := get $.Values $component }}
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
