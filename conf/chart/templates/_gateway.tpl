{{- define "shoal.gatewayName" -}}
{{ include "shoal.name" . }}-gateway
{{- end }}

{{/* The label of pods that have a gateway. The network policy admits them to the cluster port. */}}
{{- define "shoal.gatewayLabel" -}}
shoal-gateway: {{ include "shoal.name" . }}
{{- end }}

{{/* The configuration file of gateways. Users and caches come from the cluster. */}}
{{- define "shoal.gatewayConfig" -}}
{{- $directives := pick (include "shoal.arguments" . | fromYaml) "join" "tls-cert-file" "tls-key-file" "tls-ca-cert-file" "tls-cluster" "tls-auth-clients" -}}
{{- $_ := set $directives "gateway" true -}}
{{- $_ = set $directives "cluster-secret" (.Values.clusterSecret | default nil) -}}
{{- $_ = set $directives "cluster-secret-previous" (.Values.previousClusterSecret | default nil) -}}
{{- $_ = set $directives "tls-auto-reload-interval" (ternary 60 nil .Values.tls.enabled) -}}
{{- range $name := keys .Values.gateway.config -}}
  {{- if hasKey $directives $name }}{{ fail (printf "remove gateway.config.%s: the chart sets it" $name) }}{{ end -}}
{{- end -}}
{{- $inherited := pick .Values.config "sentinel-port" "cluster-client-port" "state-server-port" "log-format" "log-timestamp-format" -}}
{{- include "shoal.directives" (mergeOverwrite $inherited .Values.gateway.config) | trim }}
{{- include "shoal.directives" $directives }}
{{ end }}

{{/* What the container of a gateway has in any pod. The argument is a list of the chart's context, and further arguments. */}}
{{- define "shoal.gatewayContainer" -}}
{{- $args := last . -}}
{{- with first . -}}
name: shoal-gateway
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
args:
  - --include=/etc/shoal-config/shoal.conf
  {{- if .Values.existingSecret }}
  - --include=/etc/shoal-secrets/secrets.conf
  {{- end }}
  - --availability-zone=$(ZONE)
  {{- toYaml $args | nindent 2 }}
env:
  - name: ZONE
    valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
resources:
  {{- toYaml .Values.gateway.resources | nindent 2 }}
securityContext:
  {{- pick .Values.podSecurityContext "runAsNonRoot" "runAsUser" "runAsGroup" "seccompProfile" | toYaml | nindent 2 }}
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
volumeMounts:
  - {name: shoal-config, mountPath: /etc/shoal-config, readOnly: true}
  {{- if .Values.existingSecret }}
  - {name: shoal-secrets, mountPath: /etc/shoal-secrets, readOnly: true}
  {{- end }}
  {{- if .Values.tls.enabled }}
  - {name: shoal-tls, mountPath: /etc/shoal-tls, readOnly: true}
  {{- end }}
{{- end }}
{{- end }}

{{- define "shoal.gatewayVolumes" -}}
- name: shoal-config
  secret: {secretName: {{ include "shoal.gatewayName" . }}}
{{- with .Values.existingSecret }}
- name: shoal-secrets
  secret: {secretName: {{ quote . }}}
{{- end }}
{{- if .Values.tls.enabled }}
- name: shoal-tls
  secret: {secretName: {{ include "shoal.tlsSecret" . }}}
{{- end }}
{{- end }}

{{/*
What a pod template needs for a gateway of its own. An init container that is always restarted starts before the application,
and stops after it.
*/}}
{{- define "shoal.sidecar" -}}
metadata:
  labels:
    {{- include "shoal.gatewayLabel" . | nindent 4 }}
spec:
  initContainers:
    - {{ include "shoal.gatewayContainer" (list . (list "--bind=127.0.0.1 -::1" "--admin-port=0")) | indent 6 | trim }}
      restartPolicy: Always
      startupProbe:
        exec: {command: [shoal, health]}
        timeoutSeconds: 5
        periodSeconds: 1
        failureThreshold: 600
  volumes:
    {{- include "shoal.gatewayVolumes" . | nindent 4 }}
{{- end }}
