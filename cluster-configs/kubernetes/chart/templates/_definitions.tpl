{{/* The name of the StatefulSet. It has the region, so that the names of pods differ between the regions of one mesh. */}}
{{- define "helixflow.coordinators" -}}
{{ .Release.Name }}-coordinator-{{ .Values.region }}
{{- end }}

{{/* The host of a coordinator. Takes (list $ ORDINAL). */}}
{{- define "helixflow.host" -}}
{{- $ := first . -}}
{{- $inside := printf "%s.svc.%s" $.Release.Namespace $.Values.clusterDomain -}}
{{ include "helixflow.coordinators" $ }}-{{ last . }}.{{ $.Values.coordinators.expose.domain | default $inside }}
{{- end }}

{{/* The gRPC addresses of this region's coordinators, as a list in JSON and TOML. */}}
{{- define "helixflow.addresses" -}}
{{- $addresses := list -}}
{{- range $ordinal, $_ := .Values.coordinators.ids -}}
{{- $addresses = append $addresses (printf "%s:7100" (include "helixflow.host" (list $ $ordinal))) -}}
{{- end -}}
{{ toJson $addresses }}
{{- end }}

{{/* The names at which clients call the Service, as a list in JSON and TOML. Takes (list $ FURTHER_NAMES). */}}
{{- define "helixflow.serviceNames" -}}
{{- $ := first . -}}
{{- $service := printf "%s.%s" $.Release.Name $.Release.Namespace -}}
{{ concat (list $.Release.Name $service (print $service ".svc") (print $service ".svc." $.Values.clusterDomain)) (last .) | toJson }}
{{- end }}

{{- define "helixflow.everyInterface" -}}
{{ ternary "[::]" "0.0.0.0" .Values.ipv6 }}
{{- end }}

{{- define "helixflow.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{/* The labels that select the coordinators or the nodes. Takes (list $ COMPONENT). */}}
{{- define "helixflow.selector" -}}
app.kubernetes.io/name: helixflow
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The name, namespace and labels of a resource. Takes (list $ NAME). */}}
{{- define "helixflow.metadata" -}}
{{- $ := first . -}}
name: {{ last . | quote }}
namespace: {{ $.Release.Namespace | quote }}
labels:
  app.kubernetes.io/name: helixflow
  app.kubernetes.io/instance: {{ $.Release.Name | quote }}
{{- end }}

{{/* The metadata of pods, ending in their labels. Takes (list $ COMPONENT METRICS_PORT CONFIGURATION). */}}
{{- define "helixflow.podMetadata" -}}
{{- $ := first . -}}
{{- $inMesh := eq $.Values.identity.provider "istio" -}}
annotations:
  {{- /* A process reads its configuration once, so a change must replace the pod. */}}
  checksum/config: {{ last . | sha256sum | quote }}
  kubectl.kubernetes.io/default-container: {{ index . 1 }}
  {{- if $inMesh }}
  {{- /* A native sidecar starts before the init container, and ends after the drain. */}}
  sidecar.istio.io/nativeSidecar: "true"
  traffic.sidecar.istio.io/excludeInboundPorts: {{ index . 2 | quote }}
  proxy.istio.io/config: |
    proxyMetadata:
      SECRET_TTL: {{ $.Values.identity.hours }}h
      ISTIO_META_DNS_CAPTURE: "true"
  {{- end }}
labels:
  {{- include "helixflow.selector" (list $ (index . 1)) | nindent 2 }}
  {{- /* Calls through a sidecar come from a loopback address, which a coordinator with a certificate takes for its own pod. */}}
  sidecar.istio.io/inject: {{ $inMesh | quote }}
{{- end }}

