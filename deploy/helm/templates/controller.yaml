{{- $name := include "kvmesh.fullname" . -}}
{{- if .Values.controller.enabled }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-controller
  labels:
    {{- include "kvmesh.labels" (list . "controller") | nindent 4 }}
spec:
  replicas: {{ int .Values.controller.replicas }}
  selector:
    matchLabels: {{ include "kvmesh.selector" (list . "controller") }}
  template:
    metadata:
      {{- include "kvmesh.podMetadata" (list . "controller") | nindent 6 }}
    spec:
      {{- include "kvmesh.podSecurity" . | nindent 6 }}
      {{- include "kvmesh.scheduling" .Values.controller | indent 6 }}
      {{- include "kvmesh.spread" (list . "controller") | nindent 6 }}
      containers:
        - name: controller
          image: {{ include "kvmesh.image" . | quote }}
          {{- with .Values.imagePullPolicy }}
          imagePullPolicy: {{ . }}
          {{- end }}
          args: {{ concat (list "controller") .Values.controller.extraArgs | toJson }}
          env:
            - {name: KVMESH_MAP_ENTRIES, value: "{{ int .Values.controller.mapEntries }}"}
            {{- include "kvmesh.env" . | nindent 12 }}
            {{- include "kvmesh.items" .Values.controller.extraEnv | indent 12 }}
          ports: [{name: http, containerPort: 7952}]
          {{- include "kvmesh.probes" . | nindent 10 }}
          resources:
            {{- toYaml .Values.controller.resources | nindent 12 }}
          {{- include "kvmesh.containerSecurity" . | nindent 10 }}
          volumeMounts:
            {{- include "kvmesh.mounts" . | nindent 12 }}
            {{- include "kvmesh.items" .Values.controller.extraVolumeMounts | indent 12 }}
      volumes:
        {{- include "kvmesh.volumes" . | nindent 8 }}
        {{- include "kvmesh.items" .Values.controller.extraVolumes | indent 8 }}
{{- end }}
