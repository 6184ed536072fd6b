apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: warrenmq
spec:
  replicas: 3
  serviceName: warrenmq-nodes
  # The readiness probe needs a majority, so pods must start without waiting for each other.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels:
      app.kubernetes.io/name: warrenmq
  template:
    metadata:
      labels:
        app.kubernetes.io/name: warrenmq
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # Covers both timeouts of the preStop hook and the graceful shutdown.
      terminationGracePeriodSeconds: 420
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        # Otherwise every start makes the node's private files readable by the group.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
        # The backup job mounts the volume of the first pod, and has the same level.
        seLinuxOptions:
          level: s0:c567,c672
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: warrenmq
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: warrenmq
      containers:
        - name: warrenmq
          image: warrenmq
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
              value: rabbit@$(POD_NAME).warrenmq-nodes.$(POD_NAMESPACE)
            - name: RABBITMQ_ERLANG_COOKIE
              valueFrom:
                secretKeyRef:
                  name: warrenmq
                  key: cluster-secret
            - name: RABBITMQ_DEFAULT_USER
              valueFrom:
                secretKeyRef:
                  name: warrenmq
                  key: username
            - name: RABBITMQ_DEFAULT_PASS
              valueFrom:
                secretKeyRef:
                  name: warrenmq
                  key: password
          ports:
            - name: amqp
              containerPort: 5672
            - name: stream
              containerPort: 5552
            - name: management
              containerPort: 15672
            - name: prometheus
              containerPort: 15692
            - name: cluster
              containerPort: 25672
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
              path: /api/health/checks/ready-to-serve-clients
              port: management
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2
          lifecycle:
            preStop:
              exec:
                # Waits until the other nodes can continue without this one, then transfers leadership. The wait has a
                # timeout because it cannot succeed while all pods are stopping.
                command:
                  - sh
                  - -c
                  - rabbitmq-upgrade await_online_quorum_plus_one -t 300; rabbitmq-upgrade drain -t 60
          resources:
            requests:
              cpu: "1"
              memory: 2Gi
            limits:
              # The memory watermark is relative to this limit.
              memory: 2Gi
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
      volumes:
        - name: config
          configMap:
            name: warrenmq
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        # Not ReadWriteOncePod: the backup job mounts the first volume on the same worker node.
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: warrenmq
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: warrenmq
