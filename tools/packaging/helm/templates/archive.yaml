{{- if (.Values.archive).enabled }}
{{- $values := deepCopy .Values.archive }}
{{- $scrape := dict "prometheus.io/scrape" "true" "prometheus.io/port" "9700" }}
{{- $_ := set $values "podAnnotations" (merge (dict) ($values.podAnnotations | default dict) $scrape) }}
{{- $identity := print "admin-" (first .Values.admins) }}
{{ include "tandem.keptClaim" (list . "archive") }}
---
# For the ServiceMonitor.
apiVersion: v1
kind: Service
metadata:
  {{- include "tandem.metadata" (list . "archive" "archive") | nindent 2 }}
spec:
  clusterIP: None
  selector:
    {{- include "tandem.selector" (list . "archive") | nindent 4 }}
  ports:
    - {name: http, port: 9700, protocol: TCP}
{{- if (.Values.networkPolicy).enabled }}
{{- $release := omit (include "tandem.selector" (list . "archive") | fromYaml) "app.kubernetes.io/component" }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "tandem.metadata" (list . "archive" "archive") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "tandem.selector" (list . "archive") | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from: {{ prepend .Values.networkPolicy.monitoring (dict "podSelector" (dict "matchLabels" $release)) | toJson }}
      ports: [{port: 9700, protocol: TCP}]
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "tandem.metadata" (list . "archive" "archive") | nindent 2 }}
spec:
  replicas: 1
  # Only one archiver can lock the archive.
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "tandem.selector" (list . "archive") | nindent 6 }}
  template:
    metadata:
      {{- include "tandem.podMetadata" (list . "archive" $values) | nindent 6 }}
    spec:
      {{- include "tandem.podSettings" (list . $values) | nindent 6 }}
      containers:
        - name: archive
          {{- include "tandem.container" (list . $values) | nindent 10 }}
          args:
            - admin
            - archive
            # A subdirectory, because the archiver rejects a directory with other entries, such as lost+found.
            - /archive/data
            - {{ print "--keep=" $values.keep | quote }}
            - {{ print "--full-every=" $values.fullEvery | quote }}
            {{- with $values.maxSize }}
            - {{ print "--max-size=" . | quote }}
            {{- end }}
            - "--metrics={{ include "tandem.wildcard" . }}:9700"
          ports:
            - {name: http, containerPort: 9700, protocol: TCP}
          env:
            {{- include "tandem.clientEnv" (list . $identity) | nindent 12 }}
            - {name: XDG_STATE_HOME, value: /tmp}
            {{- include "tandem.items" $values.env | nindent 12 }}
          volumeMounts:
            - {name: credentials, mountPath: /etc/tandem, readOnly: true}
            - {name: archive, mountPath: /archive}
            - {name: tmp, mountPath: /tmp}
            {{- include "tandem.items" $values.extraVolumeMounts | nindent 12 }}
      volumes:
        - name: credentials
          projected:
            defaultMode: 288  # 0440
            sources:
              {{- include "tandem.credentials" (list . $identity) | trim | nindent 14 }}
        - {name: archive, persistentVolumeClaim: {claimName: {{ include "tandem.claimName" (list . "archive") | quote }}}}
        - {name: tmp, emptyDir: {}}
        {{- include "tandem.items" $values.extraVolumes | nindent 8 }}
{{- end }}