{{/* What the specifications of all pods have. Takes (list $ COMPONENT). */}}
{{- define "helixflow.podSpec" -}}
{{- $ := first . -}}
serviceAccountName: {{ $.Release.Name }}-{{ last . }}
automountServiceAccountToken: false
enableServiceLinks: false
{{- with $.Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "helixflow.unprivileged" -}}
runAsNonRoot: true
runAsUser: 65532
runAsGroup: 65532
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* A service account. Takes (list $ COMPONENT COMPONENT_VALUES). */}}
{{- define "helixflow.serviceAccount" -}}
{{- $ := first . -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "helixflow.metadata" (list $ (printf "%s-%s" $.Release.Name (index . 1))) | nindent 2 }}
  {{- with (last .).serviceAccountAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
{{- end }}

{{/* A list in which an entry replaces an earlier one with the same key, since server-side apply refuses duplicates. Takes (list KEY LIST). */}}
{{- define "helixflow.unique" -}}
{{- $order := list -}}
{{- $entries := dict -}}
{{- range $entry := last . -}}
{{- $key := get $entry (first $) | toString -}}
{{- $order = append $order $key -}}
{{- $_ := set $entries $key $entry -}}
{{- end -}}
{{- $unique := list -}}
{{- range uniq $order -}}
{{- $unique = append $unique (get $entries .) -}}
{{- end -}}
{{ toYaml $unique }}
{{- end }}

{{/* The variables of a container. Takes (list $ COMPONENT_VALUES OWN_VARIABLES). */}}
{{- define "helixflow.env" -}}
{{- $ := first . -}}
{{- $chart := concat (include "helixflow.commonEnv" $ | fromYamlArray) (last .) -}}
{{ include "helixflow.unique" (list "name" (concat $chart ($.Values.env | default list) ((index . 1).env | default list))) }}
{{- end }}

{{- define "helixflow.commonEnv" -}}
- {name: HOME, value: /tmp}
{{- /* The user 65532 has no name in the image, and PyTorch asks for one. */}}
- {name: USER, value: helixflow}
{{- with .Values.sentry.secretName }}
- name: REGION_DSN
  valueFrom:
    secretKeyRef: {name: {{ quote . }}, key: dsn}
{{- /* Three quotes, since a Secret that is made from a file ends with a line break. */}}
- name: HELIXFLOW_CONFIG__SENTRY__DSN
  value: '{ {{ $.Values.region }} = """$(REGION_DSN)""" }'
{{- end }}
{{- end }}

{{/* The mounts of a container. Takes (list $ COMPONENT_VALUES OWN_MOUNTS). */}}
{{- define "helixflow.volumeMounts" -}}
{{- $ := first . -}}
{{- $chart := concat (include "helixflow.commonMounts" $ | fromYamlArray) (last .) -}}
{{- $added := concat ($.Values.volumeMounts | default list) ((index . 1).volumeMounts | default list) -}}
{{ include "helixflow.unique" (list "mountPath" (concat $chart $added)) }}
{{- end }}

{{- define "helixflow.commonMounts" -}}
- {name: config, mountPath: /etc/helixflow, readOnly: true}
- {name: data, mountPath: /var/lib/helixflow}
- {name: tmp, mountPath: /tmp}
{{- if eq .Values.identity.provider "cert-manager" }}
- {name: certificates, mountPath: /run/helixflow, readOnly: true}
{{- end }}
{{- end }}

{{- define "helixflow.enrollmentSecret" -}}
{{ dig "builtIn" "secretName" "" .Values.identity | default (print .Release.Name "-enrollment") }}
{{- end }}

{{/* The volume with the enrollment secret of one role. Only an init container mounts it, so no engine can read it. Takes (list $ ROLE). */}}
{{- define "helixflow.enrollmentVolume" -}}
name: enrollment
secret:
  secretName: {{ include "helixflow.enrollmentSecret" (first .) | quote }}
  defaultMode: 0440
  items: [{key: {{ last . }}, path: {{ last . }}}]
{{- end }}

{{- define "helixflow.enrollmentMounts" -}}
{{- if eq .Values.identity.provider "built-in" -}}
- {name: enrollment, mountPath: /run/helixflow, readOnly: true}
{{- end -}}
{{- end }}

{{/* The table `tls` of a configuration. Takes a folder. */}}
{{- define "helixflow.tls" -}}
tls.certificate = "{{ . }}/tls.crt"
tls.key = "{{ . }}/tls.key"
tls.authorities = "{{ . }}/ca.crt"
{{- end }}
