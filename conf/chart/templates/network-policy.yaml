{{- if (.Values.networkPolicy).enabled }}
{{- $groups := dict "clients" list "stateServer" list "admin" (list 9121) }}
{{- range $name, $port := include "shoal.ports" . | fromYaml }}
{{- $group := ternary "stateServer" "clients" (hasPrefix "state-server" $name) }}
{{- $_ := append (get $groups $group) $port | set $groups $group }}
{{- end }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "shoal.name" . }}
  labels:
    {{- include "shoal.selector" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "shoal.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # Nodes use each other's client ports, too.
    - from:
        - podSelector:
            matchLabels:
              {{- include "shoal.selector" . | nindent 14 }}
    {{- if or (.Values.gateway).sidecar (.Values.gateway).daemonSet }}
    - from:
        - podSelector:
            matchLabels:
              {{- include "shoal.gatewayLabel" . | nindent 14 }}
      ports:
        - port: 16379
    {{- end }}
    {{- include "shoal.admitted" (list . $groups) }}
{{- if (.Values.gateway).daemonSet }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "shoal.gatewayName" . }}
  labels:
    {{- include "shoal.selector" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: {{ include "shoal.gatewayName" . }}
  policyTypes: [Ingress]
  ingress:
    {{- include "shoal.admitted" (list . $groups) }}
{{- end }}
{{- end }}

{{- /* The rules for clients. The argument is a list of the chart's context, and the ports of each group. */}}
{{- define "shoal.admitted" }}
    {{- $values := (first .).Values }}
    {{- range $group, $ports := last . }}
    {{- $peers := get $values.networkPolicy $group }}
    {{- /* A rule without peers would admit everybody, and one without ports would open all. */}}
    {{- if and $peers $ports }}
    - from:
        {{- toYaml $peers | nindent 8 }}
      ports:
        {{- range $ports }}
        - port: {{ . }}
        {{- end }}
    {{- end }}
    {{- end }}
{{- end }}
