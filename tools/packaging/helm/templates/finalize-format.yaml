{{- /*
A process of this version does not join a running cluster below format 3. Chart 0.2.0 is the last one
whose clusters can be at such a format.
*/}}
{{- $running := lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-cluster" (include "tandem.fullname" .)) }}
{{- $version := dig "metadata" "labels" "app.kubernetes.io/version" "" $running }}
{{- if and (eq $version "0.2.0") (not .Values.meta.rebuild.enabled) }}
{{- $identity := print "admin-" (first .Values.admins) }}
{{- /* The chart creates its service account only after this hook. */}}
{{- $settings := set (omit .Values.admin) "hasNoAccount" (.Values.serviceAccount).create }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "tandem.metadata" (list . "finalize" "finalize") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-upgrade
    # After the check, because this step cannot be undone.
    helm.sh/hook-weight: "1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 240
  template:
    metadata:
      {{- include "tandem.podMetadata" (list . "finalize" .Values.admin) | nindent 6 }}
    spec:
      {{- include "tandem.podSettings" (list . $settings) | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: finalize
          {{- include "tandem.container" (list . .Values.admin) | nindent 10 }}
          # Exit code 3 means that the cluster is down. The upgrade may be its repair.
          command: [sh, -uc, 'tandem --timeout 60s admin finalize-format || [ $? -eq 3 ]']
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
              {{- include "tandem.credentials" (list . $identity) | trim | nindent 14 }}
        - {name: tmp, emptyDir: {}}
{{- end }}
