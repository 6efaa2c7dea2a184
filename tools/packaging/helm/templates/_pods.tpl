{{/* The parts that the pod templates share. */}}

{{/* Arguments: the component's values. */}}
{{- define "tandem.podSettings" -}}
{{- $root := first . -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  {{- toYaml $root.Values.podSecurityContext | nindent 2 }}
{{- with $root.Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - {{ ternary (dict "name" .) . (kindIs "string" .) | toJson }}
  {{- end }}
{{- end }}
{{- range $key, $value := pick (last .) "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ toYaml (dict $key $value) }}
{{- end }}
{{- end }}
{{- end }}

{{/* A container of Tandem's image. Arguments: the component's values. */}}
{{- define "tandem.container" -}}
{{- $root := first . -}}
image: "{{ $root.Values.image.repository }}:{{ $root.Values.image.tag | default $root.Chart.AppVersion }}"
imagePullPolicy: {{ $root.Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  {{- toYaml $root.Values.securityContext | nindent 2 }}
{{- with (last .).resources }}
resources:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/*
The sources of a projected volume with certs/ca.pem, and the certificates and keys of the given
identities only. Arguments: file names without an extension, such as meta or client-app. All but the
first are optional.
*/}}
{{- define "tandem.credentials" -}}
{{- $root := first . }}
{{- $manager := $root.Values.certificates.certManager }}
{{- $bundle := and $manager.enabled $manager.trustBundle }}
{{- with $bundle }}
- configMap:
    name: {{ quote . }}
    items: [{key: ca.pem, path: certs/ca.pem}]
{{- end }}
{{- range $index, $stem := rest . }}
{{- $name := include "tandem.secretName" $root }}
{{- $keys := list "ca.pem" (print $stem ".pem") (print $stem ".key") }}
{{- if $manager.enabled }}
{{- $name = printf "%s-%s-tls" (include "tandem.fullname" $root) $stem }}
{{- $keys = list "ca.crt" "tls.crt" "tls.key" }}
{{- end }}
- secret:
    name: {{ quote $name }}
    optional: {{ gt $index 0 }}
    items:
      {{- if not (or $index $bundle) }}
      - {key: {{ index $keys 0 }}, path: certs/ca.pem}
      {{- end }}
      - {key: {{ index $keys 1 }}, path: certs/{{ $stem }}.pem}
      - {key: {{ index $keys 2 }}, path: certs/{{ $stem }}.key}
{{- end }}
{{- end }}

{{/* The variables of a client without cluster.toml. Arguments: its file name without an extension. */}}
{{- define "tandem.clientEnv" -}}
- {name: TANDEM_ENDPOINTS, value: {{ include "tandem.endpoints" (first .) | quote }}}
- {name: TANDEM_CACERT, value: /etc/tandem/certs/ca.pem}
- {name: TANDEM_CERT, value: /etc/tandem/certs/{{ last . }}.pem}
- {name: TANDEM_KEY, value: /etc/tandem/certs/{{ last . }}.key}
{{- end }}

{{/* The spec of a PersistentVolumeClaim, from a `storage` value. */}}
{{- define "tandem.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .storageClassName }}
storageClassName: {{ quote . }}
{{- end }}
resources:
  requests:
    storage: {{ quote .size }}
{{- end }}

{{/* Keeps the pods of a StatefulSet apart. Arguments: meta or server. */}}
{{- define "tandem.spread" -}}
{{- $root := first . }}
{{- $spread := $root.Values.spread }}
{{- if ne $spread.zones "none" }}
topologySpreadConstraints:
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" (eq $spread.zones "required") }}
    labelSelector:
      matchLabels:
        {{- include "tandem.selector" . | nindent 8 }}
{{- end }}
{{- if ne $spread.nodes "none" }}
affinity:
  podAntiAffinity:
    {{- if eq $spread.nodes "required" }}
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels:
            {{- include "tandem.selector" . | nindent 12 }}
    {{- end }}
    # A server that fails together with the active metaserver cannot fail over.
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [tandem]}
              - {key: app.kubernetes.io/instance, operator: In, values: [{{ quote $root.Release.Name }}]}
              - {key: app.kubernetes.io/component, operator: In, values: [meta, server]}
{{- end }}
{{- end }}
