{{- if eq .Values.identity.provider "cert-manager" }}
{{- $issuer := .Values.identity.certManager.issuerRef }}
{{- if not $issuer.name }}
{{- $authority := print .Release.Name "-authority" }}
{{- $issuer = dict "name" $authority "kind" "Issuer" }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "helixflow.metadata" (list . (print .Release.Name "-self-signed")) | nindent 2 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "helixflow.metadata" (list . $authority) | nindent 2 }}
spec:
  isCA: true
  commonName: {{ quote .Values.cluster }}
  secretName: {{ $authority }}
  duration: 87600h
  # With the same key, certificates from before and after a renewal of the CA accept each other.
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
  issuerRef: {name: {{ .Release.Name }}-self-signed, kind: Issuer}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "helixflow.metadata" (list . $authority) | nindent 2 }}
spec:
  ca: {secretName: {{ $authority }}}
{{- end }}

{{- $region := printf "region/%s" .Values.region }}
{{- $names := include "helixflow.serviceNames" (list . .Values.identity.certManager.dnsNames) | fromJsonArray }}
{{- /* The pods of a DaemonSet cannot have a Secret each, so the nodes of a region share a certificate. */}}
{{- $holders := list (dict "name" (print .Release.Name "-node") "path" (print $region "/node/any")) }}
{{- range $ordinal, $id := .Values.coordinators.ids }}
{{- $name := printf "%s-%d" (include "helixflow.coordinators" $) $ordinal }}
{{- $hosts := append $names (include "helixflow.host" (list $ $ordinal)) }}
{{- $holders = append $holders (dict "name" $name "path" (printf "%s/coordinator/%d" $region (int $id)) "hosts" $hosts) }}
{{- end }}
{{- range .Values.identity.certManager.operators }}
{{- $holders = append $holders (dict "name" (print $.Release.Name "-operator-" .) "path" (print "operator/" .)) }}
{{- end }}
{{- if .Values.deployments }}
{{- $holders = append $holders (dict "name" (print .Release.Name "-deployer") "path" "operator/helm") }}
{{- end }}
{{- range $holders }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "helixflow.metadata" (list $ .name) | nindent 2 }}
spec:
  secretName: {{ .name }}
  subject:
    organizations: [{{ quote $.Values.cluster }}]
  uris: ["spiffe://{{ $.Values.cluster }}/{{ .path }}"]
  {{- with .hosts }}
  dnsNames: {{ toJson . }}
  {{- end }}
  usages: [digital signature, server auth, client auth]
  duration: {{ $.Values.identity.hours }}h
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  issuerRef: {{ toJson $issuer }}
{{- end }}
{{- end }}
