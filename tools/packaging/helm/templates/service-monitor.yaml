{{- if (.Values.serviceMonitor).enabled }}
{{- $monitor := .Values.serviceMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "tandem.fullname" . }}
  namespace: {{ quote .Release.Namespace }}
  labels:
    {{- merge (dict) ($monitor.labels | default dict) (include "tandem.labels" (list . "monitoring") | fromYaml) | toYaml | nindent 4 }}
spec:
  # One job for all services, because the alerts group the processes by job.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- omit (include "tandem.selector" (list . "meta") | fromYaml) "app.kubernetes.io/component" | toYaml | nindent 6 }}
  endpoints:
    - port: http
      {{- with $monitor.interval }}
      interval: {{ quote . }}
      {{- end }}
{{- end }}
