{{- $servers := list }}
{{- range until (int .Values.replicas) }}
  {{- $pod := printf "%s-%d" (include "restante.name" $) . }}
  {{- $servers = append $servers (printf "%s=%s.%s:8080" $pod $pod (include "restante.podDomain" $)) }}
{{- end }}
# The list is not part of the pod template, so that changing the number of servers restarts none.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "restante.metadata" (list . "-servers") | nindent 2 }}
data:
  cluster: {{ join "," $servers | quote }}
