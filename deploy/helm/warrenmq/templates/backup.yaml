{{- if .Values.backup.enabled -}}
# A nightly backup to a separate volume. The job connects to the inter-node port of the first pod that can serve it.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-backup
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # The retries cover a restart of the cluster.
      backoffLimit: 6
      # A retry would find the same corrupt messages.
      podFailurePolicy:
        rules:
          - action: FailJob
            onExitCodes:
              operator: In
              values: [3]
      # A backup that hangs must not block the next night's.
      activeDeadlineSeconds: 21600
      template:
        spec:
          {{- include "warrenmq.podSettings" . | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: backup
              image: {{ include "warrenmq.image" . }}
              workingDir: /backup
              env:
                - name: KEEP
                  value: {{ quote .Values.backup.keep }}
                - name: POD_NAMESPACE
                  valueFrom:
                    fieldRef:
                      fieldPath: metadata.namespace
                - name: NODES
                  value: >-
                    {{- range until (int .Values.replicas) }}
                    rabbit@{{ $.Release.Name }}-{{ . }}.{{ $.Release.Name }}-nodes.$(POD_NAMESPACE)
                    {{- end }}
                - name: RABBITMQ_ERLANG_COOKIE
                  valueFrom:
                    secretKeyRef:
                      name: {{ include "warrenmq.secretName" . | quote }}
                      key: cluster-secret
              command:
                - sh
                - -c
                - |
                  {{- .Files.Get "files/backup.sh" | trim | nindent 18 }}
              resources:
                {{- toYaml .Values.backup.resources | nindent 16 }}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: [ALL]
              volumeMounts:
                - name: backup
                  mountPath: /backup
                {{- if .Values.tls.interNodeSecretName }}
                - name: config
                  mountPath: /etc/warrenmq
                  readOnly: true
                - name: inter-node-tls
                  mountPath: /etc/warrenmq-inter-node-tls
                  readOnly: true
                {{- end }}
          volumes:
            - name: backup
              persistentVolumeClaim:
                claimName: {{ .Release.Name }}-backup
            {{- with .Values.tls.interNodeSecretName }}
            - name: config
              configMap:
                name: {{ $.Release.Name | quote }}
                items:
                  - key: backup.conf
                    path: warrenmq.conf
            - name: inter-node-tls
              secret:
                secretName: {{ . | quote }}
            {{- end }}
{{- end }}
