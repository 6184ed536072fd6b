{{/* A StatefulSet's selector is immutable, so it must remain this one label. Backup pods must not have it. */}}
{{- define "warrenmq.selector" -}}
app.kubernetes.io/name: {{ .Release.Name }}
{{- end }}

{{- define "warrenmq.labels" -}}
{{ include "warrenmq.selector" . }}
app.kubernetes.io/part-of: warrenmq
{{- end }}

{{- define "warrenmq.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- define "warrenmq.secretName" -}}
{{ .Values.secretName | default .Release.Name }}
{{- end }}

{{/* The ports for clients, by name. */}}
{{- define "warrenmq.ports" -}}
prometheus: 15692
{{- if not .Values.tls.only }}
amqp: 5672
stream: 5552
management: 15672
{{- end }}
{{- if .Values.tls.secretName }}
amqps: 5671
stream-tls: 5551
management-tls: 15671
{{- end }}
{{- with .Values.service.extraPorts }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{- define "warrenmq.podSettings" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- range $key, $value := pick .Values "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ dict $key $value | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{- define "warrenmq.claimSpec" -}}
accessModes: [ReadWriteOnce]
{{- with .className }}
storageClassName: {{ quote . }}
{{- end }}
resources:
  requests:
    storage: {{ .size }}
{{- end }}

{{- define "warrenmq.interNodeTls" -}}
cluster.ssl_options.cacertfile = /etc/warrenmq-inter-node-tls/ca.crt
cluster.ssl_options.certfile = /etc/warrenmq-inter-node-tls/tls.crt
cluster.ssl_options.keyfile = /etc/warrenmq-inter-node-tls/tls.key
{{- end }}
