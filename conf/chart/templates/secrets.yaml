# Not a ConfigMap, as directives and caches may hold passwords.
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "shoal.name" . }}-config
  labels:
    {{- include "shoal.selector" . | nindent 4 }}
stringData:
  {{- dict "shoal.conf" (include "shoal.config" . | trim) | toYaml | nindent 2 }}
{{- with include "shoal.tlsFiles" . }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "shoal.tlsSecret" $ }}
  labels:
    {{- include "shoal.selector" $ | nindent 4 }}
type: kubernetes.io/tls
data:
  {{- . | nindent 2 }}
{{- end }}
