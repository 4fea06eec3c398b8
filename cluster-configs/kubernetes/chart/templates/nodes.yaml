{{- $provider := .Values.identity.provider -}}
{{- $selector := include "helixflow.selector" (list . "node") -}}
{{- /* A machine needs one of its vendor's labels. AMD has another one for the virtual functions of a GPU. */ -}}
{{- $operatorLabels := dict
  "nvidia" (list "nvidia.com/gpu.present")
  "amd" (list "feature.node.kubernetes.io/amd-gpu" "feature.node.kubernetes.io/amd-vgpu") -}}
{{- /* What exists once the driver works. A pod that reserves no GPU waits for it. */ -}}
{{- $driverFiles := dict
  "nvidia" (dict "path" "/run/nvidia/validations/toolkit-ready" "type" "File")
  "amd" (dict "path" "/dev/kfd" "type" "CharDevice") -}}
{{ include "helixflow.serviceAccount" (list . "node" .Values.nodes) }}
{{- range $poolName, $pool := .Values.nodes.pools }}
{{- if dig "enabled" true $pool }}
{{- $name := printf "%s-node-%s" $.Release.Name $poolName }}
{{- $config := include "helixflow.nodeConfig" (list $ $pool) }}
{{- $gpu := printf "%s.com/gpu" $pool.vendor }}
{{- /* A machine has its label before its driver, also after a reboot, and a node looks for GPUs only when it starts. */}}
{{- $driver := and (not $pool.gpus) (get $driverFiles $pool.vendor) }}
{{- $labels := get $operatorLabels $pool.vendor }}
{{- $tolerations := $pool.tolerations | default list }}
{{- if $labels }}
{{- $tolerations = append $tolerations (dict "key" $gpu "operator" "Exists" "effect" "NoSchedule") }}
{{- end }}
{{- $resources := deepCopy ($pool.resources | default (dict "requests" (dict "cpu" "1" "memory" "2Gi"))) }}
{{- with $pool.gpus }}
{{- $resources = merge $resources (dict "limits" (dict $gpu (toString .))) }}
{{- end }}
{{- with $pool.rdma }}
{{- $resources = merge $resources (dict "limits" (dict . "1")) }}
{{- end }}
{{- $image := $pool.image | default (include "helixflow.image" $) }}
{{- $env := include "helixflow.env" (list $ $.Values.nodes (include "helixflow.nodeEnv" (list $ $pool) | fromYamlArray)) }}
{{- $metadata := include "helixflow.podMetadata" (list $ "node" 7500 $config) | fromYaml }}
{{- $_ := set $metadata.labels "helixflow/pool" $poolName }}
{{- with $pool.networks }}
{{- $_ := set $metadata.annotations "k8s.v1.cni.cncf.io/networks" (join "," .) }}
{{- end }}
{{- if and $.Values.nodes.multiNode (eq $provider "istio") }}
{{- /* Engines pick their ports at random, and the mesh admits only known ones. */}}
{{- $_ := set $metadata.annotations "traffic.sidecar.istio.io/includeInboundPorts" "7400" }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "helixflow.metadata" (list $ $name) | nindent 2 }}
data:
  node.toml: |
    {{- $config | nindent 4 }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "helixflow.metadata" (list $ $name) | nindent 2 }}
