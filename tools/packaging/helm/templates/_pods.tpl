{{/* The parts that the pod templates share. */}}

{{/* Arguments: the component, and its values. */}}
{{- define "tandem.podMetadata" -}}
{{- $values := last . -}}
labels:
  {{- $selector := include "tandem.selector" (initial .) | fromYaml }}
  {{- merge $selector ($values.podLabels | default dict) ((first .).Values.commonLabels | default dict) | toYaml | nindent 2 }}
{{- with $values.podAnnotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The items of a list that may be empty or absent. */}}
{{- define "tandem.items" -}}
{{- with . }}{{ toYaml . }}{{ end }}
{{- end }}

{{/* Arguments: the component's values. `hasNoAccount` in them selects the default service account. */}}
{{- define "tandem.podSettings" -}}
{{- $root := first . -}}
automountServiceAccountToken: false
{{- if not (last .).hasNoAccount }}
{{- with include "tandem.serviceAccountName" $root }}
serviceAccountName: {{ quote . }}
{{- end }}
{{- end }}
enableServiceLinks: false
securityContext:
  {{- toYaml $root.Values.podSecurityContext | nindent 2 }}
{{- with concat ($root.Values.image.pullSecrets | default list) (($root.Values.global).imagePullSecrets | default list) | uniq }}
imagePullSecrets:
  {{- range . }}
  - {{ ternary (dict "name" .) . (kindIs "string" .) | toJson }}
  {{- end }}
{{- end }}
{{- range $key, $value := pick (last .) "nodeSelector" "tolerations" "affinity" "priorityClassName" }}
{{- if $value }}
{{ toYaml (dict $key $value) }}
{{- end }}
{{- end }}
{{- end }}

{{/* A container of Tandem's image. Arguments: the component's values. */}}
{{- define "tandem.container" -}}
{{- $root := first . -}}
image: {{ include "tandem.image" $root | quote }}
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

{{/* The claim of the backups or the archive, unless one is given. Arguments: backup or archive. */}}
{{- define "tandem.keptClaim" -}}
{{- $values := get (first .).Values (last .) }}
{{- if not $values.existingClaim -}}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  {{- include "tandem.metadata" (append . (last .)) | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
    tandem/immutable-values: {{ include "tandem.immutableValues" . | quote }}
spec:
  {{- include "tandem.claim" $values.storage | nindent 2 }}
{{- end }}
{{- end }}

{{/* Keeps the pods of a StatefulSet in different zones. Arguments: the component. */}}
{{- define "tandem.zoneSpread" -}}
{{- $zones := (first .).Values.spread.zones }}
{{- if ne $zones "none" -}}
topologySpreadConstraints:
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" (eq $zones "required") }}
    labelSelector:
      matchLabels:
        {{- include "tandem.selector" . | nindent 8 }}
{{- end }}
{{- end }}

{{/* The role's `affinity`, and the rules that keep its pods on different nodes. Arguments: meta or server. */}}
{{- define "tandem.affinity" -}}
{{- $root := first . }}
{{- $role := last . }}
{{- $affinity := (get $root.Values $role).affinity | default dict | deepCopy }}
{{- $nodes := $root.Values.spread.nodes }}
{{- /* One or two servers may be on as few nodes, and a new cluster starts only once all metaservers run. */}}
{{- if and (eq $role "meta") (eq $nodes "required") (lt (int $root.Values.server.count) 3) (eq (include "tandem.store" $root) "majority") }}
{{- $nodes = "preferred" }}
{{- end }}
{{- if ne $nodes "none" }}
{{- $rules := $affinity.podAntiAffinity | default dict }}
{{- $required := $rules.requiredDuringSchedulingIgnoredDuringExecution | default list }}
{{- $preferred := $rules.preferredDuringSchedulingIgnoredDuringExecution | default list }}
{{- $terms := dict }}
{{- range $component := list "meta" "server" }}
{{- $selector := dict "matchLabels" (include "tandem.selector" (list $root $component) | fromYaml) }}
{{- $_ := set $terms (ternary "own" "other" (eq $component $role)) (dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector) }}
{{- end }}
{{- if eq $nodes "required" }}
{{- $_ := set $rules "requiredDuringSchedulingIgnoredDuringExecution" (append $required $terms.own) }}
{{- else }}
{{- $preferred = append $preferred (dict "weight" 100 "podAffinityTerm" $terms.own) }}
{{- end }}
{{- /* A server that fails together with the active metaserver has to wait for a takeover. */}}
{{- $preferred = append $preferred (dict "weight" 30 "podAffinityTerm" $terms.other) }}
{{- $_ := set $rules "preferredDuringSchedulingIgnoredDuringExecution" $preferred }}
{{- $_ = set $affinity "podAntiAffinity" $rules }}
{{- end }}
{{- toYaml $affinity }}
{{- end }}

{{/* The sidecars' `affinity`. They have no data, so separate nodes are only preferred. */}}
{{- define "tandem.sidecarAffinity" -}}
{{- $affinity := .Values.sidecars.affinity | default dict | deepCopy }}
{{- if ne .Values.spread.nodes "none" }}
{{- $rules := $affinity.podAntiAffinity | default dict }}
{{- $selector := dict "matchLabels" (include "tandem.selector" (list . "sidecar") | fromYaml) }}
{{- $rule := dict "weight" 100 "podAffinityTerm" (dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector) }}
{{- $preferred := $rules.preferredDuringSchedulingIgnoredDuringExecution | default list }}
{{- $_ := set $rules "preferredDuringSchedulingIgnoredDuringExecution" (append $preferred $rule) }}
{{- $_ = set $affinity "podAntiAffinity" $rules }}
{{- end }}
{{- toYaml $affinity }}
{{- end }}

{{/*
The servers' `resources`. A server's default memory budget is a quarter of its limit, so the derived
limit is four times the memory that the server is meant to use. A running release may depend on more
memory than it requests, so an upgrade adds no limit.
*/}}
{{- define "tandem.serverResources" -}}
{{- $server := .Values.server }}
{{- $resources := $server.resources | default dict | deepCopy }}
{{- $isWanted := and $server.autoMemoryLimit (not ($resources.limits).memory) }}
{{- $isBounded := or $server.memoryCapacity (ne (.Values.cluster.engine | default "") "memory") }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-server" (include "tandem.fullname" .)) }}
{{- $isWanted = and $isWanted (dig "resources" "limits" "memory" "" (first .spec.template.spec.containers)) }}
{{- end }}
{{- if and $isWanted $isBounded }}
{{- $mebibyte := 1048576 }}
{{- /* The recommended minimum in docs/limits.md. */}}
{{- $bytes := mul $server.workers 256 $mebibyte }}
{{- range compact (list ($resources.requests).memory .Values.cluster.memory_budget $server.memoryCapacity) }}
{{- $bytes = max $bytes (include "tandem.bytes" (toString . | trimSuffix "B")) }}
{{- end }}
{{- $limit := printf "%dMi" (div (mul 4 $bytes) $mebibyte) }}
{{- $_ := set $resources "limits" (set ($resources.limits | default dict) "memory" $limit) }}
{{- end }}
{{- toYaml $resources }}
{{- end }}
