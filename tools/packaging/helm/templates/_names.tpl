{{/*
Names, labels and addresses. A template with several arguments takes a list, the root first.

`helm upgrade --reuse-values` ignores this chart's values.yaml. So all templates must accept the
absence of a value that an earlier version lacks, as `(.Values.archive).enabled` does.
*/}}

{{/* At most 40 characters, because the names of StatefulSets and CronJobs are limited to 52. */}}
{{- define "tandem.fullname" -}}
{{- $name := ternary .Release.Name (printf "%s-tandem" .Release.Name) (contains "tandem" .Release.Name) -}}
{{- .Values.fullnameOverride | default $name | replace "." "-" | trunc 40 | trimSuffix "-" -}}
{{- end }}

{{- define "tandem.clusterName" -}}
{{- .Values.cluster.name | default (trunc 48 .Release.Name) -}}
{{- end }}

{{- define "tandem.secretName" -}}
{{- .Values.certificates.secretName | default (printf "%s-certs" (include "tandem.fullname" .)) -}}
{{- end }}

{{/* Arguments: backup or archive. */}}
{{- define "tandem.claimName" -}}
{{- $root := first . -}}
{{- (get $root.Values (last .)).existingClaim | default (printf "%s-%s" (include "tandem.fullname" $root) (last .)) -}}
{{- end }}

{{/* Empty for the namespace's default account. */}}
{{- define "tandem.serviceAccountName" -}}
{{- $account := .Values.serviceAccount | default dict -}}
{{- $account.name | default (ternary (include "tandem.fullname" .) "" (not (empty $account.create))) -}}
{{- end }}

{{/* Applies global.imageRegistry. Arguments: an image reference. */}}
{{- define "tandem.inRegistry" -}}
{{- with ((first .).Values.global).imageRegistry -}}
{{ trimSuffix "/" . }}/{{ regexReplaceAll "^([^/]*[.:][^/]*|localhost)/" (last $) "" }}
{{- else -}}
{{ last . }}
{{- end -}}
{{- end }}

{{- define "tandem.image" -}}
{{- $image := .Values.image -}}
{{ include "tandem.inRegistry" (list . $image.repository) }}
{{- if $image.digest }}@{{ $image.digest }}{{ else }}:{{ $image.tag | default .Chart.AppVersion }}{{ end }}
{{- end }}

{{/* Arguments: the component. */}}
{{- define "tandem.selector" -}}
app.kubernetes.io/name: tandem
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The labels of an object. Arguments: the component. */}}
{{- define "tandem.labels" -}}
{{- $root := first . }}
{{- $labels := include "tandem.selector" . | fromYaml }}
{{- $_ := set $labels "app.kubernetes.io/version" $root.Chart.AppVersion }}
{{- $_ = set $labels "app.kubernetes.io/managed-by" $root.Release.Service }}
{{- $_ = set $labels "helm.sh/chart" (printf "%s-%s" $root.Chart.Name $root.Chart.Version | replace "+" "_") }}
{{- merge $labels ($root.Values.commonLabels | default dict) | toYaml }}
{{- end }}

{{/* The metadata of an object. Arguments: the component, and the suffix of the name. */}}
{{- define "tandem.metadata" -}}
{{- $root := first . -}}
name: {{ include "tandem.fullname" $root }}-{{ last . }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "tandem.labels" (initial .) | nindent 2 }}
{{- end }}

{{/* The DNS name of a headless service. Arguments: meta or server. */}}
{{- define "tandem.serviceHost" -}}
{{- $root := first . -}}
{{ include "tandem.fullname" $root }}-{{ last . }}.{{ $root.Release.Namespace }}.svc.{{ $root.Values.clusterDomain }}
{{- end }}

{{/* The DNS name of a pod. Arguments: meta or server, and the ID. */}}
{{- define "tandem.podHost" -}}
{{ include "tandem.fullname" (first .) }}-{{ index . 1 }}-{{ last . }}.{{ include "tandem.serviceHost" (initial .) }}
{{- end }}

{{/* The names in the sidecars' certificate, as JSON. The first one also names its file. */}}
{{- define "tandem.sidecarHosts" -}}
{{- $service := printf "%s-redis" (include "tandem.fullname" .) }}
{{- $hosts := list (include "tandem.serviceHost" (list . "redis")) (print "*." (include "tandem.serviceHost" (list . "sidecar"))) }}
{{- $short := list $service (print $service "." .Release.Namespace) (print $service "." .Release.Namespace ".svc") }}
{{- concat $hosts $short (.Values.sidecars.extraHosts | default list) | toJson }}
{{- end }}

{{/* The names of all clients, as JSON. */}}
{{- define "tandem.clients" -}}
{{- concat .Values.clients ((.Values.sidecars).enabled | empty | ternary list (list "node-sidecar")) | uniq | toJson }}
{{- end }}

{{- define "tandem.wildcard" -}}
{{ ternary "[::]" "0.0.0.0" (eq .Values.ipFamily "IPv6") }}
{{- end }}

{{/* The value of TANDEM_ENDPOINTS. It lists all metaservers. */}}
{{- define "tandem.endpoints" -}}
{{- range $index := until (int .Values.meta.count) }}
{{- if $index }},{{ end }}{{ include "tandem.podHost" (list $ "meta" (add1 $index)) }}:4701
{{- end }}
{{- end }}