spec:
  # Longer than placement needs to use a node that has returned, which makes the pod unready again.
  minReadySeconds: 30
  updateStrategy:
    rollingUpdate: {maxUnavailable: {{ $.Values.nodes.maxUnavailable }}}
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
      helixflow/pool: {{ quote $poolName }}
  template:
    metadata:
      {{- toYaml $metadata | nindent 6 }}
    spec:
      {{- include "helixflow.podSpec" (list $ "node") | nindent 6 }}
      # After the drain, a node stops its engines and releases its clock limits.
      terminationGracePeriodSeconds: {{ add $.Values.nodes.drainTimeoutSeconds 120 }}
      # Then the pod's first process collects those that an attached engine leaves behind.
      shareProcessNamespace: true
      {{- with dig "runtimeClassName" (ternary "nvidia" "" (eq $pool.vendor "nvidia")) $pool }}
      runtimeClassName: {{ quote . }}
      {{- end }}
      {{- with $.Values.nodes.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      {{- with $pool.nodeSelector }}
      nodeSelector: {{ toJson . }}
      {{- end }}
      {{- with $labels }}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              {{- range . }}
              - matchExpressions: [{key: {{ . }}, operator: In, values: ["true"]}]
              {{- end }}
      {{- end }}
      {{- with $tolerations }}
      tolerations: {{ toJson . }}
      {{- end }}
      securityContext:
        fsGroup: 65532
        {{- with $pool.groups }}
        supplementalGroups: {{ toJson . }}
        {{- end }}
      {{- if eq $provider "built-in" }}
      initContainers:
        - name: enroll
          image: {{ quote $image }}
          command: [helixflow]
          args: [certificate, enroll, --config=/etc/helixflow/node.toml, --secret-file=/run/helixflow/node]
          env:
            {{- $env | nindent 12 }}
          resources: {{ toJson $resources }}
          securityContext:
            {{- $context := include "helixflow.unprivileged" $ | fromYaml }}
            {{- if $.Values.nodes.setClocks }}
            {{- /* The machine's folder belongs to root. */}}
            {{- $_ := set (set $context "runAsNonRoot" false) "runAsUser" 0 }}
            {{- end }}
            {{- toYaml $context | nindent 12 }}
          volumeMounts:
            {{- include "helixflow.volumeMounts" (list $ $.Values.nodes (include "helixflow.enrollmentMounts" $ | fromYamlArray)) | nindent 12 }}
      {{- end }}
      containers:
        - name: node
          image: {{ quote $image }}
          command: [helixflow]
          args: [node, run, --config=/etc/helixflow/node.toml]
          env:
            {{- $env | nindent 12 }}
          resources: {{ toJson $resources }}
          securityContext:
            {{- if $.Values.nodes.setClocks }}
            # NVML locks clocks only for an administrator, and AMD's power limits are in /sys, which others get read-only.
            privileged: true
            runAsUser: 0
            {{- else }}
            {{- $context := include "helixflow.unprivileged" $ | fromYaml }}
            {{- if $pool.rdma }}
            {{- $_ := set $context.capabilities "add" (list "IPC_LOCK") }}
            {{- end }}
            {{- toYaml $context | nindent 12 }}
            {{- end }}
          ports:
            - {name: grpc, containerPort: 7400}
            - {name: metrics, containerPort: 7500}
          # Drivers may take minutes to answer at first.
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 12
          # The update goes on when this node's models have their replicas back.
          readinessProbe:
            httpGet: {path: /readyz/rejoined, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          volumeMounts:
            {{- $mounts := list (dict "name" "shared-memory" "mountPath" "/dev/shm") }}
            {{- if $driver }}
            {{- $mounts = append $mounts (dict "name" "driver" "mountPath" "/run/gpu-driver" "readOnly" true) }}
            {{- end }}
            {{- include "helixflow.volumeMounts" (list $ $.Values.nodes $mounts) | nindent 12 }}
      volumes:
        - {name: config, configMap: {name: {{ $name }}}}
        - {name: tmp, emptyDir: {}}
        - {name: shared-memory, emptyDir: {medium: Memory}}
        {{- with $driver }}
        - {name: driver, hostPath: {{ toJson . }}}
        {{- end }}
        {{- with $.Values.nodes.hostPath }}
        - {name: data, hostPath: {path: {{ quote . }}, type: {{ ternary "DirectoryOrCreate" "Directory" $.Values.nodes.setClocks }}}}
        {{- else }}
        - {name: data, emptyDir: {}}
        {{- end }}
        {{- if eq $provider "built-in" }}
        - {{ include "helixflow.enrollmentVolume" (list $ "node") | indent 10 | trim }}
        {{- else if eq $provider "cert-manager" }}
        - {name: certificates, secret: {secretName: {{ $.Release.Name }}-node, defaultMode: 0440}}
        {{- end }}
        {{- with concat ($.Values.volumes | default list) ($.Values.nodes.volumes | default list) }}
        {{- include "helixflow.unique" (list "name" .) | nindent 8 }}
        {{- end }}
{{- end }}
{{- end }}

{{- /* Takes (list $ POOL). */}}
{{- define "helixflow.nodeConfig" -}}
{{- $ := first . -}}
{{- $listen := include "helixflow.everyInterface" $ -}}
cluster = "{{ $.Values.cluster }}"
region = "{{ $.Values.region }}"
coordinators = {{ include "helixflow.addresses" $ }}
data_dir = "/var/lib/helixflow/node-{{ $.Values.cluster }}"
grpc = { listen = "{{ $listen }}:7400" }
http = { listen = "{{ $listen }}:7500" }
{{- if eq $.Values.identity.provider "cert-manager" }}
{{ include "helixflow.tls" "/run/helixflow" }}
{{- else if eq $.Values.identity.provider "built-in" }}
tls.certificate = "/var/lib/helixflow/node-{{ $.Values.cluster }}/certificate.pem"
{{- end }}
{{ (last .).config | default "" }}
{{- end }}

{{- /* Takes (list $ POOL). */}}
{{- define "helixflow.nodeEnv" -}}
{{- $pool := last . -}}
- {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
- {name: MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
- {name: HELIXFLOW_CONFIG__GRPC__ADVERTISE, value: "{{ ternary "[$(POD_IP)]" "$(POD_IP)" (first .).Values.ipv6 }}:7400"}
- {name: HELIXFLOW_CONFIG__MACHINE_NAME, value: '"$(MACHINE)"'}
- {name: HELIXFLOW_CONFIG__DRAIN_TIMEOUT_S, value: "{{ int (first .).Values.nodes.drainTimeoutSeconds }}"}
{{- /* Engines keep their compiled kernels below it, which shortens their next start by minutes. */}}
- {name: HOME, value: /var/lib/helixflow}
{{- if eq $pool.vendor "nvidia" }}
- {name: NVIDIA_DRIVER_CAPABILITIES, value: "compute,utility"}
{{- if not $pool.gpus }}
- {name: NVIDIA_VISIBLE_DEVICES, value: all}
{{- end }}
{{- end }}
{{- end }}
