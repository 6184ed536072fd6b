{{- if .Values.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name | quote }}
  labels:
    {{- include "warrenmq.labels" . | fromYaml | merge (dict) .Values.serviceMonitor.labels | toYaml | nindent 4 }}
spec:
  # The alert rules expect the job name warrenmq.
  jobLabel: app.kubernetes.io/part-of
  selector:
    matchLabels:
      {{- include "warrenmq.labels" . | nindent 6 }}
  endpoints:
    - port: prometheus
      interval: {{ .Values.serviceMonitor.interval }}
{{- end }}
{{- if .Values.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name | quote }}
  labels:
    {{- include "warrenmq.labels" . | fromYaml | merge (dict) .Values.prometheusRule.labels | toYaml | nindent 4 }}
spec:
  {{- $spec := .Files.Get "files/alerts.yml" | fromYaml }}
  {{- $settings := .Values.prometheusRule }}
  {{- range $group := $spec.groups }}
  {{- range $rule := $group.rules }}
  {{- $_ := replace "docs/runbook.md" $settings.runbookUrl $rule.annotations.runbook_url | set $rule.annotations "runbook_url" }}
  {{- if has $rule.alert $settings.disabledAlerts }}
  {{- $_ := without $group.rules $rule | set $group "rules" }}
  {{- end }}
  {{- end }}
  {{- end }}
  {{- toYaml $spec | nindent 2 }}
{{- end }}
