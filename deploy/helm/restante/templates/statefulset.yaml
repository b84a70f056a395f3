{{- include "restante.validate" . }}
{{- $name := include "restante.name" . }}
{{- $scheme := include "restante.usesTls" . | empty | ternary "HTTP" "HTTPS" }}
{{- $secrets := dict }}
{{- if not .Values.insecure }}
  {{- $secrets = dict "auth" (include "restante.authSecret" .) "peer" (include "restante.peerSecret" .) }}
{{- end }}
{{- if include "restante.usesTls" . }}{{ $_ := set $secrets "tls" (include "restante.tlsSecret" .) }}{{ end }}
{{- with .Values.tls.clientCaSecret }}{{ $_ := set $secrets "client-ca" . }}{{ end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "restante.metadata" (list . "") | nindent 2 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-headless
  # No pod is ready before all have started, so starting them in order would never finish.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels:
      {{- include "restante.selectorLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "restante.selectorLabels" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      # The links of a Service named restante would be variables that start with RESTANTE_, like the settings.
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
      {{- with get $.Values $key }}
      {{ $key }}: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- end }}
      affinity:
        {{- with .Values.nodeAffinity }}
        nodeAffinity: {{- toYaml . | nindent 10 }}
        {{- end }}
        podAntiAffinity:
          {{- $selector := dict "matchLabels" (include "restante.selectorLabels" . | fromYaml) }}
          {{- $sameNode := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
          {{- $sameZone := dict "topologyKey" "topology.kubernetes.io/zone" "labelSelector" $selector }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 50
              podAffinityTerm: {{- toYaml $sameZone | nindent 16 }}
          {{- if eq .Values.podAntiAffinity "preferred" }}
            - weight: 100
              podAffinityTerm: {{- toYaml $sameNode | nindent 16 }}
          {{- else }}
          requiredDuringSchedulingIgnoredDuringExecution: {{- toYaml (list $sameNode) | nindent 12 }}
          {{- end }}
      containers:
        - name: restante
          {{- with .Values.image }}
          image: "{{ .repository }}{{ if .digest }}@{{ .digest }}{{ else }}:{{ .tag | default $.Chart.AppVersion }}{{ end }}"
          imagePullPolicy: {{ .pullPolicy }}
          {{- end }}
          args: [serve]
          env:
            - name: RESTANTE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: RESTANTE_CLUSTER
              valueFrom:
                configMapKeyRef:
                  name: {{ $name }}-servers
                  key: cluster
            {{- if not .Values.insecure }}
            {{- range list "admin-token-hash" "metrics-token-hash" }}
            - name: RESTANTE_{{ upper . | replace "-" "_" }}
              valueFrom:
                secretKeyRef:
                  name: {{ $secrets.auth }}
                  key: {{ . }}
            {{- end }}
            {{- end }}
            {{- range $key, $value := include "restante.settings" . | fromJson }}
            - name: RESTANTE_{{ upper $key | replace "-" "_" }}
              {{- /* toJson keeps a large number out of exponent notation. */}}
              value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}
            {{- end }}
            {{- with .Values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            - name: restante
              containerPort: 8080
            {{- range .Values.listeners }}
            - name: {{ .name }}
              containerPort: {{ .port }}
            {{- end }}
          # A server is live while it recovers or waits for the others, so neither of these two can interrupt that.
          startupProbe:
            httpGet: { path: /health/live, port: restante, scheme: {{ $scheme }} }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: { path: /health/live, port: restante, scheme: {{ $scheme }} }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Passes once the server has caught up, which paces a rolling update. Unlike /health/ready, it also passes with a
          # full disk, so that consumers can still free the space.
          readinessProbe:
            httpGet: { path: /health/serving, port: restante, scheme: {{ $scheme }} }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          {{- if semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version }}
          # The Service keeps sending new connections to a terminating pod for a moment.
          lifecycle:
            preStop:
              sleep: { seconds: 3 }
          {{- end }}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext: {{- toYaml .Values.securityContext | nindent 12 }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - name: data
              mountPath: /data
            {{- range $volume, $_ := $secrets }}
            - name: {{ $volume }}
              mountPath: /etc/restante/{{ $volume }}
              readOnly: true
            {{- end }}
            {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      {{- if or $secrets .Values.extraVolumes }}
      volumes:
        {{- range $volume, $secret := $secrets }}
        - name: {{ $volume }}
          secret:
            secretName: {{ $secret }}
            defaultMode: 288 # 0440
            {{- if eq $volume "client-ca" }}
            # The Secret may also hold the CA's key.
            items: [{ key: ca.crt, path: ca.crt }]
            {{- end }}
        {{- end }}
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
