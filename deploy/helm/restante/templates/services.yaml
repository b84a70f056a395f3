apiVersion: v1
kind: Service
metadata:
  {{- include "restante.metadata" (list . "") | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "restante.selectorLabels" . | nindent 4 }}
  ports:
    - name: restante
      port: {{ .Values.service.port }}
      targetPort: restante
    {{- with .Values.service.mqttPort }}
    - name: mqtt
      port: {{ . }}
      targetPort: restante
    {{- end }}
    {{- with .Values.service.amqpPort }}
    - name: amqp
      port: {{ . }}
      targetPort: restante
    {{- end }}
    {{- range .Values.listeners }}
    - name: {{ .name }}
      port: {{ .port }}
      targetPort: {{ .name }}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "restante.metadata" (list . "-headless") | nindent 2 }}
    app.kubernetes.io/component: servers
spec:
  clusterIP: None
  # Servers must resolve each other's names before any of them can become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "restante.selectorLabels" . | nindent 4 }}
  ports:
    - name: restante
      port: 8080
      targetPort: restante
