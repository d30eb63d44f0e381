{{- $name := include "kvmesh.fullname" . -}}
{{- if .Values.monitoring.serviceMonitor }}
{{- if .Values.router.enabled }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-router-metrics
  labels:
    {{- include "kvmesh.labels" (list . "router" (dict "kvmesh-metrics" $name)) | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: {{ $name }}-router}
  ports: [{name: http, port: 7952}]
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels:
    {{- include "kvmesh.labels" (list . "monitoring" .Values.monitoring.labels) | nindent 4 }}
spec:
  selector:
    matchLabels: {kvmesh-metrics: {{ $name | quote }}}
  endpoints:
    - port: http
      authorization:
        credentials: {name: {{ .Values.secretName | quote }}, key: token}
      relabelings: # the alerts expect this job, and tell releases apart by their mesh
        - {action: replace, targetLabel: job, replacement: kvmesh}
        - {action: replace, targetLabel: mesh, replacement: {{ quote $name }} }
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels:
    {{- include "kvmesh.labels" (list . "monitoring" .Values.monitoring.labels) | nindent 4 }}
spec:
  {{- .Files.Get "files/alerts.yaml" | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  labels:
    {{- include "kvmesh.labels" (list . "monitoring" (merge (dict "grafana_dashboard" "1") .Values.monitoring.labels)) | nindent 4 }}
data:
  kvmesh.json: {{ .Files.Get "files/dashboard.json" | quote }}
{{- end }}
