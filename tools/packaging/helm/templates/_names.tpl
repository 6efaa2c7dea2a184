{{/* Names, labels and addresses. A template with several arguments takes a list, the root first. */}}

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

{{- define "tandem.backupClaim" -}}
{{- .Values.backup.existingClaim | default (printf "%s-backup" (include "tandem.fullname" .)) -}}
{{- end }}

{{/* Arguments: the component. */}}
{{- define "tandem.selector" -}}
app.kubernetes.io/name: tandem
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The metadata of an object. Arguments: the component, and the suffix of the name. */}}
{{- define "tandem.metadata" -}}
{{- $root := first . -}}
name: {{ include "tandem.fullname" $root }}-{{ last . }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "tandem.selector" (initial .) | nindent 2 }}
  app.kubernetes.io/version: {{ $root.Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ $root.Release.Service }}
  helm.sh/chart: {{ $root.Chart.Name }}-{{ $root.Chart.Version | replace "+" "_" }}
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

{{- define "tandem.wildcard" -}}
{{ ternary "[::]" "0.0.0.0" (eq .Values.ipFamily "IPv6") }}
{{- end }}

{{/* The value of TANDEM_ENDPOINTS. The name resolves to all metaservers. */}}
{{- define "tandem.endpoints" -}}
{{ include "tandem.serviceHost" (list . "meta") }}:4701
{{- end }}
