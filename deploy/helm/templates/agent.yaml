{{- if or .Values.agent.volumeClaims .Values.agent.podDisruptionBudget (hasKey .Values.agent "replicas") }}
{{- fail "podDisruptionBudget, volumeClaims and replicas are values of cacheNode, not of agent" }}
{{- end }}
{{- include "kvmesh.agents" (list . "agent") }}
{{- if (.Values.cacheNode | default dict).enabled }}
{{- /* A cache node has the agents' values, except those that cacheNode sets. */}}
{{- $own := omit (deepCopy .Values.agent) "sharedDisk" }}
{{- range $key, $value := .Values.cacheNode }}{{ $_ := set $own $key $value }}{{ end }}
{{- $values := merge (dict "agent" $own "cache" $own) (omit .Values "agent") }}
---
{{- include "kvmesh.agents" (list (dict "Values" $values "Release" .Release "Chart" .Chart) "cache") }}
{{- end }}

{{- /* A DaemonSet, or for cache nodes with volume claims a StatefulSet. Takes the context and the component: agent, or cache. */}}
{{- define "kvmesh.agents" }}
{{- $role := index . 1 }}
{{- $isCache := eq $role "cache" }}
{{- with index . 0 }}
{{- $name := include "kvmesh.fullname" . }}
{{- $agent := .Values.agent }}
{{- if $agent.enabled }}
{{- $claims := ternary ($agent.volumeClaims | default list) list $isCache }}
{{- if and $claims $agent.disks }}{{ fail "cacheNode: set disks or volumeClaims, not both" }}{{ end }}
{{- $mounts := $claims | default $agent.disks }}
{{- $shared := $agent.sharedDisk | default dict }}
{{- if and $shared (or $mounts $agent.ephemeralDisks) }}
{{- fail "sharedDisk excludes disks, volumeClaims and ephemeralDisks" }}
{{- end }}
{{- $diskSize := int ($shared.sizeGiB | default 0) }}
{{- range $mounts }}{{ $diskSize = add $diskSize (int .sizeGiB) }}{{ end }}
{{- $memory := int $agent.memoryGiB }}
{{- /* The kernel's index of the cache's pages, and the page tables of those who map it, take up to 1/128 of it. */}}
{{- $podMemory := ternary 4 (add $memory 4 (div $memory 128)) $agent.hugePages }}
{{- /* A chunk on disk takes 750 bytes of memory, and SGLang's chunks may be as small as 1 MiB. */}}
{{- $podMemory = add $podMemory (div $diskSize 1024) (int ($agent.extraMemoryGiB | default 0)) }}
{{- /* With memory_hugetlb_accounting, which systemd 259 sets, huge pages count against the limit of memory too. */}}
{{- $podLimit := add $podMemory (ternary $memory 0 $agent.hugePages) }}
apiVersion: apps/v1
kind: {{ if $claims }}StatefulSet{{ else }}DaemonSet{{ end }}
metadata:
  name: {{ $name }}-{{ $role }}
  labels:
    {{- include "kvmesh.labels" (list . $role) | nindent 4 }}
