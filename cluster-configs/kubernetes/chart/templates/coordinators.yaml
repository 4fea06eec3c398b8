{{- $name := include "helixflow.coordinators" . -}}
{{- $ids := .Values.coordinators.ids -}}
{{- $provider := .Values.identity.provider -}}
{{- $hasCertificates := ne $provider "istio" -}}
{{- $furtherNames := dig "builtIn" "dnsNames" list .Values.identity -}}
{{- $listen := include "helixflow.everyInterface" . -}}
{{- $selector := include "helixflow.selector" (list . "coordinator") -}}
{{ include "helixflow.serviceAccount" (list . "coordinator" .Values.coordinators) }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "helixflow.metadata" (list . $name) | nindent 2 }}
data:
  {{- range $ordinal, $id := $ids }}
  {{- $host := include "helixflow.host" (list $ $ordinal) }}
  {{- /* The cluster refuses an id below one that it has admitted, so each joins through the one with the next lower id. */}}
  {{- $join := $.Values.join }}
  {{- $lower := 0 }}
  {{- range $otherOrdinal, $other := $ids }}
  {{- if and (lt (int $other) (int $id)) (gt (int $other) $lower) }}
  {{- $lower = int $other }}
  {{- $join = list (printf "%s:7100" (include "helixflow.host" (list $ $otherOrdinal))) }}
  {{- end }}
  {{- end }}
  {{- /* Only coordinator 1 may found a cluster. Once it has been replaced, the lowest one is a member already. */}}
  {{- if and (not $join) (ne (int $id) 1) }}
  {{- $join = include "helixflow.addresses" $ | fromJsonArray }}
  {{- end }}
  {{ $name }}-{{ $ordinal }}.toml: |
    cluster = "{{ $.Values.cluster }}"
    region = "{{ $.Values.region }}"
    id = {{ int $id }}
    data_dir = "/var/lib/helixflow/coordinator-{{ int $id }}"
    join = {{ toJson $join }}
    grpc = { listen = "{{ $listen }}:7100", advertise = "{{ $host }}:7100" }
    raft = { listen = "{{ $listen }}:7200", advertise = "{{ $host }}:7200" }
    http = { listen = "{{ $listen }}:7300" }
    api = { listen = "{{ $listen }}:8000" }
    {{- if eq $provider "cert-manager" }}
    {{- include "helixflow.tls" (printf "/run/helixflow/%d" $ordinal) | nindent 4 }}
    {{- else if eq $provider "built-in" }}
    enrollment_secrets = "/run/helixflow"
    certificate_hosts = {{ include "helixflow.serviceNames" (list $ $furtherNames) }}
    tls.certificate = "/var/lib/helixflow/coordinator-{{ int $id }}/certificate.pem"
    {{- end }}
    {{- if $hasCertificates }}
    tls.local_plaintext = true
    {{- end }}
    {{- $.Values.coordinators.config | nindent 4 }}
  {{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "helixflow.metadata" (list . $name) | nindent 2 }}
