{{- $name := include "kvmesh.fullname" . }}
{{- $policy := .Values.networkPolicy | default dict }}
{{- if $policy.enabled }}
{{- $pods := dict "matchExpressions" (list (dict "key" "app" "operator" "In" "values" (list $name (printf "%s-router" $name)))) }}
{{- $namespace := list (dict "podSelector" dict) }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels:
    {{- include "kvmesh.labels" (list . "mesh") | nindent 4 }}
spec:
  podSelector: {{ toJson $pods }}
  policyTypes: [Ingress]
  ingress:
    - from: {{ concat (list (dict "podSelector" $pods)) ($policy.meshFrom | default list) | toJson }}
      ports: [{port: 7950}, {port: 7951}, {port: 7951, protocol: UDP}]
    - from: {{ $policy.monitoringFrom | default $namespace | toJson }}
      ports: [{port: 7952}]
    - from: {{ $policy.clientsFrom | default $namespace | toJson }}
      ports: [{port: 8000}, {port: 9002}]
{{- end }}
