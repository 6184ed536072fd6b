{{- include "warrenmq.checkScaleDown" . -}}
{{- $tlsSecrets := dict "tls" .Values.tls.secretName "inter-node-tls" .Values.tls.interNodeSecretName -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name | quote }}
  labels:
    {{- include "warrenmq.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ .Release.Name }}-nodes
  # The readiness probe needs a majority, so pods must start without waiting for each other.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels:
      {{ include "warrenmq.selector" . }}
  template:
    metadata:
      labels:
        {{ include "warrenmq.selector" . }}
      {{- $annotations := deepCopy .Values.podAnnotations }}
      {{- if .Values.restartOnConfigChange }}
      {{- /* Only new pods need the size hint. A restart during scaling could cost the majority. */}}
      {{- $config := include (print .Template.BasePath "/config.yaml") . }}
      {{- $_ := regexReplaceAll "target_cluster_size_hint = .*" $config "" | sha256sum | set $annotations "checksum/config" }}
      {{- end }}
      {{- with $annotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "warrenmq.podSettings" . | nindent 6 }}
      # Covers both timeouts of the preStop hook and the graceful shutdown.
      terminationGracePeriodSeconds: 420
      {{- if .Values.zones.required }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels:
              {{ include "warrenmq.selector" . }}
      {{- end }}
      affinity:
        podAntiAffinity:
          {{- if .Values.onePodPerWorker }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  {{ include "warrenmq.selector" . }}
          {{- end }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels:
                    {{ include "warrenmq.selector" . }}
      containers:
        - name: warrenmq
          image: {{ include "warrenmq.image" . }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: RABBITMQ_NODENAME
              value: rabbit@$(POD_NAME).{{ .Release.Name }}-nodes.$(POD_NAMESPACE)
            - name: RABBITMQ_ERLANG_COOKIE
              valueFrom:
                secretKeyRef:
                  name: {{ include "warrenmq.secretName" . | quote }}
                  key: cluster-secret
            - name: RABBITMQ_DEFAULT_USER
              valueFrom:
                secretKeyRef:
                  name: {{ include "warrenmq.secretName" . | quote }}
                  key: username
            - name: RABBITMQ_DEFAULT_PASS
              valueFrom:
                secretKeyRef:
                  name: {{ include "warrenmq.secretName" . | quote }}
                  key: password
            {{- if .Values.zones.tagNodes }}
            - name: POD_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            {{- end }}
            {{- with .Values.plugins }}
            - name: RABBITMQ_ENABLED_PLUGINS
              value: {{ join "," . | quote }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            {{- range $name, $port := include "warrenmq.ports" . | fromYaml | merge (dict "management" 15672 "cluster" 25672) }}
            - name: {{ $name }}
              containerPort: {{ $port }}
            {{- end }}
          # `ping` also succeeds while the node reads its data or waits for a majority. A restart would help with neither.
          startupProbe:
            exec:
              command: [rabbitmq-diagnostics, -q, ping]
            periodSeconds: 5
            timeoutSeconds: 10
            failureThreshold: 60
          livenessProbe:
            exec:
              command: [rabbitmq-diagnostics, -q, ping]
            periodSeconds: 30
            timeoutSeconds: 20
            failureThreshold: 4
          readinessProbe:
            httpGet:
              path: {{ include "warrenmq.pathPrefix" . }}/api/health/checks/ready-to-serve-clients
              port: management
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2
          lifecycle:
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - |
                    {{- .Files.Get "files/pre-stop.sh" | trim | nindent 20 }}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: data
              mountPath: /var/lib/rabbitmq
            - name: config
              mountPath: /etc/warrenmq
              readOnly: true
            {{- range $name, $secret := $tlsSecrets }}
            {{- if $secret }}
            - name: {{ $name }}
              mountPath: /etc/warrenmq-{{ $name }}
              readOnly: true
            {{- end }}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap:
            name: {{ .Release.Name | quote }}
        {{- range $name, $secret := $tlsSecrets }}
        {{- if $secret }}
        - name: {{ $name }}
          secret:
            secretName: {{ $secret | quote }}
        {{- end }}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        {{- include "warrenmq.claimSpec" .Values.storage | nindent 8 }}
