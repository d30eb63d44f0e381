{{- if .Values.monitoring.serviceMonitor }}
{{- if .Values.router.enabled }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-router-metrics
  labels: {kvmesh-metrics: {{ .Release.Name | quote }}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: {{ .Release.Name }}-router}
  ports: [{name: http, port: 7952}]
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson .Values.monitoring.labels }}
spec:
  selector:
    matchLabels: {kvmesh-metrics: {{ .Release.Name | quote }}}
  endpoints:
    - port: http
      authorization:
        credentials: {name: {{ .Values.secretName | quote }}, key: token}
      relabelings: # the alerts expect this job
        - {action: replace, targetLabel: job, replacement: kvmesh}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson .Values.monitoring.labels }}
spec:
  {{- .Files.Get "files/alerts.yaml" | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-dashboard
  labels: {{ merge (dict "grafana_dashboard" "1") .Values.monitoring.labels | toJson }}
data:
  kvmesh.json: {{ .Files.Get "files/dashboard.json" | quote }}
{{- end }}
