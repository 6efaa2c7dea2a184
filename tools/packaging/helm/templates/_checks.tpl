{{/* Checks that fail while Helm renders the chart, which is before it changes any object. */}}

{{/* Rejects combinations of values that values.schema.json cannot express. */}}
{{- define "tandem.validate" -}}
{{- $server := .Values.server }}
{{- $etcd := .Values.meta.etcd }}
{{- if gt (int .Values.cluster.replicas) (int $server.count) }}
{{- fail "cluster.replicas exceeds server.count: add servers, or lower cluster.replicas" }}
{{- end }}
{{- if and (gt (int .Values.meta.count) 1) (not $etcd.endpoints) }}
{{- fail "standby metaservers need etcd: set meta.etcd.endpoints, or meta.count=1" }}
{{- end }}
{{- if ne (empty $etcd.secretName) (empty (compact (values $etcd.secretKeys))) }}
{{- fail "set both meta.etcd.secretName and meta.etcd.secretKeys, or neither" }}
{{- end }}
{{- if lt (int $server.terminationGracePeriodSeconds) (add $server.stopWaitSeconds 15) }}
{{- fail "server.terminationGracePeriodSeconds must exceed server.stopWaitSeconds by at least 15, or a server could be killed before its handover" }}
{{- end }}
{{- if and .Values.admin.mountBackups (not (or .Values.backup.enabled .Values.backup.existingClaim)) }}
{{- fail "admin.mountBackups needs a volume: set backup.enabled or backup.existingClaim" }}
{{- end }}
{{- if and .Values.meta.rebuild.enabled (gt (int .Values.meta.count) 1) }}
{{- fail "meta.rebuild requires that no other metaserver runs: set meta.count=1 until the state is rebuilt" }}
{{- end }}
{{- range .Values.meta.rebuild.without }}
{{- if gt (int .) (int $server.count) }}
{{- fail (printf "meta.rebuild.without lists server %d, which exceeds server.count" (int .)) }}
{{- end }}
{{- end }}
{{- include "tandem.validateCertManager" .Values.certificates.certManager }}
{{- range $name, $_ := .Values.access }}
{{- if not (has $name (append $.Values.clients "*")) }}
{{- fail (printf "access has an entry for %q: add that name to clients" $name) }}
{{- end }}
{{- end }}
{{- end }}

{{- define "tandem.validateCertManager" -}}
{{- if .enabled }}
{{- $ends := dict }}
{{- range $key := list "duration" "renewBefore" }}
{{- $duration := include "tandem.duration" (get $ $key) }}
{{- if not (regexMatch `^([0-9]+(\.[0-9]+)?[hms])+$` $duration) }}
{{- fail (printf "certificates.certManager.%s is %q: write a duration such as 90d, 2160h or 1h30m" $key $duration) }}
{{- end }}
{{- $_ := set $ends $key (toDate "2006" "2000" | mustDateModify $duration | unixEpoch | int64) }}
{{- end }}
{{- if ge $ends.renewBefore $ends.duration }}
{{- fail (printf "certificates.certManager.renewBefore (%s) must be shorter than duration (%s)" .renewBefore .duration) }}
{{- end }}
{{- if and .issuerRef (not .issuerRef.name) }}
{{- fail "certificates.certManager.issuerRef needs a name" }}
{{- end }}
{{- else if or .issuerRef .trustBundle }}
{{- fail "issuerRef and trustBundle have no effect without cert-manager: set certificates.certManager.enabled, or remove them" }}
{{- end }}
{{- end }}

{{/* Converts days, which cert-manager does not accept, to hours. */}}
{{- define "tandem.duration" -}}
{{- if regexMatch "^[0-9]+d$" . }}{{ trimSuffix "d" . | atoi | mul 24 }}h{{ else }}{{ . }}{{ end }}
{{- end }}

{{/* The number of bytes in a Kubernetes quantity, such as 1.5Gi. */}}
{{- define "tandem.bytes" -}}
{{- $bytes := regexFind "^[0-9.]+" . | float64 }}
{{- $base := ternary 1024 1000 (hasSuffix "i" .) }}
{{- range until (get (dict "K" 1 "M" 2 "G" 3 "T" 4 "P" 5) (regexFind "[KMGTP]" (upper .)) | int) }}
{{- $bytes = mulf $bytes $base }}
{{- end }}
{{- int64 $bytes }}
{{- end }}

{{/*
The values that an upgrade cannot change, as JSON. Each StatefulSet, and the backup claim, records its
own in the annotation tandem/immutable-values. Arguments: meta, server or backup.
*/}}
{{- define "tandem.immutableValues" -}}
{{- $root := first . }}
{{- $component := last . }}
{{- $own := get $root.Values $component }}
{{- $values := dict (print $component ".storage.storageClassName") ($own.storage.storageClassName | default "") }}
{{- if ne $component "backup" }}
{{- $cluster := $root.Values.cluster }}
{{- $_ := set $values (print $component ".storage.size") $own.storage.size }}
{{- $_ = set $values "fullnameOverride" (include "tandem.fullname" $root) }}
{{- $_ = set $values "cluster.name" (include "tandem.clusterName" $root) }}
{{- $_ = set $values "cluster.key_sets" ($cluster.key_sets | default 64) }}
{{- $_ = set $values "cluster.hash_tags" ($cluster.hash_tags | default false) }}
{{- $_ = set $values "cluster.engine" ($cluster.engine | default "durable") }}
{{- $_ = set $values "server.workers" $root.Values.server.workers }}
{{- end }}
{{- toJson $values }}
{{- end }}

{{/* Compares the values with the release's objects. `lookup` finds nothing under `helm template`. */}}
{{- define "tandem.validateUpgrade" -}}
{{- $objects := (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items | default list }}
{{- if and .Values.backup.enabled (not .Values.backup.existingClaim) }}
{{- with lookup "v1" "PersistentVolumeClaim" .Release.Namespace (include "tandem.backupClaim" .) }}
{{- $objects = append $objects . }}
{{- $size := .spec.resources.requests.storage }}
{{- if gt (include "tandem.bytes" $size | int64) (include "tandem.bytes" $.Values.backup.storage.size | int64) }}
{{- fail (printf "the claim %s cannot shrink: set backup.storage.size to at least %s" .metadata.name $size) }}
{{- end }}
{{- end }}
{{- end }}
{{- $changes := list }}
{{- range $object := $objects }}
{{- $labels := $object.metadata.labels | default dict }}
{{- $recorded := get ($object.metadata.annotations | default dict) "tandem/immutable-values" }}
{{- if and $recorded (eq (get $labels "app.kubernetes.io/instance") $.Release.Name) }}
{{- $values := include "tandem.immutableValues" (list $ (get $labels "app.kubernetes.io/component")) | fromJson }}
{{- range $key, $old := fromJson $recorded }}
{{- $new := get $values $key | toJson }}
{{- if and (hasKey $values $key) (ne $new (toJson $old)) }}
{{- $changes = append $changes (printf "%s from %s to %s" $key (toJson $old) $new) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- with $changes }}
{{- fail (printf "an upgrade cannot change %s: restore the previous values" (uniq . | join ", ")) }}
{{- end }}
{{- end }}
