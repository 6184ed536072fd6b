# Generated from the Helm chart by deploy/helm/render.sh. See docs/kubernetes.md.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: "warrenmq"
  labels:
    app.kubernetes.io/name: "warrenmq"
    app.kubernetes.io/part-of: warrenmq
spec:
  replicas: 3
  serviceName: warrenmq-nodes
  # The readiness probe needs a majority, so pods must start without waiting for each other.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels:
      app.kubernetes.io/name: "warrenmq"
  template:
    metadata:
      labels:
        app.kubernetes.io/name: "warrenmq"
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 999
        runAsNonRoot: true
        runAsUser: 999
        seccompProfile:
          type: RuntimeDefault
      # Covers both timeouts of the preStop hook and the graceful shutdown.
      terminationGracePeriodSeconds: 420
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: "warrenmq"
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: "warrenmq"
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
                  name: "warrenmq"
                  key: cluster-secret
            - name: RABBITMQ_DEFAULT_USER
              valueFrom:
                secretKeyRef:
                  name: "warrenmq"
                  key: username
            - name: RABBITMQ_DEFAULT_PASS
              valueFrom:
                secretKeyRef:
                  name: "warrenmq"
                  key: password
          ports:
            - name: amqp
              containerPort: 5672
            - name: cluster
              containerPort: 25672
            - name: management
              containerPort: 15672
            - name: prometheus
              containerPort: 15692
            - name: stream
              containerPort: 5552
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
                command:
                  - sh
                  - -c
                  - |
                    #!/bin/sh
                    # Maintenance mode tells the other pods that this one is stopping. The node still votes.
                    # A node that is starting refuses the command, and can stop at once.
                    rabbitmq-upgrade drain -t 60 || exit 0
                    all_are_stopping() {
                      rabbitmq-diagnostics -q cluster_status -t 10 | awk -F '^Node: |, status: ' '
                        /^(Running Nodes|Versions)$/ { section = $0 }
                        section == "Running Nodes" { running[$0] = 1 }
                        sub(/^Standby: /, "") { standby[$0] = 1 }
                        $3 != "" && ($2 in running) { status[$2] = $3 }
                        END {
                          for (node in status) if (!(node in standby)) { count++; drained += (status[node] == "marked for maintenance") }
                          exit !(count && count == drained)
                        }'
                    }
                    # Waits until the other nodes can continue without this one, unless they are stopping too.
                    deadline=$(($(date +%s) + 300))
                    until rabbitmq-upgrade -q await_online_quorum_plus_one -t 1 || all_are_stopping; do
                      [ "$(date +%s)" -lt "$deadline" ] || exit 1
                      sleep 1
                    done
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: "1"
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
            name: "warrenmq"
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: "warrenmq"
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: "warrenmq"
