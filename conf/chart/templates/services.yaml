apiVersion: v1
kind: Service
metadata:
  name: {{ include "shoal.name" . }}
  labels:
    {{- include "shoal.selector" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "shoal.selector" . | nindent 4 }}
  # By name, so that a new port leads only to the pods that have it already.
  ports:
    {{- range $name, $port := include "shoal.publishedPorts" . | fromYaml }}
    - {name: {{ $name }}, port: {{ $port }}, targetPort: {{ $name }}}
    {{- end }}
---
# Gives each pod a name, by which `join` finds its present address.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "shoal.name" . }}-nodes
  labels:
    {{- include "shoal.selector" . | nindent 4 }}
    app.kubernetes.io/component: nodes
spec:
  clusterIP: None
  # Nodes must find each other to become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "shoal.selector" . | nindent 4 }}
  ports:
    {{- range $name, $port := include "shoal.publishedPorts" . | fromYaml }}
    - {name: {{ $name }}, port: {{ $port }}}
    {{- end }}
    - {name: admin, port: 9121}
    - {name: cluster, port: 16379}
