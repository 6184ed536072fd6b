# Gives each pod a stable DNS name for inter-node connections.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
spec:
  clusterIP: None
  # A pod becomes ready only after it has reached a majority, so pods must resolve before they are ready.
  publishNotReadyAddresses: true
  selector:
    {{ include "warrenmq.selector" . }}
  ports:
    - name: cluster
      port: 25672
      targetPort: cluster
---
# The address for clients. It routes only to ready pods.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name | quote }}
  labels:
    {{- include "warrenmq.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- if ne .Values.service.type "ClusterIP" }}
  type: {{ .Values.service.type }}
  {{- end }}
  selector:
    {{ include "warrenmq.selector" . }}
  ports:
    {{- range $name, $port := include "warrenmq.ports" . | fromYaml }}
    - name: {{ $name }}
      port: {{ $port }}
      targetPort: {{ $name }}
    {{- end }}
