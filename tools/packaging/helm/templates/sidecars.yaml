{{- /* Redis sidecars for the applications in other pods. A Sentinel client needs a name for each, hence the StatefulSet. */}}
{{- if (.Values.sidecars).enabled }}
{{- $values := deepCopy .Values.sidecars }}
{{- $scrape := dict "prometheus.io/scrape" "true" "prometheus.io/port" "9700" }}
{{- $_ := set $values "podAnnotations" (merge (dict) ($values.podAnnotations | default dict) $scrape) }}
{{- $_ = set $values "affinity" (include "tandem.sidecarAffinity" . | fromYaml) }}
{{- $fullname := include "tandem.fullname" . }}
{{- $any := include "tandem.wildcard" . }}
{{- $host := printf "$(POD_NAME).%s" (include "tandem.serviceHost" (list . "sidecar")) }}
{{- $ports := dict "redis" 6378 "sentinel" 26379 }}
{{- if not $values.existingSecret }}
---
# The password of the shared keyspace.
apiVersion: v1
kind: Secret
metadata:
  {{- include "tandem.metadata" (list . "sidecar" "sidecar") | nindent 2 }}
data:
  password: {{ include "tandem.password" (list . (print $fullname "-sidecar") "") | b64enc }}
{{- end }}
---
# The host in the URLs.
apiVersion: v1
kind: Service
metadata:
  {{- include "tandem.metadata" (list . "sidecar" "redis") | nindent 2 }}
spec:
  selector:
    {{- include "tandem.selector" (list . "sidecar") | nindent 4 }}
  ports:
    {{- range $name, $port := $ports }}
    - {name: {{ $name }}, port: {{ $port }}, protocol: TCP}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "tandem.metadata" (list . "sidecar" "sidecar") | nindent 2 }}
spec:
  clusterIP: None
  # A pod's name must resolve by the time the pod announces it.
  publishNotReadyAddresses: true
  selector:
    {{- include "tandem.selector" (list . "sidecar") | nindent 4 }}
  ports:
    {{- range $name, $port := $ports }}
    - {name: {{ $name }}, port: {{ $port }}, protocol: TCP}
    {{- end }}
    - {name: http, port: 9700, protocol: TCP}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "tandem.metadata" (list . "sidecar" "sidecar") | nindent 2 }}
spec:
  serviceName: {{ $fullname }}-sidecar
  replicas: {{ int $values.count }}
  ordinals: {start: 1}
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "tandem.selector" (list . "sidecar") | nindent 6 }}
  template:
    metadata:
      {{- include "tandem.podMetadata" (list . "sidecar" $values) | nindent 6 }}
    spec:
      {{- include "tandem.podSettings" (list . $values) | nindent 6 }}
      {{- include "tandem.zoneSpread" (list . "sidecar") | nindent 6 }}
      containers:
        - name: sidecar
          {{- include "tandem.container" (list . $values) | nindent 10 }}
          args:
            - "--resp={{ $any }}:{{ $ports.redis }}"
            - "--resp-sentinel={{ $any }}:{{ $ports.sentinel }}"
            - "--resp-metrics={{ $any }}:9700"
            - --resp-tls-cert=/etc/tandem/certs/redis.pem
            - --resp-tls-key=/etc/tandem/certs/redis.key
            - --resp-password-file=/etc/tandem/password
            {{- include "tandem.items" $values.extraArgs | nindent 12 }}
          env:
            {{- include "tandem.clientEnv" (list . "client-node-sidecar") | nindent 12 }}
            - {name: TANDEM_LOG_FORMAT, value: {{ .Values.logFormat }}}
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: TANDEM_RESP_ANNOUNCE, value: {{ quote $host }}}
            # `tandem namespace create` prints this host.
            - {name: TANDEM_HOST, value: {{ quote $host }}}
            {{- include "tandem.items" $values.env | nindent 12 }}
          ports:
            {{- range $name, $port := $ports }}
            - {name: {{ $name }}, containerPort: {{ $port }}, protocol: TCP}
            {{- end }}
            - {name: http, containerPort: 9700, protocol: TCP}
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
            # Longer than a failover, which affects all sidecars at once.
            failureThreshold: 8
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          volumeMounts:
            - {name: credentials, mountPath: /etc/tandem, readOnly: true}
            {{- include "tandem.items" $values.extraVolumeMounts | nindent 12 }}
      volumes:
        - name: credentials
          projected:
            defaultMode: 288  # 0440
            sources:
              {{- include "tandem.credentials" (list . "client-node-sidecar") | trim | nindent 14 }}
              - secret:
                  {{- if .Values.certificates.certManager.enabled }}
                  name: {{ $fullname }}-redis-tls
                  items: [{key: tls.crt, path: certs/redis.pem}, {key: tls.key, path: certs/redis.key}]
                  {{- else }}
                  {{- $stem := print "redis-" (include "tandem.serviceHost" (list . "redis")) }}
                  name: {{ include "tandem.secretName" . | quote }}
                  items: [{key: {{ $stem }}.pem, path: certs/redis.pem}, {key: {{ $stem }}.key, path: certs/redis.key}]
                  {{- end }}
              - secret:
                  name: {{ $values.existingSecret | default (print $fullname "-sidecar") | quote }}
                  items: [{key: password, path: password}]
        {{- include "tandem.items" $values.extraVolumes | nindent 8 }}
{{- if .Values.podDisruptionBudgets }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "tandem.metadata" (list . "sidecar" "sidecar") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "tandem.selector" (list . "sidecar") | nindent 6 }}
{{- end }}
{{- if (.Values.networkPolicy).enabled }}
{{- $release := omit (include "tandem.selector" (list . "sidecar") | fromYaml) "app.kubernetes.io/component" }}
{{- $ownPods := dict "podSelector" (dict "matchLabels" $release) }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "tandem.metadata" (list . "sidecar" "sidecar") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "tandem.selector" (list . "sidecar") | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from: {{ prepend .Values.networkPolicy.clients $ownPods | toJson }}
      ports:
        {{- range $ports }}
        - {port: {{ . }}, protocol: TCP}
        {{- end }}
    - from: {{ prepend .Values.networkPolicy.monitoring $ownPods | toJson }}
      ports: [{port: 9700, protocol: TCP}]
{{- end }}
{{- end }}