spec:
  selector:
    matchLabels: {{ include "kvmesh.selector" (list . $role) }}
  {{- if $claims }}
  replicas: {{ if hasKey $agent "replicas" }}{{ int $agent.replicas }}{{ else }}1{{ end }}
  serviceName: {{ $name }}
  podManagementPolicy: Parallel # updates still go one pod at a time
  {{- with $agent.updateStrategy }}
  updateStrategy: {{ toJson . }}
  {{- end }}
  volumeClaimTemplates:
    {{- range $index, $claim := $claims }}
    - metadata: {name: disk{{ $index }}}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $claim.storageClassName }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ int $claim.sizeGiB }}Gi}
    {{- end }}
  {{- else }}
  {{- $strategy := $agent.updateStrategy | default (dict "rollingUpdate" (dict "maxUnavailable" 1)) }}
  updateStrategy: {{ toJson $strategy }} # by default one at a time: the others take its cache
  {{- end }}
  minReadySeconds: 10
  template:
    metadata:
      {{- include "kvmesh.podMetadata" (list . $role) | nindent 6 }}
    spec:
      terminationGracePeriodSeconds: {{ add (include "kvmesh.shutdownSeconds" .) 60 }}
      {{- include "kvmesh.scheduling" .Values.agent | indent 6 }}
      {{- if $agent.hostNetwork }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      {{- include "kvmesh.podSecurity" (merge (dict "seLinuxOptions" $agent.seLinuxOptions "sharedDisk" $shared) .) | nindent 6 }}
      {{- if or (not $isCache) $agent.disks }}{{/* fsGroup covers all volumes but those of the host */}}
      initContainers:
        - name: socket-folder # Kubernetes creates host directories owned by root
          image: {{ include "kvmesh.image" . | quote }}
          {{- with .Values.imagePullPolicy }}
          imagePullPolicy: {{ . }}
          {{- end }}
          command:
            - sh
            - -ec
            - |
              {{- if not $isCache }}
              install --directory --group=7950 --mode=1770 /mnt/engine-state
              {{- end }}
              install --directory --owner=7950 --group=7950 --mode=750 /run/kvmesh
              {{- range $index, $_ := $mounts }} /mnt/disk{{ $index }}{{ end }}
          securityContext:
            runAsNonRoot: false
            runAsUser: 0
            capabilities: {drop: [ALL], add: [CHOWN, FOWNER]}
          volumeMounts:
            - {name: socket, mountPath: /run/kvmesh}
            {{- if not $isCache }}
            - {name: engine-state, mountPath: /mnt/engine-state}
            {{- end }}
            {{- range $index, $_ := $mounts }}
            - {name: disk{{ $index }}, mountPath: /mnt/disk{{ $index }}}
            {{- end }}
      {{- end }}
      containers:
        - name: agent
          image: {{ include "kvmesh.image" . | quote }}
          {{- with .Values.imagePullPolicy }}
          imagePullPolicy: {{ . }}
          {{- end }}
          args:
            - agent
            {{- if $isCache }}
            - --cache-node
            {{- end }}
            {{- range $index, $disk := $agent.disks }}
            - --disk=/mnt/disk{{ $index }}:{{ int $disk.sizeGiB }}GiB
            {{- end }}
            {{- range $index, $claim := $claims }}
            - --disk=/mnt/disk{{ $index }}:{{ div (mul (int $claim.sizeGiB) 1024 9) 10 }}MiB # the rest is for the file system
            {{- end }}
            {{- with $shared }}
            - --disk=/mnt/shared/{slot}:{{ int .sizeGiB }}GiB
            {{- end }}
            {{- if and $agent.ephemeralDisks (not $claims) }}
            - --ephemeral-disks
            {{- end }}
            {{- if $agent.hugePages }}
            - --huge-pages
            {{- end }}
            {{- if and $agent.rdma.enabled $agent.rdma.devices }}
            - {{ printf "--nixl-devices=%s" $agent.rdma.devices | quote }}
            {{- end }}
            {{- range $agent.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - {name: KVMESH_MEMORY, value: {{ $memory }}GiB}
            - {name: KVMESH_SHUTDOWN_S, value: "{{ include "kvmesh.shutdownSeconds" . }}"} # to move the cache
            {{- include "kvmesh.env" . | nindent 12 }}
            {{- if $claims }}
            - name: KVMESH_NAME # stays with the volumes
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- else }}
            - name: {{ ternary "NODE_NAME" "KVMESH_NAME" $isCache }} # stable across pod restarts on this node
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            {{- if $isCache }}
            - {name: KVMESH_NAME, value: "$(NODE_NAME)-cache"}
            {{- end }}
            {{- end }}
            {{- if $agent.zoneFromTopology }}
            - name: KVMESH_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            {{- end }}
            {{- include "kvmesh.items" .Values.agent.extraEnv | indent 12 }}
          ports: [{name: http, containerPort: 7952}]
          {{- include "kvmesh.probes" . | nindent 10 }}
          resources:
            requests: {cpu: {{ quote $agent.cpu }}, memory: {{ $podMemory }}Gi}
            limits:
              memory: {{ $podLimit }}Gi
              {{- if $agent.hugePages }}
              hugepages-{{ $agent.hugePageSize | default "2Mi" }}: {{ $memory }}Gi
              {{- end }}
              {{- if $agent.rdma.enabled }}
              {{ quote $agent.rdma.resource }}: {{ int $agent.rdma.count }}
              {{- end }}
          {{- include "kvmesh.containerSecurity" (dict "placesMemory" (not $isCache)) | nindent 10 }}
          volumeMounts:
            - {name: socket, mountPath: /run/kvmesh}
            {{- include "kvmesh.mounts" . | nindent 12 }}
            {{- include "kvmesh.items" .Values.agent.extraVolumeMounts | indent 12 }}
            {{- range $index, $_ := $mounts }}
            - {name: disk{{ $index }}, mountPath: /mnt/disk{{ $index }}}
            {{- end }}
            {{- if $shared }}
            - {name: shared-disk, mountPath: /mnt/shared}
            {{- end }}
      volumes:
        {{- if $isCache }}
        - {name: socket, emptyDir: {}}
        {{- else }}
        - name: socket # engines mount it, too
          hostPath: {path: /run/{{ $name }}, type: DirectoryOrCreate}
        - name: engine-state # only to let engines of any user write there
          hostPath: {path: /var/lib/{{ $name }}-engines/state, type: DirectoryOrCreate}
        {{- end }}
        {{- with $shared }}
        - name: shared-disk
          persistentVolumeClaim: {claimName: {{ quote .claimName }}}
        {{- end }}
        {{- include "kvmesh.volumes" . | nindent 8 }}
        {{- include "kvmesh.items" .Values.agent.extraVolumes | indent 8 }}
        {{- range $index, $disk := $agent.disks }}
        - name: disk{{ $index }}
          hostPath: {path: {{ quote $disk.path }}, type: DirectoryOrCreate}
        {{- end }}
{{- end }}
{{- end }}
{{- end }}
