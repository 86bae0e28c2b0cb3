{{- if .Values.alertRules.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "shoal.name" . }}
  labels:
    {{- merge (include "shoal.selector" . | fromYaml) .Values.alertRules.labels | toYaml | nindent 4 }}
spec:
  groups:
    {{- $file := .Files.Get "prometheus-alerts.yml" | fromYaml }}
    {{- required "the chart's link to conf/prometheus-alerts.yml is broken" $file.groups | toYaml | nindent 4 }}
{{- end }}
