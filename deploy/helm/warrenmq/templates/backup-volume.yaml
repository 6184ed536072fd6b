{{- if .Values.backup.enabled -}}
# Needs room for KEEP + 1 backups, and for up to 2 * KEEP + 4 if backups are incomplete.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ .Release.Name }}-backup
  annotations:
    helm.sh/resource-policy: keep
spec:
  {{- include "warrenmq.claimSpec" .Values.backup.storage | nindent 2 }}
{{- end }}
