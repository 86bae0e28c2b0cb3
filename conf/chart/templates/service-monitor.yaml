{{- if .Values.serviceMonitor.enabled }}
{{- $name := include "shoal.name" . }}
{{- $monitor := .Values.serviceMonitor }}
{{- $login := $monitor.existingSecret | default (printf "%s-monitor" $name) | quote }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels:
    {{- merge (include "shoal.selector" . | fromYaml) $monitor.labels | toYaml | nindent 4 }}
spec:
  # This service also lists the pods that are not ready.
  selector:
    matchLabels:
      {{- include "shoal.selector" . | nindent 6 }}
      app.kubernetes.io/component: nodes
  endpoints:
    - port: admin
      interval: {{ quote $monitor.interval }}
      basicAuth:
        username: {name: {{ $login }}, key: username}
        password: {name: {{ $login }}, key: password}
      {{- if .Values.tls.enabled }}
      scheme: https
      tlsConfig:
        serverName: {{ $monitor.serverName | default (printf "%s.%s.svc" $name .Release.Namespace) | quote }}
        ca:
          secret: {name: {{ include "shoal.tlsSecret" . }}, key: ca.crt}
        {{- if .Values.tls.authClients }}
        cert:
          secret: {name: {{ include "shoal.tlsSecret" . }}, key: tls.crt}
        keySecret: {name: {{ include "shoal.tlsSecret" . }}, key: tls.key}
        {{- end }}
      {{- end }}
      relabelings:
        # The alert rules expect one job for each cluster, whose name begins with "shoal".
        - {action: replace, targetLabel: job, replacement: shoal/{{ .Release.Namespace }}/{{ $name }}}
        # A pod keeps its name when it restarts, but not its address.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- if not $monitor.existingSecret }}
{{- $passwords := (get .Values.users $monitor.user | default dict).passwords }}
{{- if not $passwords }}
{{- fail (printf "give users.%s a password and the rule +info, or set serviceMonitor.existingSecret" $monitor.user) }}
{{- else }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $login }}
  labels:
    {{- include "shoal.selector" . | nindent 4 }}
type: kubernetes.io/basic-auth
data:
  username: {{ b64enc $monitor.user | quote }}
  password: {{ first $passwords | b64enc | quote }}
{{- end }}
{{- end }}
{{- end }}
