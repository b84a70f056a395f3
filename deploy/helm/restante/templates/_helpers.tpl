{{/* A StatefulSet's name may have 52 characters. */}}
{{- define "restante.name" -}}
{{- $name := contains "restante" .Release.Name | ternary .Release.Name (printf "%s-restante" .Release.Name) -}}
{{- .Values.fullnameOverride | default $name | trunc 52 | trimSuffix "-" -}}
{{- end -}}

{{- define "restante.selectorLabels" -}}
app.kubernetes.io/name: restante
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "restante.labels" -}}
{{ include "restante.selectorLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end -}}

{{/* An object's name, namespace and labels. Takes a list of the root context and the name's suffix. */}}
{{- define "restante.metadata" -}}
{{- $root := first . -}}
name: {{ include "restante.name" $root }}{{ last . }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "restante.labels" $root | nindent 2 }}
{{- end -}}

{{/* The domain in which each pod has its name. */}}
{{- define "restante.podDomain" -}}
{{ include "restante.name" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{- define "restante.serviceHost" -}}
{{ include "restante.name" . }}.{{ .Release.Namespace }}.svc
{{- end -}}

{{/* The names and addresses under which the servers are reached, as JSON: {"dns": [...], "ips": [...]}. */}}
{{- define "restante.hosts" -}}
{{- $name := include "restante.name" . -}}
{{- $service := include "restante.serviceHost" . -}}
{{- $dns := list (printf "*.%s" (include "restante.podDomain" .)) $name (printf "%s.%s" $name .Release.Namespace) -}}
{{- /* localhost is for `kubectl port-forward`. */ -}}
{{- $dns = concat $dns (list $service (printf "%s.%s" $service .Values.clusterDomain) "localhost") -}}
{{- $ips := list "127.0.0.1" -}}
{{- range concat .Values.hosts (.Values.ingress.enabled | ternary (list .Values.ingress.host) list) -}}
  {{- if regexMatch "^[0-9.]+$|:" . }}{{ $ips = append $ips . }}{{ else }}{{ $dns = append $dns . }}{{ end -}}
{{- end -}}
{{- toJson (dict "dns" (uniq $dns) "ips" (uniq $ips)) -}}
{{- end -}}

{{/* Not empty if clients must use TLS. */}}
{{- define "restante.usesTls" -}}
{{- if not (or .Values.insecure .Values.tls.byProxy) }}true{{ end -}}
{{- end -}}

{{- define "restante.peerSecret" -}}
{{- .Values.tls.existingSecret | default (printf "%s-tls" (include "restante.name" .)) -}}
{{- end -}}

{{- define "restante.tlsSecret" -}}
{{- .Values.tls.existingSecretForClients | default (include "restante.peerSecret" .) -}}
{{- end -}}

{{- define "restante.authSecret" -}}
{{- .Values.auth.existingSecret | default (printf "%s-auth" (include "restante.name" .)) -}}
{{- end -}}

{{/* The `job` label, by which the alerts and the dashboard tell clusters apart. */}}
{{- define "restante.job" -}}
restante/{{ .Release.Namespace }}/{{ include "restante.name" . }}
{{- end -}}

{{/* Rejects values that contradict each other or the cluster's membership, so that none is ignored silently. */}}
{{- define "restante.validate" -}}
{{- $tls := .Values.tls -}}
{{- $forClients := or $tls.existingSecretForClients $tls.clientCaSecret -}}
{{- if ne (eq $tls.source "secret") (not (empty $tls.existingSecret)) -}}
  {{- fail "set tls.source=secret and tls.existingSecret together" -}}
{{- end -}}
{{- if and .Values.insecure (or (ne $tls.source "generated") $forClients $tls.byProxy .Values.auth.existingSecret) -}}
  {{- fail "insecure=true turns TLS and authentication off; remove the tls and auth values" -}}
{{- end -}}
{{- if and $tls.byProxy $forClients -}}
  {{- fail "with tls.byProxy clients use no TLS; remove tls.existingSecretForClients and tls.clientCaSecret" -}}
{{- end -}}
{{- if and .Values.ingress.enabled (not .Values.ingress.host) -}}
  {{- fail "ingress.enabled needs ingress.host" -}}
{{- end -}}
{{- if and .Values.prometheusRule.enabled (not .Values.serviceMonitor.enabled) -}}
  {{- fail "prometheusRule.enabled needs serviceMonitor.enabled, which sets the job label that the rules select" -}}
{{- end -}}
{{- /* A removed server exits, so a pod that is ready belongs to a member. */ -}}
{{- $name := include "restante.name" . -}}
{{- $before := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 | int -}}
{{- range untilStep (int .Values.replicas) $before 1 -}}
  {{- $pod := printf "%s-%d" $name . -}}
  {{- range lookup "v1" "Pod" $.Release.Namespace $pod | dig "status" "conditions" list -}}
    {{- if and (eq .type "Ready") (eq .status "True") -}}
      {{- fail (printf "%s is still a member, and the cluster would count it as failed; first run `kubectl -n %s exec %s-0 -- restante server remove %s --yes`, and wait until its pod is not ready" $pod $.Release.Namespace $name $pod) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- range list "name" "cluster" "data" "auth" "insecure" "admin-token-hash" "metrics-token-hash" -}}
  {{- if hasKey $.Values.settings . }}{{ fail (printf "the chart sets settings.%s itself; remove it" .) }}{{ end -}}
{{- end -}}
{{- end -}}

{{/*
Fails if Helm cannot see the Secrets that exist, because applying its output would replace them. Takes a list of the root
context and the advice. With access to the cluster, even a list of no Secrets has fields. An upgrade without access is only a
preview, such as `helm upgrade --dry-run`.
*/}}
{{- define "restante.requireLookup" -}}
{{- $release := (first .).Release -}}
{{- if and $release.IsInstall (not (lookup "v1" "Secret" $release.Namespace "")) -}}
  {{- fail (printf "without access to the cluster, each render would generate new secrets; %s, or pass --dry-run=server" (last .)) -}}
{{- end -}}
{{- end -}}

{{/* The settings that have a plain value, as JSON. Those for clients let `kubectl exec` run commands as the admin. */}}
{{- define "restante.settings" -}}
{{- $settings := dict "data" "/data" "listen" "0.0.0.0:8080" -}}
{{- $_ := set $settings "servers" (printf "$(RESTANTE_NAME).%s:8080" (include "restante.podDomain" .)) -}}
{{- if .Values.insecure -}}
  {{- $_ = set $settings "insecure" true -}}
  {{- $_ = set $settings "allow-host" (include "restante.hosts" . | fromJson | dig "dns" list | join ",") -}}
{{- else -}}
  {{- $_ = set $settings "auth" true -}}
  {{- $_ = set $settings "token-file" "/etc/restante/auth/admin-token" -}}
  {{- $_ = set $settings "peer-cert" "/etc/restante/peer/tls.crt" -}}
  {{- $_ = set $settings "peer-key" "/etc/restante/peer/tls.key" -}}
  {{- $_ = set $settings "peer-ca" "/etc/restante/peer/ca.crt" -}}
{{- end -}}
{{- if include "restante.usesTls" . -}}
  {{- $_ = set $settings "tls-cert" "/etc/restante/tls/tls.crt" -}}
  {{- $_ = set $settings "tls-key" "/etc/restante/tls/tls.key" -}}
  {{- $_ = set $settings "ca" "/etc/restante/tls/ca.crt" -}}
{{- else if .Values.tls.byProxy -}}
  {{- $_ = set $settings "tls-by-proxy" true -}}
  {{- $_ = set $settings "allow-plaintext" true -}}
{{- end -}}
{{- if .Values.tls.clientCaSecret -}}
  {{- $_ = set $settings "client-ca" "/etc/restante/client-ca/ca.crt" -}}
{{- end -}}
{{- if and .Values.ingress.enabled (ne .Values.ingress.path "/") -}}
  {{- $_ = set $settings "base-path" (trimSuffix "/" .Values.ingress.path) -}}
{{- end -}}
{{- $listeners := list -}}
{{- range .Values.listeners -}}
  {{- $fields := list (printf "address=%d" (int .port)) -}}
  {{- range $key, $value := omit . "name" "port" -}}
    {{- $fields = append $fields (printf "%s=%s" $key (join "+" $value)) -}}
  {{- end -}}
  {{- $listeners = append $listeners (join "," $fields) -}}
{{- end -}}
{{- if $listeners -}}
  {{- $_ = set $settings "listener" (join ";" $listeners) -}}
{{- end -}}
{{- toJson (mergeOverwrite $settings .Values.settings) -}}
{{- end -}}