spec:
  replicas: {{ len $ids }}
  serviceName: {{ .Release.Name }}
  # No coordinator is ready before a majority runs. Updates still replace one pod after the other.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
  template:
    metadata:
      {{- /* Without the ids: the replacement of one coordinator must not restart the others. */}}
      {{- $config := toJson (concat (list .Values.cluster .Values.ipv6 .Values.coordinators.config .Chart.Version) $furtherNames) }}
      {{- include "helixflow.podMetadata" (list . "coordinator" 7300 $config) | nindent 6 }}
    spec:
      {{- include "helixflow.podSpec" (list . "coordinator") | nindent 6 }}
      # The drain, the pause before it, and time to write the last records.
      terminationGracePeriodSeconds: {{ add .Values.coordinators.drainTimeoutSeconds 30 }}
      securityContext: {fsGroup: 65532, fsGroupChangePolicy: OnRootMismatch}
      {{- with .Values.coordinators.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      {{- with .Values.coordinators.nodeSelector }}
      nodeSelector: {{ toJson . }}
      {{- end }}
      {{- with .Values.coordinators.tolerations }}
      tolerations: {{ toJson . }}
      {{- end }}
      topologySpreadConstraints:
        {{- range $key, $rule := merge (dict .Values.coordinators.topologyKey "DoNotSchedule") (dict "kubernetes.io/hostname" "ScheduleAnyway") }}
        - topologyKey: {{ $key }}
          whenUnsatisfiable: {{ $rule }}
          maxSkew: 1
          # Else a zone that has only tainted machines, such as those with GPUs, would keep a pod pending.
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels:
              {{- $selector | nindent 14 }}
        {{- end }}
      initContainers:
        {{- if not $hasCertificates }}
        # Without a sidecar all would seem to work, and everybody who reaches the pod would be an operator.
        - name: require-sidecar
          image: {{ include "helixflow.image" . | quote }}
          command: [sh, -c]
          args:
            - >-
              test -n "$SIDECAR" || { echo "Istio has injected no sidecar: install Istio, or label the namespace with
              istio.io/rev, and delete this pod" >&2; exit 1; }
          env:
            - {name: SIDECAR, valueFrom: {fieldRef: {fieldPath: "metadata.annotations['sidecar.istio.io/status']"}}}
          resources: {{ toJson .Values.coordinators.resources }}
          securityContext:
            {{- include "helixflow.unprivileged" . | nindent 12 }}
        {{- end }}
        - name: found
          args:
            - cluster
            - found
            - --config=/etc/helixflow/$(POD_NAME).toml
            {{- if eq $provider "built-in" }}
            - --certificate-hours={{ int .Values.identity.hours }}
            {{- end }}
            {{- include "helixflow.addresses" . | fromJsonArray | toYaml | nindent 12 }}
          {{- include "helixflow.coordinatorContainer" . | nindent 10 }}
      containers:
        - name: coordinator
          args: [coordinator, run, "--config=/etc/helixflow/$(POD_NAME).toml"]
          {{- include "helixflow.coordinatorContainer" . | nindent 10 }}
          ports:
            - {name: grpc, containerPort: 7100}
            - {name: raft, containerPort: 7200}
            - {name: metrics, containerPort: 7300}
            - {name: api, containerPort: 8000}
          # A long log takes time to read.
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 2
            failureThreshold: 450
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 6
          # Three successes take longer than the nodes need to connect again.
          readinessProbe:
            httpGet: {path: /readyz/rejoined, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
            successThreshold: 3
          # The Service stops sending new connections before the process refuses them.
          lifecycle:
            preStop:
              sleep: {seconds: 5}
      volumes:
        - {name: config, configMap: {name: {{ $name }}}}
        - {name: tmp, emptyDir: {}}
        {{- if eq $provider "built-in" }}
        - {name: enrollment, secret: {secretName: {{ include "helixflow.enrollmentSecret" . | quote }}, defaultMode: 0440}}
        {{- else if eq $provider "cert-manager" }}
        {{- /* All pods of a StatefulSet have the same volumes, and a mount of a subPath would not see renewals. */}}
        - name: certificates
          projected:
            defaultMode: 0440
            sources:
              {{- range $ordinal, $_ := $ids }}
              - secret:
                  name: {{ $name }}-{{ $ordinal }}
                  items:
                    {{- range list "tls.crt" "tls.key" "ca.crt" }}
                    - {key: {{ . }}, path: {{ $ordinal }}/{{ . }}}
                    {{- end }}
              {{- end }}
        {{- end }}
        {{- with concat (.Values.volumes | default list) (.Values.coordinators.volumes | default list) }}
        {{- include "helixflow.unique" (list "name" .) | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.coordinators.storageClassName }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.coordinators.storage }}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "helixflow.metadata" (list . $name) | nindent 2 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "helixflow.metadata" (list . .Release.Name) | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- if eq .Values.service.type "LoadBalancer" }}
  # The NetworkPolicy needs the caller's address.
  externalTrafficPolicy: Local
  {{- end }}
  selector:
    {{- $selector | nindent 4 }}
  ports:
    - {name: grpc, port: 7100, appProtocol: {{ ternary "tls" "grpc" $hasCertificates }}}
    - {name: api, port: 8000, appProtocol: {{ ternary "https" "http" $hasCertificates }}}
{{- /* Each coordinator has a Service of its own: caches of DNS would keep the address of a replaced pod during a rolling update. */}}
{{- range $ordinal, $_ := $ids }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "helixflow.metadata" (list $ (printf "%s-%d" $name $ordinal)) | nindent 2 }}
  {{- if $.Values.coordinators.expose.domain }}
  {{- /* ExternalDNS reads only the first from version 0.22 on, and only the second before. */}}
  {{- $host := include "helixflow.host" (list $ $ordinal) }}
  {{- $hostname := dict "external-dns.kubernetes.io/hostname" $host "external-dns.alpha.kubernetes.io/hostname" $host }}
  annotations: {{ merge $hostname $.Values.coordinators.expose.annotations | toJson }}
  {{- end }}
spec:
  {{- if $.Values.coordinators.expose.domain }}
  type: LoadBalancer
  externalTrafficPolicy: Local
  {{- end }}
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ $ordinal }}
  ports:
    - {name: grpc, port: 7100, appProtocol: {{ ternary "tls" "grpc" $hasCertificates }}}
    - {name: raft, port: 7200, appProtocol: tcp}
{{- end }}

{{- define "helixflow.coordinatorContainer" -}}
image: {{ include "helixflow.image" . | quote }}
command: [helixflow]
env:
  {{- include "helixflow.env" (list . .Values.coordinators (include "helixflow.coordinatorEnv" . | fromYamlArray)) | nindent 2 }}
resources: {{ toJson .Values.coordinators.resources }}
securityContext:
  {{- include "helixflow.unprivileged" . | nindent 2 }}
volumeMounts:
  {{- include "helixflow.volumeMounts" (list . .Values.coordinators (include "helixflow.enrollmentMounts" . | fromYamlArray)) | nindent 2 }}
{{- end }}

{{- define "helixflow.coordinatorEnv" -}}
- {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
{{- /* For commands that an operator runs in the pod. */}}
- {name: HELIXFLOW_ENDPOINT, value: "{{ ternary "[::1]" "127.0.0.1" .Values.ipv6 }}:7100"}
- {name: HELIXFLOW_CONFIG__DRAIN_TIMEOUT_S, value: "{{ int .Values.coordinators.drainTimeoutSeconds }}"}
{{- end }}
