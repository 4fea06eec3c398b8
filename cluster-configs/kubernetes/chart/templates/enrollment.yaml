{{- /* The secrets for which the built-in CA issues certificates. An upgrade keeps them, and Helm draws new ones if they were deleted. */ -}}
{{- if and (eq .Values.identity.provider "built-in") (not (dig "builtIn" "secretName" "" .Values.identity)) }}
{{- $name := include "helixflow.enrollmentSecret" . }}
{{- $known := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "helixflow.metadata" (list . $name) | nindent 2 }}
data:
  {{- range list "coordinator" "node" "operator" }}
  {{ . }}: {{ get $known . | default (randAlphaNum 48 | b64enc) | quote }}
  {{- end }}
{{- end }}
