{{/* A value as text. YAML reads yes and no as switches, and templates would print a large number with an exponent. */}}
{{- define "shoal.text" -}}
{{- if kindIs "bool" . }}{{ ternary "yes" "no" . }}{{ else if kindIs "string" . }}{{ . }}{{ else }}{{ toJson . }}{{ end -}}
{{- end }}

{{/* A value as one word of a configuration file. */}}
{{- define "shoal.word" -}}
{{- $text := include "shoal.text" . -}}
{{- if regexMatch "^[A-Za-z0-9_.,:/@%*&~+=-]+$" $text -}}
{{ $text }}
{{- else -}}
{{- $text = $text | replace "\\" "\\\\" | replace "\"" "\\\"" | replace "\n" "\\n" | replace "\r" "\\r" -}}
{{- /* YAML takes the first two for ends of lines, and Helm removes "<no value>" from its output. */ -}}
"{{ $text | replace "\u2028" "\\xe2\\x80\\xa8" | replace "\u2029" "\\xe2\\x80\\xa9" | replace "<" "\\x3c" }}"
{{- end -}}
{{- end }}

{{/* The lines for a map of directives. */}}
{{- define "shoal.directives" -}}
{{- range $name, $value := . }}
{{- if not (kindIs "invalid" $value) }}
{{ $name }}{{ range ternary $value (list $value) (kindIs "slice" $value) }} {{ include "shoal.word" . }}{{ end }}
{{- end }}
{{- end }}
{{- end }}

{{/* The lines for all users. Nodes need only the digests of passwords. */}}
{{- define "shoal.users" -}}
{{- $users := deepCopy .Values.users -}}
{{- if and .Values.passwords $users.default -}}
  {{- fail "set either passwords or users.default" -}}
{{- else if .Values.passwords -}}
  {{- $_ := set $users "default" (dict "passwords" .Values.passwords "rules" "~* &* +@all") -}}
{{- else if not (or $users.default .Values.existingSecret) -}}
  {{- fail "set passwords, users.default or existingSecret: otherwise anybody could use the cache" -}}
{{- end -}}
{{- range $name, $user := $users }}
{{- if $user }}
{{- $rules := $user.rules }}
{{- if kindIs "string" $rules }}{{ $rules = regexSplit "\\s+" $rules -1 | compact }}{{ end }}
user {{ include "shoal.word" $name }} on
  {{- range $user.passwords }} #{{ sha256sum . }}{{ end }}
  {{- range $rules }} {{ include "shoal.word" . }}{{ end }}
{{- end }}
{{- end }}
{{- end }}

{{/*
The directives that depend on a pod's ports and mounts, as a map. They are arguments, as a container that restarts during an
upgrade gets the new file before its pod is replaced.
*/}}
{{- define "shoal.arguments" -}}
{{- $name := include "shoal.name" . -}}
{{- $ports := include "shoal.ports" . | fromYaml -}}
join: {{- range until 3 }} {{ $name }}-{{ . }}.{{ $name }}-nodes:{{ $ports.resp | default 6380 }}@16379{{ end }}
cluster-announce-ip: $(POD_IP)
availability-zone: $(ZONE)
port: {{ $ports.resp | default 0 }}
memcached-port: {{ $ports.memcached | default 0 }}
admin-port: 9121
cluster-port: 16379
{{- if .Values.tls.enabled }}
tls-port: {{ index $ports "resp-tls" }}
memcached-tls-port: {{ index $ports "memcached-tls" }}
tls-cert-file: /etc/shoal-tls/tls.crt
tls-key-file: /etc/shoal-tls/tls.key
tls-ca-cert-file: /etc/shoal-tls/ca.crt
tls-cluster: {{ .Values.tls.cluster }}
tls-auth-clients: {{ .Values.tls.authClients }}
{{- end }}
{{- end }}

{{/* The configuration file. Pods restart when it changes, so nothing in it depends on `replicas`. */}}
{{- define "shoal.config" -}}
{{- if not (or .Values.clusterSecret .Values.existingSecret) -}}
  {{- fail "set clusterSecret or existingSecret: nodes on different machines need a secret to join" -}}
{{- end -}}
{{- if and (hasSuffix "%" (toString .Values.config.maxmemory)) (not ((.Values.resources).limits).memory) -}}
  {{- fail "set resources.limits.memory, or config.maxmemory in bytes: it would be a share of the whole machine" -}}
{{- end -}}
{{- $own := dict
  "cluster-secret" (.Values.clusterSecret | default nil)
  "cluster-secret-previous" (.Values.previousClusterSecret | default nil)
  "appendonly" .Values.persistence.appendonly
  "save" (.Values.persistence.save | default (ternary nil "" .Values.persistence.appendonly))
-}}
{{- $arguments := include "shoal.arguments" . | fromYaml -}}
{{- range concat (keys $own $arguments) (list "dir" "tls-port" "cache" "cache-port-offset" "user" "requirepass") -}}
  {{- if hasKey $.Values.config . }}{{ fail (printf "remove config.%s: the chart sets it, see values.yaml" .) }}{{ end -}}
{{- end -}}

{{- include "shoal.directives" $own | trim }}
{{- if .Values.tls.enabled }}
tls-auto-reload-interval 60
{{- end }}
{{- include "shoal.directives" .Values.config }}
{{- range $cache, $settings := .Values.caches }}
{{- if $settings }}
cache {{ $cache }}
  {{- range $setting, $value := $settings }} {{ printf "%s=%s" $setting (include "shoal.text" $value) | include "shoal.word" }}{{ end }}
{{- end }}
{{- end }}
{{- include "shoal.users" . }}
{{ end }}

{{/* The files of the chart's own Secret for TLS; empty if there is none. */}}
{{- define "shoal.tlsFiles" -}}
{{- with .Values.tls -}}
{{- if and .enabled (not .existingSecret) -}}
{{- if not (and .certificate .key .authority) -}}
  {{- fail "set tls.existingSecret, or tls.certificate, tls.key and tls.authority" -}}
{{- end -}}
{{- dict "tls.crt" (b64enc .certificate) "tls.key" (b64enc .key) "ca.crt" (b64enc .authority) | toYaml -}}
{{- end -}}
{{- end -}}
{{- end }}
