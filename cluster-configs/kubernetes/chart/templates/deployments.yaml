{{- if .Values.deployments }}
{{- $name := print .Release.Name "-deployer" }}
{{- $provider := .Values.identity.provider }}
{{- $file := toYaml (dict "deployments" .Values.deployments) }}
{{- $endpoint := print "--endpoint=" (include "helixflow.addresses" . | fromJsonArray | join ",") }}
{{- $apply := list "apply" "--file=/etc/helixflow/deployments.yaml" $endpoint }}
{{- $apply = concat $apply (ternary (list "--identity=/tmp/identity.pem") list (ne $provider "istio")) }}
{{- $apply = concat $apply (ternary (list "--prune") list .Values.apply.prune) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "helixflow.metadata" (list . $name) | nindent 2 }}
---
# It is no hook, so that Argo CD notices a change of it.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "helixflow.metadata" (list . $name) | nindent 2 }}
data:
  deployments.yaml: |
    {{- $file | nindent 4 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "helixflow.metadata" (list . $name) | nindent 2 }}
  annotations:
    # Argo CD runs these as PostSync.
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  # The dry run is repeated until coordinators and nodes run. The change is not, since that would roll a broken version out again.
  backoffLimit: 8
  # `helm uninstall` leaves hooks behind. A day is enough to read the log.
  ttlSecondsAfterFinished: 86400
  podFailurePolicy:
    rules:
      - action: FailJob
        onExitCodes: {containerName: deployer, operator: In, values: [1]}
  template:
    metadata:
      {{- include "helixflow.podMetadata" (list . "deployer" "" $file) | nindent 6 }}
    spec:
      {{- include "helixflow.podSpec" (list . "deployer") | nindent 6 }}
      restartPolicy: Never
      securityContext: {fsGroup: 65532, fsGroupChangePolicy: OnRootMismatch}
      {{- with .Values.coordinators.nodeSelector }}
      nodeSelector: {{ toJson . }}
      {{- end }}
      {{- with .Values.coordinators.tolerations }}
      tolerations: {{ toJson . }}
      {{- end }}
      initContainers:
        {{- if eq $provider "built-in" }}
        - name: identity
          command: [helixflow]
          args: [certificate, enroll, --name=helm, {{ quote $endpoint }}, --secret-file=/run/helixflow/operator, --output=/tmp/identity.pem]
          {{- include "helixflow.deployerContainer" . | nindent 10 }}
        {{- else if eq $provider "cert-manager" }}
        - name: identity
          command: [sh, -c]
          args: ["umask 077 && cd /run/helixflow && cat tls.crt tls.key ca.crt > /tmp/identity.pem"]
          {{- include "helixflow.deployerContainer" . | nindent 10 }}
        {{- end }}
        - name: dry-run
          command: [helixflow]
          args: {{ append $apply "--dry-run" | toJson }}
          {{- include "helixflow.deployerContainer" . | nindent 10 }}
      containers:
        - name: deployer
          command: [helixflow]
          args: {{ concat $apply (ternary (list "--wait") list .Values.apply.wait) | toJson }}
          {{- include "helixflow.deployerContainer" . | nindent 10 }}
      volumes:
        - {name: config, configMap: {name: {{ $name }}}}
        - {name: data, emptyDir: {}}
        - {name: tmp, emptyDir: {}}
        {{- if eq $provider "built-in" }}
        - {{ include "helixflow.enrollmentVolume" (list . "operator") | indent 10 | trim }}
        {{- else if eq $provider "cert-manager" }}
        - {name: certificates, secret: {secretName: {{ $name }}, defaultMode: 0440}}
        {{- end }}
        {{- with .Values.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}

{{- define "helixflow.deployerContainer" -}}
image: {{ include "helixflow.image" . | quote }}
env:
  {{- include "helixflow.env" (list . dict list) | nindent 2 }}
resources: {requests: {cpu: 100m, memory: 256Mi}}
securityContext:
  {{- include "helixflow.unprivileged" . | nindent 2 }}
volumeMounts:
  {{- include "helixflow.volumeMounts" (list . dict (include "helixflow.enrollmentMounts" . | fromYamlArray)) | nindent 2 }}
{{- end }}
