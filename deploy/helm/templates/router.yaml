{{- $name := include "kvmesh.fullname" . -}}
{{- if .Values.router.enabled }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-router
  labels:
    {{- include "kvmesh.labels" (list . "router") | nindent 4 }}
spec:
  selector: {app: {{ $name }}-router}
  ports:
    - {name: openai, port: 80, targetPort: openai}
    - {name: gateway, port: 9002, targetPort: gateway} # the endpoint picker for gateways: see docs/gateways.md
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-router
  labels:
    {{- include "kvmesh.labels" (list . "router") | nindent 4 }}
spec:
  replicas: {{ int .Values.router.replicas }}
  strategy: {rollingUpdate: {maxUnavailable: 0}} # a new router may stay unready until the agents are upgraded
  selector:
    matchLabels: {{ include "kvmesh.selector" (list . "router") }}
  template:
    metadata:
      {{- include "kvmesh.podMetadata" (list . "router") | nindent 6 }}
    spec:
      terminationGracePeriodSeconds: {{ add .Values.router.shutdownSeconds 60 }}
      {{- include "kvmesh.podSecurity" . | nindent 6 }}
      {{- include "kvmesh.scheduling" .Values.router | indent 6 }}
      {{- include "kvmesh.spread" (list . "router") | nindent 6 }}
      containers:
        - name: router
          image: {{ include "kvmesh.image" . | quote }}
          {{- with .Values.imagePullPolicy }}
          imagePullPolicy: {{ . }}
          {{- end }}
          args: {{ concat (list "router" "--gateway-port=9002") .Values.router.extraArgs | toJson }}
          env:
            - {name: KVMESH_PORT, value: "8000"}
            - {name: KVMESH_SHUTDOWN_S, value: "{{ int .Values.router.shutdownSeconds }}"} # for responses in flight
            - {name: KVMESH_ACCESS_LOG, value: "{{ .Values.router.accessLog }}"}
            {{- include "kvmesh.env" . | nindent 12 }}
            {{- include "kvmesh.items" .Values.router.extraEnv | indent 12 }}
          ports:
            - {name: openai, containerPort: 8000}
            - {name: gateway, containerPort: 9002}
            - {name: http, containerPort: 7952}
          lifecycle: {preStop: {exec: {command: [sleep, "5"]}}} # until clients and gateways see it terminating
          {{- include "kvmesh.probes" . | nindent 10 }}
          resources:
            {{- toYaml .Values.router.resources | nindent 12 }}
          {{- include "kvmesh.containerSecurity" . | nindent 10 }}
          volumeMounts:
            {{- include "kvmesh.mounts" . | nindent 12 }}
            {{- include "kvmesh.items" .Values.router.extraVolumeMounts | indent 12 }}
      volumes:
        {{- include "kvmesh.volumes" . | nindent 8 }}
        {{- include "kvmesh.items" .Values.router.extraVolumes | indent 8 }}
{{- end }}
