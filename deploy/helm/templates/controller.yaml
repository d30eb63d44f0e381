{{- if .Values.controller.enabled }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-controller
spec:
  replicas: {{ int .Values.controller.replicas }}
  selector:
    matchLabels: {app: {{ .Release.Name | quote }}, role: controller}
  template:
    metadata:
      labels: {app: {{ .Release.Name | quote }}, role: controller}
    spec:
      {{- include "kvmesh.podSecurity" . | nindent 6 }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: {{ .Release.Name | quote }}, role: controller}
      containers:
        - name: controller
          image: {{ .Values.image | quote }}
          args: {{ concat (list "controller") .Values.controller.extraArgs | toJson }}
          env:
            - {name: KVMESH_MAP_ENTRIES, value: "{{ int .Values.controller.mapEntries }}"}
            {{- include "kvmesh.env" . | nindent 12 }}
          ports: [{name: http, containerPort: 7952}]
          {{- include "kvmesh.probes" . | nindent 10 }}
          resources:
            {{- toYaml .Values.controller.resources | nindent 12 }}
          {{- include "kvmesh.containerSecurity" . | nindent 10 }}
          volumeMounts:
            {{- include "kvmesh.mounts" . | nindent 12 }}
      volumes:
        {{- include "kvmesh.volumes" . | nindent 8 }}
{{- end }}
