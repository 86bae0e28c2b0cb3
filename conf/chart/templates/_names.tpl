{{/* The name of the StatefulSet and of the service for clients. */}}
{{- define "shoal.name" -}}
{{- $name := ternary .Release.Name (printf "%s-shoal" .Release.Name) (contains "shoal" .Release.Name) -}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,51}$" $name) -}}
{{- fail (printf "%s cannot name pods and services: begin with a letter, use no dots, and at most 52 characters" $name) -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{/* Kubernetes refuses to change the selector of a StatefulSet, so this must stay as it is. */}}
{{- define "shoal.selector" -}}
app.kubernetes.io/name: {{ include "shoal.name" . }}
{{- end }}

{{- define "shoal.tlsSecret" -}}
{{ .Values.tls.existingSecret | default (printf "%s-tls" (include "shoal.name" .)) | quote }}
{{- end }}

{{/* The ports for clients, as a map from names to numbers. */}}
{{- define "shoal.ports" -}}
{{- $ports := dict -}}
{{- if or (not .Values.tls.enabled) .Values.tls.keepPlainPorts -}}
  {{- $ports = dict "resp" 6379 "memcached" 11211 -}}
{{- end -}}
{{- if .Values.tls.enabled -}}
  {{- $ports = merge $ports (dict "resp-tls" 6380 "memcached-tls" 11443) -}}
{{- end -}}
{{- range $name := list "sentinel" "cluster-client" "state-server" -}}
  {{- with get $.Values.config (printf "%s-port" $name) | int }}{{ $_ := set $ports $name . }}{{ end -}}
{{- end -}}
{{- range $cache := values .Values.caches | compact -}}
  {{- range $name, $setting := dict "resp" "port" "memcached" "memcached-port" "state-server" "state-server-port" -}}
    {{- with get $cache $setting | int }}{{ $_ := set $ports (printf "%s-%d" $name (int $cache.db)) . }}{{ end -}}
  {{- end -}}
{{- end -}}
{{- $all := concat (values $ports) (list 9121 16379) -}}
{{- if ne (len $all) (len (uniq $all)) -}}
  {{- fail (printf "a port is used twice: %s, and the nodes use 9121 and 16379" (toJson $ports)) -}}
{{- end -}}
{{- toYaml $ports -}}
{{- end }}

{{/* Those of them that the services have. */}}
{{- define "shoal.publishedPorts" -}}
{{- $ports := include "shoal.ports" . | fromYaml -}}
{{- range $name := keys $ports -}}
  {{- if and (hasPrefix "state-server" $name) (not $.Values.service.stateServer) }}{{ $_ := unset $ports $name }}{{ end -}}
{{- end -}}
{{- toYaml $ports -}}
{{- end }}
