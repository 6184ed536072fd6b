{{- include "warrenmq.checkConfigSyntax" . }}
{{- if and (or .Values.tls.only .Values.tls.verifyClients) (not .Values.tls.secretName) }}
{{- fail "tls.only and tls.verifyClients require tls.secretName" }}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name | quote }}
data:
  warrenmq.conf: |
    cluster_name = {{ .Release.Name }}
    cluster_formation.peer_discovery_backend = k8s
    # Must equal the StatefulSet's replicas. A first pod with an empty volume then looks for the others.
    cluster_formation.target_cluster_size_hint = {{ .Values.replicas }}
    # The readiness probe uses this port.
    management.tcp.port = 15672
    disk_free_limit.absolute = {{ .Values.storage.diskFreeLimit }}
    {{- if .Values.tls.secretName }}
    listeners.ssl.default = 5671
    stream.listeners.ssl.default = 5551
    ssl_options.certfile = /etc/warrenmq-tls/tls.crt
    ssl_options.keyfile = /etc/warrenmq-tls/tls.key
    management.ssl.port = 15671
    management.ssl.certfile = /etc/warrenmq-tls/tls.crt
    management.ssl.keyfile = /etc/warrenmq-tls/tls.key
    {{- end }}
    {{- if .Values.tls.only }}
    listeners.tcp = none
    stream.listeners.tcp = none
    mqtt.listeners.tcp = none
    stomp.listeners.tcp = none
    prometheus.tcp.port = 15692
    {{- end }}
    {{- range $protocol, $port := dict "mqtt" 8883 "stomp" 61614 }}
    {{- if and $.Values.tls.secretName (has (print "rabbitmq_" $protocol) $.Values.plugins) }}
    {{ $protocol }}.listeners.ssl.default = {{ $port }}
    {{- end }}
    {{- end }}
    {{- if .Values.tls.verifyClients }}
    ssl_options.cacertfile = /etc/warrenmq-tls/ca.crt
    ssl_options.verify = verify_peer
    ssl_options.fail_if_no_peer_cert = true
    {{- end }}
    {{- if .Values.tls.interNodeSecretName }}
    {{- include "warrenmq.interNodeTls" . | nindent 4 }}
    {{- end }}
    {{- if .Values.zones.tagNodes }}
    node_tags.az = $(POD_ZONE)
    quorum_queue.member_placement_tag = az
    {{- end }}
    {{- with .Values.config }}
    {{- trim . | nindent 4 }}
    {{- end }}
  {{- if .Values.tls.interNodeSecretName }}
  backup.conf: |
    {{- include "warrenmq.interNodeTls" . | nindent 4 }}
  {{- end }}
