{{- $manager := .Values.certificates.certManager }}
{{- if $manager.enabled }}
{{- $fullname := include "tandem.fullname" . }}
{{- if not $manager.issuerRef }}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "tandem.metadata" (list . "certificates" "self-signed") | nindent 2 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "tandem.metadata" (list . "certificates" "ca") | nindent 2 }}
spec:
  secretName: {{ $fullname }}-ca
  issuerRef: {name: {{ $fullname }}-self-signed}
  isCA: true
  commonName: {{ printf "Tandem CA of %s" (include "tandem.clusterName" .) | quote }}
  duration: 87600h
  # With a new key, renewed and older certificates would not trust each other.
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "tandem.metadata" (list . "certificates" "ca") | nindent 2 }}
spec:
  ca: {secretName: {{ $fullname }}-ca}
{{- end }}
{{- $identities := dict "meta" "meta/1" }}
{{- range $index := until (int .Values.server.count) }}
{{- $_ := set $identities (printf "server-%d" (add1 $index)) (printf "server/%d" (add1 $index)) }}
{{- end }}
{{- range $role, $names := dict "client" (include "tandem.clients" . | fromJsonArray) "admin" .Values.admins }}
{{- range $names }}
{{- $_ := set $identities (print $role "-" .) (print $role "/" .) }}
{{- end }}
{{- end }}
{{- range $stem, $identity := $identities }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "tandem.metadata" (list $ "certificates" $stem) | nindent 2 }}
spec:
  secretName: {{ $fullname }}-{{ $stem }}-tls
  issuerRef: {{ $manager.issuerRef | default (dict "name" (print $fullname "-ca")) | toJson }}
  commonName: {{ $stem }}
  uris: ["tandem://{{ include "tandem.clusterName" $ }}/{{ $identity }}"]
  dnsNames: [tandem-node]
  usages:
    - digital signature
    - client auth
    {{- if has (dir $identity) (list "meta" "server") }}
    - server auth
    {{- end }}
  duration: {{ include "tandem.duration" $manager.duration | quote }}
  renewBefore: {{ include "tandem.duration" $manager.renewBefore | quote }}
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
{{- end }}
{{- if (.Values.sidecars).enabled }}
---
# For the sidecars' Redis port. It has no identity, so no process of the cluster accepts it.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "tandem.metadata" (list . "certificates" "redis") | nindent 2 }}
spec:
  secretName: {{ $fullname }}-redis-tls
  issuerRef: {{ $manager.issuerRef | default (dict "name" (print $fullname "-ca")) | toJson }}
  commonName: {{ $fullname }}-redis
  dnsNames: {{ include "tandem.sidecarHosts" . }}
  usages: [digital signature, server auth]
  duration: {{ include "tandem.duration" $manager.duration | quote }}
  renewBefore: {{ include "tandem.duration" $manager.renewBefore | quote }}
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
{{- end }}
{{- end }}
