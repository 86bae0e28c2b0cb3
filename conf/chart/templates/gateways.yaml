{{- $name := include "shoal.gatewayName" . }}
{{- $gateway := .Values.gateway | default dict }}
{{- if or $gateway.sidecar $gateway.daemonSet }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels:
    {{- include "shoal.selector" . | nindent 4 }}
stringData:
  {{- dict "shoal.conf" (include "shoal.gatewayConfig" .) | toYaml | nindent 2 }}
{{- end }}
{{- if $gateway.sidecar }}
---
# A patch that adds a gateway to a Deployment or the like: see docs/kubernetes.md.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels:
    {{- include "shoal.selector" . | nindent 4 }}
data:
  sidecar: |
    spec:
      template:
        {{- include "shoal.sidecar" . | nindent 8 }}
{{- end }}
{{- if $gateway.daemonSet }}
{{- $args := list }}
{{- range $directive, $value := pick (include "shoal.arguments" . | fromYaml) "port" "memcached-port" "admin-port" "tls-port" "memcached-tls-port" }}
{{- $args = append $args (printf "--%s=%s" $directive (include "shoal.text" $value)) }}
{{- end }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "shoal.selector" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ $name }}
  # A machine's new gateway is ready before its old one stops.
  updateStrategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: {{ $name }}
        {{- include "shoal.gatewayLabel" . | nindent 8 }}
      annotations:
        checksum/files: {{ print (include "shoal.gatewayConfig" .) (include "shoal.tlsFiles" .) | sha256sum | quote }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- range $field, $value := dict "imagePullSecrets" .Values.imagePullSecrets "nodeSelector" $gateway.nodeSelector "tolerations" $gateway.tolerations }}
      {{- with $value }}
      {{- dict $field . | toYaml | nindent 6 }}
      {{- end }}
      {{- end }}
      containers:
        - {{ include "shoal.gatewayContainer" (list . $args) | indent 10 | trim }}
          ports:
            {{- range $kind, $port := include "shoal.ports" . | fromYaml }}
            - {name: {{ $kind }}, containerPort: {{ $port }}}
            {{- end }}
            - {name: admin, containerPort: 9121}
          livenessProbe:
            httpGet: {path: /health/live, port: admin}
            timeoutSeconds: 5
            periodSeconds: 10
            failureThreshold: 6
          # It stays in the service without its cluster, as its clients have no other.
          startupProbe:
            httpGet: {path: /health/ready, port: admin}
            timeoutSeconds: 2
            periodSeconds: 1
            failureThreshold: 600
      volumes:
        {{- include "shoal.gatewayVolumes" . | nindent 8 }}
---
# Leads each client to the gateway on its own machine.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    {{- include "shoal.selector" . | nindent 4 }}
spec:
  internalTrafficPolicy: Local
  selector:
    app.kubernetes.io/name: {{ $name }}
  ports:
    {{- range $kind, $port := include "shoal.publishedPorts" . | fromYaml }}
    - {name: {{ $kind }}, port: {{ $port }}, targetPort: {{ $kind }}}
    {{- end }}
{{- end }}
