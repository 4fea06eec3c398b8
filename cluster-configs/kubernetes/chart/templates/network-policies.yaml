{{- /* Outgoing connections are free: models, Sentry, Redis and the issuers of tokens may be anywhere. */ -}}
{{- if .Values.networkPolicy.enabled }}
{{- $policy := .Values.networkPolicy }}
{{- $pods := dict }}
{{- range list "coordinator" "node" "deployer" }}
{{- $_ := set $pods . (dict "matchLabels" (include "helixflow.selector" (list $ .) | fromYaml)) }}
{{- end }}
{{- $coordinators := prepend $policy.regions (dict "podSelector" $pods.coordinator) }}
{{- $members := prepend $coordinators (dict "podSelector" $pods.node) }}
{{- /* A mesh joins the Services of all regions into one, so a client's sidecar may call any of them. */}}
{{- $clients := concat $policy.clients (ternary $policy.regions list (eq .Values.identity.provider "istio")) }}
{{- $deployer := ternary list (list (dict "podSelector" $pods.deployer)) (empty .Values.deployments) }}
{{- $callers := dict
  "coordinator" (dict "7100" (concat $members $deployer $policy.clients) "7200" $coordinators "7300" $policy.monitoring "8000" $clients)
  "node" (dict "7400" $members "7500" $policy.monitoring) }}
{{- range $component, $ports := $callers }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "helixflow.metadata" (list $ (print $.Release.Name "-" $component)) | nindent 2 }}
spec:
  podSelector:
    {{- get $pods $component | toYaml | nindent 4 }}
  policyTypes: [Ingress]
  ingress:
    {{- range $port, $from := $ports }}
    {{- /* An empty list would admit everybody. */}}
    {{- if $from }}
    - ports: [{port: {{ $port }}}]
      from:
        {{- toYaml $from | nindent 8 }}
    {{- end }}
    {{- end }}
    {{- if and (eq $component "node") $.Values.nodes.multiNode }}
    - from:
        {{- toYaml (list (dict "podSelector" $pods.node)) | nindent 8 }}
    {{- end }}
{{- end }}
{{- end }}
