{{- /* A Secret for each of Tandem's namespaces, and the hook that applies their sections of cluster.toml. */}}
{{- $fullname := include "tandem.fullname" . }}
{{- $secrets := dict }}
{{- range $name, $options := .Values.namespaces }}
{{- $secret := ($options).existingSecret | default (printf "%s-namespace-%s" $fullname $name) }}
{{- $_ := set $secrets $name $secret }}
{{- if not ($options).existingSecret }}
{{- $password := include "tandem.password" (list $ $secret "tandem_") }}
{{- $url := printf "redis://%s:%s@127.0.0.1:6379" $name $password }}
{{- if ($.Values.sidecars).enabled }}
{{- $url = printf "rediss://%s:%s@%s:6378" $name $password (include "tandem.serviceHost" (list $ "redis")) }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "tandem.metadata" (list $ "namespaces" (print "namespace-" $name)) | nindent 2 }}
  annotations:
    # The namespace outlives its entry in the values, and the cluster has only the password's hash.
    helm.sh/resource-policy: keep
data:
  username: {{ b64enc $name | quote }}
  password: {{ b64enc $password }}
  url: {{ b64enc $url }}
{{- end }}
{{- end }}
{{- if and $secrets (not .Values.meta.rebuild.enabled) }}
{{- $identity := print "admin-" (first .Values.admins) }}
{{- /* Without certificates, the hook would keep Helm from printing how to create them. */}}
{{- $events := print (include "tandem.hasCertificates" . | empty | ternary "" "post-install,") "post-upgrade,post-rollback" }}
---
{{ include "tandem.hookConfig" (list . "namespaces" $events) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "tandem.metadata" (list . "namespaces" "namespaces") | nindent 2 }}
  annotations:
    helm.sh/hook: {{ $events }}
    # After the cluster settings.
    helm.sh/hook-weight: "1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 280
  template:
    metadata:
      {{- include "tandem.podMetadata" (list . "namespaces" .Values.admin) | nindent 6 }}
    spec:
      {{- include "tandem.podSettings" (list . .Values.admin) | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: namespaces
          {{- include "tandem.container" (list . .Values.admin) | nindent 10 }}
          command:
            - sh
            - -euc
            - |
              # Gives up before the Job's deadline, which would delete the pod and its log.
              deadline=$(($(date +%s) + 200))
              until tandem namespace apply /etc/tandem/cluster.toml; do
                # Exit code 2 means an invalid section or password.
                [ $? -ne 2 ] && [ "$(date +%s)" -lt "$deadline" ] || exit 1
                sleep 1
              done
          env:
            {{- include "tandem.clientEnv" (list . $identity) | nindent 12 }}
          volumeMounts:
            - {name: config, mountPath: /etc/tandem, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: config
          projected:
            defaultMode: 288  # 0440
            sources:
              - configMap: {name: {{ $fullname }}-namespaces}
              {{- include "tandem.credentials" (list . $identity) | trim | nindent 14 }}
              {{- range $name, $secret := $secrets }}
              - secret:
                  name: {{ quote $secret }}
                  items: [{key: password, path: passwords/{{ $name }}}]
              {{- end }}
        - {name: tmp, emptyDir: {}}
{{- end }}
