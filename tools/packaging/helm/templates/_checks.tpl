{{/* Checks that fail while Helm renders the chart, which is before it changes any object. */}}

{{/* Rejects combinations of values that values.schema.json cannot express. */}}
{{- define "tandem.validate" -}}
{{- $server := .Values.server }}
{{- $etcd := .Values.meta.etcd }}
{{- if gt (int .Values.cluster.replicas) (int $server.count) }}
{{- fail "cluster.replicas exceeds server.count: add servers, or lower cluster.replicas" }}
{{- end }}
{{- $store := include "tandem.store" . }}
{{- if and (eq $store "majority") (eq (mod .Values.meta.count 2) 0) }}
{{- fail "an even number of metaservers survives no more failures than one less: set an odd meta.count, such as 3" }}
{{- end }}
{{- if and (eq $store "etcd") (not $etcd.endpoints) }}
{{- fail "meta.store=etcd needs meta.etcd.endpoints" }}
{{- end }}
{{- if and (eq $store "file") (or $etcd.endpoints (gt (int .Values.meta.count) 1)) }}
{{- fail "meta.store=file needs meta.count=1, and no meta.etcd.endpoints" }}
{{- end }}
{{- if and $server.memoryCapacity (ne (.Values.cluster.engine | default "") "memory") }}
{{- fail "server.memoryCapacity needs cluster.engine=memory: for the durable engine, set cluster.memory_budget" }}
{{- end }}
{{- range $section, $keys := dict "archive" (list "keep" "fullEvery" "storage") "networkPolicy" (list "clients" "monitoring") "sidecars" (list "count") }}
{{- $values := get $.Values $section | default dict }}
{{- range $keys }}
{{- if and $values.enabled (not (hasKey $values .)) }}
{{- fail (printf "%s.%s is missing: set it, or replace --reuse-values with --reset-then-reuse-values" $section .) }}
{{- end }}
{{- end }}
{{- end }}
{{- if and .Values.admin.mountArchive (or (.Values.archive).enabled (not (.Values.archive).existingClaim)) }}
{{- fail "admin.mountArchive needs the volume for itself: set archive.existingClaim, and archive.enabled=false" }}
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
{{- if and .Values.meta.rebuild.enabled (gt (int .Values.meta.count) 1) $etcd.endpoints }}
{{- fail "with etcd, meta.rebuild requires that no other metaserver runs: set meta.count=1 until the state is rebuilt" }}
{{- end }}
{{- range .Values.meta.rebuild.without }}
{{- if gt (int .) (int $server.count) }}
{{- fail (printf "meta.rebuild.without lists server %d, which exceeds server.count" (int .)) }}
{{- end }}
{{- end }}
{{- if hasKey (.Values.namespaces | default dict) "default" }}
{{- fail "the name default means the shared keyspace: give that entry of namespaces another name" }}
{{- end }}
{{- include "tandem.validateCertManager" .Values.certificates.certManager }}
{{- range $name, $_ := .Values.access }}
{{- if not (has $name (append (include "tandem.clients" $ | fromJsonArray) "*")) }}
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
{{- $bytes := regexFind "^[0-9.]+([eE][+]?[0-9]+)?" . | float64 }}
{{- if hasSuffix "m" . }}
{{- $bytes = divf $bytes 1000 }}
{{- end }}
{{- $base := ternary 1024 1000 (hasSuffix "i" .) }}
{{- range until (get (dict "K" 1 "M" 2 "G" 3 "T" 4 "P" 5) (regexFind "[kKMGTP]" . | upper) | int) }}
{{- $bytes = mulf $bytes $base }}
{{- end }}
{{- int64 $bytes }}
{{- end }}

{{/*
The values that an upgrade cannot change, as JSON. Each StatefulSet and claim records its own in the
annotation tandem/immutable-values. Arguments: meta, server, backup or archive.
*/}}
{{- define "tandem.immutableValues" -}}
{{- $root := first . }}
{{- $component := last . }}
{{- $own := get $root.Values $component }}
{{- $values := dict (print $component ".storage.storageClassName") ($own.storage.storageClassName | default "") }}
{{- if has $component (list "meta" "server") }}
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
{{- range $component := list "backup" "archive" }}
{{- $values := get $.Values $component | default dict }}
{{- if and $values.enabled (not $values.existingClaim) }}
{{- with lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (include "tandem.claimName" (list $ $component)) }}
{{- $objects = append $objects . }}
{{- $size := .spec.resources.requests.storage }}
{{- if gt (include "tandem.bytes" $size | int64) (include "tandem.bytes" $values.storage.size | int64) }}
{{- fail (printf "the claim %s cannot shrink: set %s.storage.size to at least %s" .metadata.name $component $size) }}
{{- end }}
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
{{- include "tandem.validateStoreChange" . }}
{{- end }}

{{/* Rejects an upgrade after which the metaservers would not find their state, or have no quorum. */}}
{{- define "tandem.validateStoreChange" -}}
{{- $name := printf "%s-meta" (include "tandem.fullname" .) }}
{{- $meta := .Values.meta }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $config := include "tandem.liveConfig" $ }}
{{- /* A migration needs all metaservers, and Kubernetes updates the first one last. Until then it can be cancelled. */}}
{{- $first := lookup "v1" "Pod" $.Release.Namespace (print $name "-1") }}
{{- $isFirstUpdated := or (not $first) (eq (dig "metadata" "annotations" "tandem/store" "" $first) "majority") }}
{{- if and (contains "\nstore = \"majority\"" $config) $isFirstUpdated }}
{{- if and (le (mul 2 $meta.count) (int .spec.replicas)) (not $meta.rebuild.enabled) }}
{{- fail (printf "meta.count=%d would remove most of the %d metaservers, and the rest would have no quorum" (int $meta.count) (int .spec.replicas)) }}
{{- end }}
{{- if ne (include "tandem.store" $) "majority" }}
{{- fail "the metaservers' state cannot leave the majority store: set meta.store=majority" }}
{{- end }}
{{- else if and (contains "\n[etcd]\n" $config) (not $meta.etcd.endpoints) (not $meta.rebuild.enabled) }}
{{- fail "the metaservers' state is in etcd: keep meta.etcd, and set meta.store=majority to migrate it" }}
{{- end }}
{{- end }}
{{- end }}
