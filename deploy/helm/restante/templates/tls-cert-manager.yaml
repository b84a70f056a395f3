{{- if eq .Values.tls.source "cert-manager" }}
{{- $name := include "restante.name" . }}
{{- $hosts := include "restante.hosts" . | fromJson }}
# The release has its own CA and takes no shared issuer, because every certificate from this CA gives full access.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "restante.metadata" (list . "-self-signed") | nindent 2 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "restante.metadata" (list . "-ca") | nindent 2 }}
spec:
  isCA: true
  commonName: Restante server CA
  secretName: {{ $name }}-ca
  duration: 87600h
  # With the same key, certificates stay valid when the CA's own is renewed.
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Never }
  issuerRef: { kind: Issuer, name: {{ $name }}-self-signed }
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "restante.metadata" (list . "-ca") | nindent 2 }}
spec:
  ca:
    secretName: {{ $name }}-ca
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "restante.metadata" (list . "") | nindent 2 }}
spec:
  commonName: {{ $name }}
  secretName: {{ $name }}-tls
  dnsNames: {{- toYaml $hosts.dns | nindent 4 }}
  ipAddresses: {{- toYaml $hosts.ips | nindent 4 }}
  usages: [digital signature, server auth]
  # Renewed before the servers start to warn, which is 30 days before it expires.
  duration: 2160h
  renewBefore: 1080h
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Always }
  issuerRef: { kind: Issuer, name: {{ $name }}-ca }
{{- end }}
