{{/* The parts of cluster.toml. JSON's strings, numbers and arrays are also valid TOML. */}}

{{- define "tandem.tomlKeys" -}}
{{- range $key, $value := . }}
{{- /* YAML reads an unquoted `off` as false. */}}
{{- $isOff := and (eq $key "slow_request") (eq (toJson $value) "false") }}
{{ $key }} = {{ ternary "off" $value $isOff | toJson }}
{{- end }}
{{- end }}

{{/* The release's cluster.toml before this upgrade. `lookup` finds nothing under `helm template`. */}}
{{- define "tandem.liveConfig" -}}
{{- $name := include "tandem.fullname" . }}
{{- $live := lookup "v1" "ConfigMap" .Release.Namespace (print $name "-cluster") }}
{{- $live = $live | default (lookup "v1" "ConfigMap" .Release.Namespace (print $name "-config")) }}
{{- dig "data" "cluster.toml" "" $live }}
{{- end }}

{{/* `store` in [meta]. */}}
{{- define "tandem.store" -}}
{{- $meta := .Values.meta }}
{{- if $meta.store }}{{ $meta.store }}
{{- else if $meta.etcd.endpoints }}etcd
{{- else if eq (int $meta.count) 1 }}file
{{- else }}majority
{{- end }}
{{- end }}

{{/* The keys that a process reads at startup. A change restarts the pods. */}}
{{- define "tandem.startupConfig" -}}
[cluster]
name = {{ include "tandem.clusterName" . | toJson }}
{{- include "tandem.tomlKeys" (omit .Values.cluster "name") }}
{{- $limits := .Values.limits }}
{{- /* A release that was installed without a [limits] section keeps the built-in limits. */}}
{{- if and (not $limits) (contains "[limits]" (include "tandem.liveConfig" . | default "[limits]")) }}
{{- $limits = dict "key_bytes_max" "63KiB" "value_bytes_max" "64MiB" "inline_bytes_max" "1MiB" }}
{{- end }}
{{- with $limits }}

[limits]
{{- include "tandem.tomlKeys" . }}
{{- end }}
{{- end }}

{{/* Arguments: the metaserver's ID. */}}
{{- define "tandem.metaKeys" -}}
{{- $any := include "tandem.wildcard" (first .) -}}
{{- $host := include "tandem.podHost" (list (first .) "meta" (last .)) -}}
listen = "{{ $any }}:4700"
advertise = "{{ $host }}:4700"
client_listen = "{{ $any }}:4701"
client_advertise = "{{ $host }}:4701"
state = "/var/lib/tandem/state"
{{- end }}

{{/* A change restarts only the metaservers. */}}
{{- define "tandem.metaConfig" -}}
[meta]
{{ include "tandem.metaKeys" (list . 1) }}
store = {{ include "tandem.store" . | toJson }}
{{- $etcd := .Values.meta.etcd }}
{{- if $etcd.endpoints }}

[etcd]
{{- include "tandem.tomlKeys" (pick $etcd "endpoints" "prefix") }}
{{- with $etcd.user }}
user = {{ toJson . }}
{{- end }}
{{- range $setting, $key := $etcd.secretKeys }}
{{- if $key }}
{{ $setting }} = "etcd/{{ $setting }}"
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* The sections that running processes reload. */}}
{{- define "tandem.reloadedConfig" -}}
{{- range $id := untilStep 2 (int (add1 .Values.meta.count)) 1 }}

[[standby]]
id = {{ $id }}
{{ include "tandem.metaKeys" (list $ $id) }}
{{- end }}
{{- range $index := until (int .Values.server.count) }}
{{- $listen := list }}
{{- $advertise := list }}
{{- range $worker := until (int $.Values.server.workers) }}
{{- $port := add 4702 $worker }}
{{- $listen = append $listen (printf "%s:%d" (include "tandem.wildcard" $) $port) }}
{{- $advertise = append $advertise (printf "%s:%d" (include "tandem.podHost" (list $ "server" (add1 $index))) $port) }}
{{- end }}

[[server]]
id = {{ add1 $index }}
workers = {{ toJson $listen }}
advertise = {{ toJson $advertise }}
state = "/var/lib/tandem/state"
{{- with $.Values.server.memoryCapacity }}
memory_capacity = {{ toJson . }}
{{- end }}
{{- if lt $index (len $.Values.server.zones) }}
{{- with index $.Values.server.zones $index }}
zone = {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}
{{- range include "tandem.clients" . | fromJsonArray }}

[[client]]
name = {{ toJson . }}
{{- end }}
{{- range .Values.admins }}

[[admin]]
name = {{ toJson . }}
{{- end }}
{{- range $name, $rules := .Values.access }}

[access.{{ toJson $name }}]
{{- include "tandem.tomlKeys" $rules }}
{{- end }}
{{- range $name, $options := .Values.namespaces }}

[[namespace]]
name = {{ toJson $name }}
password_file = "passwords/{{ $name }}"
{{- include "tandem.tomlKeys" (omit $options "existingSecret") }}
{{- end }}
{{- with .Values.extraConfig }}

{{ trim . }}
{{- end }}
{{- end }}

{{- define "tandem.config" -}}
{{ include "tandem.startupConfig" . }}

{{ include "tandem.metaConfig" . }}
{{- include "tandem.reloadedConfig" . }}
{{- end }}

{{/*
A hook's own copy of cluster.toml, because the release's ConfigMap is outdated before an upgrade, and
a kubelet may still cache it afterwards. Arguments: the hook's component, and its events.
*/}}
{{- define "tandem.hookConfig" -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "tandem.metadata" (list (first .) (index . 1) (index . 1)) | nindent 2 }}
  annotations:
    helm.sh/hook: {{ last . }}
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data:
  cluster.toml: |
    {{- include "tandem.config" (first .) | nindent 4 }}
{{- end }}
