{{- if not (or .Values.insecure .Values.auth.existingSecret) }}
{{- include "restante.requireLookup" (list . "set auth.existingSecret") }}
{{- $stored := lookup "v1" "Secret" .Release.Namespace (include "restante.authSecret" .) | dig "data" dict }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "restante.metadata" (list . "-auth") | nindent 2 }}
  annotations:
    # The volumes outlive the release, and the admin token stays valid with them.
    helm.sh/resource-policy: keep
data:
  {{- range list "admin-token" "metrics-token" }}
  {{- $token := get $stored . | b64dec | default (printf "rst_%s" (randBytes 32 | sha256sum)) }}
  {{ . }}: {{ b64enc $token }}
  {{ . }}-hash: {{ sha256sum $token | b64enc }}
  {{- end }}
{{- end }}
