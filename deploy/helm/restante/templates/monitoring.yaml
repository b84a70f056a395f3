{{- if .Values.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "restante.metadata" (list . "") | nindent 2 }}
    {{- with .Values.serviceMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  # The headless Service, which also lists the pods that are not ready.
  selector:
    matchLabels:
      {{- include "restante.selectorLabels" . | nindent 6 }}
      app.kubernetes.io/component: servers
  endpoints:
    - port: restante
      interval: {{ .Values.serviceMonitor.interval }}
      # Keeps a queue's `namespace` label, which the Kubernetes namespace would replace.
      honorLabels: true
      relabelings:
        - { action: replace, targetLabel: job, replacement: {{ include "restante.job" . | quote }} }
        - { action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name] }
      {{- if not .Values.insecure }}
      authorization:
        credentials: { name: {{ include "restante.authSecret" . }}, key: metrics-token }
      {{- end }}
      {{- if include "restante.usesTls" . }}
      scheme: https
      tlsConfig:
        serverName: {{ include "restante.serviceHost" . }}
        ca:
          secret: { name: {{ include "restante.tlsSecret" . }}, key: ca.crt }
      {{- end }}
{{- end }}
{{- if .Values.prometheusRule.enabled }}
{{- $rule := .Values.prometheusRule }}
{{- $text := .Files.Get "files/alerts.yml" | replace `job=~"restante.*"` (printf "job=%q" (include "restante.job" .)) }}
{{- with $rule.repositoryUrl }}
  {{- $text = replace "runbook_url: " (printf "runbook_url: %s/" (trimSuffix "/" .)) $text }}
{{- end }}
{{- range $rule.disabled }}
  {{- if not (contains (printf "alert: %s\n" .) $text) }}{{ fail (printf "prometheusRule.disabled: there is no alert %s" .) }}{{ end }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "restante.metadata" (list . "") | nindent 2 }}
    {{- with $rule.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  groups:
    {{- range (fromYaml $text).groups }}
    {{- $kept := list }}
    {{- range .rules }}{{ if not (has .alert $rule.disabled) }}{{ $kept = append $kept . }}{{ end }}{{ end }}
    - name: {{ .name }}
      rules: {{- toYaml $kept | nindent 8 }}
    {{- end }}
{{- end }}
{{- if .Values.dashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "restante.metadata" (list . "-dashboard") | nindent 2 }}
    {{- with .Values.dashboard.labels }}{{ toYaml . | nindent 4 }}{{ end }}
data:
  restante.json: {{ .Files.Get "files/dashboard.json" | quote }}
{{- end }}
