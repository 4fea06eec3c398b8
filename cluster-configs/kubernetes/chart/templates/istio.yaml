{{- /*
Istio's certificates name service accounts, and the processes never see them. So the cluster is an open one, and these policies do what
proto/src/context/permissions.rs does in a cluster with its own mTLS. The gRPC paths in istio-paths.yaml are generated from that table.
*/ -}}
{{- if eq .Values.identity.provider "istio" }}
{{- $istio := .Values.identity.istio }}
{{- $paths := .Files.Get "istio-paths.yaml" | fromYaml }}
{{- $accounts := printf "%s/ns/%s/sa/%s" $istio.trustDomain .Release.Namespace .Release.Name }}
{{- $coordinator := print $accounts "-coordinator" }}
{{- $node := print $accounts "-node" }}
{{- $domain := printf "%s.svc.%s" .Release.Namespace .Values.clusterDomain }}
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata:
  {{- include "helixflow.metadata" (list . .Release.Name) | nindent 2 }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: helixflow
      app.kubernetes.io/instance: {{ quote .Release.Name }}
  mtls: {mode: STRICT}
---
# Nodes are called at the addresses of their pods, which a sidecar encrypts to only if they are in a headless Service with a TCP port.
apiVersion: v1
kind: Service
metadata:
  {{- include "helixflow.metadata" (list . (print .Release.Name "-node")) | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "helixflow.selector" (list . "node") | nindent 4 }}
  ports:
    - {name: tcp, port: 7400, appProtocol: tcp}
{{- $services := list .Release.Name (print .Release.Name "-node") }}
{{- range $ordinal, $_ := .Values.coordinators.ids }}
{{- $services = append $services (printf "%s-%d" (include "helixflow.coordinators" $) $ordinal) }}
{{- end }}
{{- range $services }}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata:
  {{- include "helixflow.metadata" (list $ .) | nindent 2 }}
spec:
  host: {{ . }}.{{ $domain }}
  trafficPolicy:
    tls: {mode: ISTIO_MUTUAL}
    # A sidecar answers HTTP/2 pings itself, so only it can notice that a machine is gone.
    connectionPool:
      tcp:
        connectTimeout: 3s
        tcpKeepalive: {time: 5s, interval: 1s, probes: 3}
{{- end }}
{{- range without $services (print .Release.Name "-node") }}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata:
  {{- include "helixflow.metadata" (list $ .) | nindent 2 }}
spec:
  hosts: [{{ . }}.{{ $domain }}]
  http:
    # By default a sidecar repeats a call that ends with UNAVAILABLE, which may have had its effect.
    - match: [{port: 7100}]
      route: [{destination: {host: {{ . }}.{{ $domain }}, port: {number: 7100}}}]
      retries: {attempts: 0}
    {{- if eq . $.Release.Name }}
    - match: [{port: 8000}]
      route: [{destination: {host: {{ . }}.{{ $domain }}, port: {number: 8000}}}]
    {{- end }}
{{- end }}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata:
  {{- include "helixflow.metadata" (list . (print .Release.Name "-coordinator")) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "helixflow.selector" (list . "coordinator") | nindent 6 }}
  action: ALLOW
  rules:
    - from: [{source: {principals: [{{ $coordinator }}]}}]
      to: [{operation: {ports: ["7200"]}}]
    - from: [{source: {principals: [{{ $coordinator }}]}}]
      to:
        - operation:
            ports: ["7100"]
            paths:
              {{- toYaml $paths.coordinator | nindent 14 }}
    - from: [{source: {principals: [{{ $node }}]}}]
      to:
        - operation:
            ports: ["7100"]
            paths:
              {{- toYaml $paths.node | nindent 14 }}
    {{- if .Values.deployments }}
    - from: [{source: {principals: [{{ $accounts }}-deployer]}}]
      to: [{operation: {ports: ["7100"], paths: [/helixflow.v1.DeploymentService/*]}}]
    {{- end }}
    {{- with concat $istio.clients $istio.operators }}
    - from: [{source: {principals: {{ toJson . }}}}]
      to:
        - operation:
            ports: ["7100"]
            paths:
              {{- toYaml $paths.client | nindent 14 }}
        - operation:
            ports: ["8000"]
            paths: [/, /health, /page/*, /console/*, /openapi.json, /v1/*, /v2/rerank, /rerank, /tokenize, /detokenize]
            notPaths: [/v1/status*]
    {{- end }}
    {{- with $istio.operators }}
    - from: [{source: {principals: {{ toJson . }}}}]
      to:
        - operation:
            ports: ["7100"]
            paths:
              {{- toYaml $paths.operator | nindent 14 }}
        - operation:
            ports: ["8000"]
            paths: [/v1/status]
    {{- end }}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata:
  {{- include "helixflow.metadata" (list . (print .Release.Name "-node")) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "helixflow.selector" (list . "node") | nindent 6 }}
  action: ALLOW
  rules:
    - from: [{source: {principals: [{{ $coordinator }}, {{ $node }}]}}]
      to: [{operation: {ports: ["7400"]}}]
{{- end }}
