{{/* What the chart reads from existing Secrets. `lookup` finds nothing under `helm template`. */}}

{{/* The password in a Secret, or else a new one. Arguments: the Secret's name, and a new password's prefix. */}}
{{- define "tandem.password" -}}
{{- $secret := lookup "v1" "Secret" (first .).Release.Namespace (index . 1) }}
{{- dig "data" "password" "" $secret | b64dec | trim | default (print (last .) (randAlphaNum 32)) }}
{{- end }}

{{/* Empty if the pods have to wait until the operator creates the certificates. */}}
{{- define "tandem.hasCertificates" -}}
{{- if or .Values.certificates.certManager.enabled (lookup "v1" "Secret" .Release.Namespace (include "tandem.secretName" .)) }}true{{ end }}
{{- end }}
