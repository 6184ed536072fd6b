{{/* A StatefulSet's selector is immutable, so it must remain this one label. Backup pods must not have it. */}}
{{- define "warrenmq.selector" -}}
app.kubernetes.io/name: {{ .Release.Name | quote }}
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

{{/* The value of management.path_prefix, which also applies to the readiness probe. */}}
{{- define "warrenmq.pathPrefix" -}}
{{- $line := regexFindAll `(?m)^\s*management\.path_prefix\s*=[ \t]*\S+` .Values.config -1 | last | default "" }}
{{- with splitList "=" $line | last | trim | trimAll `"'/` }}/{{ . }}{{ end }}
{{- end }}

{{/* A ready pod is a cluster member. Deleting it keeps its vote in the count, which can cost the majority. */}}
{{- define "warrenmq.checkScaleDown" -}}
{{- $current := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name | dig "spec" "replicas" 0 }}
{{- range untilStep (int .Values.replicas) (int $current) 1 }}
{{- $pod := printf "%s-%d" $.Release.Name . }}
{{- range lookup "v1" "Pod" $.Release.Namespace $pod | dig "status" "conditions" list }}
{{- if and (eq .type "Ready") (eq .status "True") }}
{{- fail (printf "replicas=%v would delete the cluster member %s. Keep replicas=%v, or run `rabbitmqctl stop_app` and `rabbitmqctl reset` in that pod and wait until it is not ready." $.Values.replicas $pod $current) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* All running pods see a new ConfigMap at once, and none of them could restart with a malformed line. */}}
{{- define "warrenmq.checkConfigSyntax" -}}
{{- $config := regexReplaceAll `(?ms)^([^#=\n]+=)[ \t]*'''.*?'''` .Values.config "${1} quoted" }}
{{- range splitList "\n" $config }}
{{- if not (regexMatch `^($|#|include\s+\S|(\\.|[^\s#=])+\s*=\s*[^\s#])` (trim .)) }}
{{- fail (printf "config: expected 'key = value' in the line that starts with %q" (regexFind `[\w.]+` .)) }}
{{- end }}
{{- end }}
{{- end }}
