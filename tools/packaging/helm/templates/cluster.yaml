{{- /* A StatefulSet, a headless service and a disruption budget each for the metaservers and the servers. */}}
{{- range $role := list "meta" "server" }}
{{- $values := get $.Values $role }}
{{- $fullname := include "tandem.fullname" $ }}
{{- $config := include "tandem.startupConfig" $ }}
{{- $ports := dict }}
{{- $identities := list $ }}
{{- if eq $role "meta" }}
{{- $config = print $config (include "tandem.metaConfig" $) }}
{{- $ports = dict "servers" 4700 "clients" 4701 }}
{{- $identities = append $identities "meta" }}
{{- else }}
{{- range $worker := until (int $values.workers) }}
{{- $_ := set $ports (printf "worker-%d" $worker) (add 4702 $worker) }}
{{- end }}
{{- /* Rounded up to a multiple of 16, so that scaling rarely changes the template and restarts the pods. */}}
{{- range $index := until (int (mul 16 (div (add $values.count 15) 16))) }}
{{- $identities = append $identities (printf "server-%d" (add1 $index)) }}
{{- end }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "tandem.metadata" (list $ $role $role) | nindent 2 }}
spec:
  clusterIP: None
  # No server becomes ready before the processes have found each other.
  publishNotReadyAddresses: true
  selector:
    {{- include "tandem.selector" (list $ $role) | nindent 4 }}
  ports:
    {{- range $name, $port := $ports }}
    - {name: {{ $name }}, port: {{ $port }}, protocol: UDP}
    {{- end }}
    - {name: http, port: 9700, protocol: TCP}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "tandem.metadata" (list $ $role $role) | nindent 2 }}
  annotations:
    tandem/immutable-values: {{ include "tandem.immutableValues" (list $ $role) | quote }}
spec:
  serviceName: {{ $fullname }}-{{ $role }}
  replicas: {{ int $values.count }}
  # A pod's ordinal is its ID.
  ordinals: {start: 1}
  # The first server is not ready until the others run. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  selector:
    matchLabels:
      {{- include "tandem.selector" (list $ $role) | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (include "tandem.selector" (list $ $role) | fromYaml) $values.podLabels | toYaml | nindent 8 }}
      annotations:
        {{- $annotations := dict "prometheus.io/scrape" "true" "prometheus.io/port" "9700" }}
        {{- merge (dict "checksum/config" (sha256sum $config)) $values.podAnnotations $annotations | toYaml | nindent 8 }}
    spec:
      {{- include "tandem.podSettings" (list $ $values) | nindent 6 }}
      {{- include "tandem.spread" (list $ $role) | trim | nindent 6 }}
      terminationGracePeriodSeconds: {{ $values.terminationGracePeriodSeconds | default 30 | int }}
      {{- if and (eq $role "meta") $.Values.meta.rebuild.enabled }}
      initContainers:
        - name: rebuild
          {{- include "tandem.container" (list $ $values) | nindent 10 }}
          command:
            - sh
            - -uc
            - |
              # Only `rebuild` can tell whether there is a state: a failed attempt leaves files too.
              output=$(tandem --role meta rebuild{{ range $values.rebuild.without }} --without {{ int . }}{{ end }} 2>&1)
              code=$?
              case $output in
                *"already contains metaserver state"*) echo "the metaserver has a state; nothing was rebuilt" ;;
                *) echo "$output"; exit $code ;;
              esac
          env:
            - {name: TANDEM_CONFIG, value: /etc/tandem/cluster.toml}
          volumeMounts:
            - {name: config, mountPath: /etc/tandem, readOnly: true}
            - {name: data, mountPath: /var/lib/tandem}
      {{- end }}
      containers:
        - name: {{ $role }}
          {{- include "tandem.container" (list $ $values) | nindent 10 }}
          args: [--role, {{ $role }}]
          env:
            - {name: TANDEM_CONFIG, value: /etc/tandem/cluster.toml}
            - {name: TANDEM_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: TANDEM_METRICS_LISTEN, value: "{{ include "tandem.wildcard" $ }}:9700"}
            - {name: TANDEM_LOG_FORMAT, value: {{ $.Values.logFormat }}}
            {{- if eq $role "server" }}
            # DNS may still have the address of the previous pod.
            - {name: TANDEM_ADVERTISE, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: TANDEM_STOP_WAIT, value: {{ int $values.stopWaitSeconds }}s}
            {{- end }}
            {{- with $values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            {{- range $name, $port := $ports }}
            - {name: {{ $name }}, containerPort: {{ $port }}, protocol: UDP}
            {{- end }}
            - {name: http, containerPort: 9700, protocol: TCP}
          readinessProbe:
            httpGet: {path: /rollout-ready, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          volumeMounts:
            - {name: config, mountPath: /etc/tandem, readOnly: true}
            - {name: data, mountPath: /var/lib/tandem}
      volumes:
        - name: config
          projected:
            defaultMode: 288  # 0440
            sources:
              - configMap: {name: {{ $fullname }}-config}
              {{- include "tandem.credentials" $identities | trim | nindent 14 }}
              {{- if and (eq $role "meta") $.Values.meta.etcd.secretName }}
              - secret:
                  name: {{ quote $values.etcd.secretName }}
                  items:
                    {{- range $setting, $key := $values.etcd.secretKeys }}
                    {{- if $key }}
                    - {key: {{ quote $key }}, path: etcd/{{ $setting }}}
                    {{- end }}
                    {{- end }}
              {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        {{- include "tandem.claim" $values.storage | nindent 8 }}
{{- if $.Values.podDisruptionBudgets }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "tandem.metadata" (list $ $role $role) | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "tandem.selector" (list $ $role) | nindent 6 }}
{{- end }}
{{- end }}
