{{- if and (not .Values.insecure) (eq .Values.tls.source "generated") }}
{{- include "restante.requireLookup" (list . "set tls.source to cert-manager or secret") }}
{{- $name := include "restante.name" . }}
{{- $ca := dict }}
{{- with (lookup "v1" "Secret" .Release.Namespace (printf "%s-ca" $name)).data }}
  {{- $ca = buildCustomCert (get . "tls.crt") (get . "tls.key") }}
{{- else }}
  {{- $ca = genCA (printf "Restante server CA %s" (randAlphaNum 8)) 3650 }}
{{- end }}
{{- /* The certificate is issued again if it was deleted, or its names or the CA have changed. */}}
{{- $hosts := include "restante.hosts" . | fromJson }}
{{- $checksum := toJson (list $hosts $ca.Cert) | sha256sum }}
{{- $stored := lookup "v1" "Secret" .Release.Namespace (printf "%s-tls" $name) }}
{{- $data := $stored.data }}
{{- if ne (dig "metadata" "annotations" "checksum/request" "" $stored) $checksum }}
  {{- $issued := genSignedCert $name $hosts.ips $hosts.dns 3650 $ca }}
  {{- $data = dict "tls.crt" (b64enc $issued.Cert) "tls.key" (b64enc $issued.Key) "ca.crt" (b64enc $ca.Cert) }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "restante.metadata" (list . "-ca") | nindent 2 }}
  annotations:
    # Clients still trust this CA after the release has been installed again.
    helm.sh/resource-policy: keep
type: kubernetes.io/tls
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "restante.metadata" (list . "-tls") | nindent 2 }}
  annotations:
    checksum/request: {{ quote $checksum }}
type: kubernetes.io/tls
data: {{- toYaml $data | nindent 2 }}
{{- end }}
