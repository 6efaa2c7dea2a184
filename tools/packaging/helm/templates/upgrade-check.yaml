{{- /* With a wrong image or configuration, an upgrade would stop a server and a metaserver that never returns. */}}
{{- if .Values.upgradeCheck }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "tandem.metadata" (list . "check" "check") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 240
  template:
    metadata:
      labels:
        {{- include "tandem.selector" (list . "check") | nindent 8 }}
    spec:
      {{- include "tandem.podSettings" (list . .Values.meta) | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: check
          {{- include "tandem.container" (list . .Values.admin) | nindent 10 }}
          # tandem-certs validates the file. Its certificates are discarded with the pod.
          command: [sh, -euc, 'cd /tmp; printf %s "$CONFIG" > cluster.toml; tandem-certs init > /dev/null']
          env:
            - {name: CONFIG, value: {{ include "tandem.config" . | toJson }}}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
{{- end }}
