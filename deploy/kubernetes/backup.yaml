# Generated from the Helm chart by deploy/helm/render.sh. See docs/kubernetes.md.
# A nightly backup to a separate volume. The job connects to the inter-node port of the first pod that can serve it.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: warrenmq-backup
spec:
  schedule: "17 2 * * *"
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
          restartPolicy: Never
          containers:
            - name: backup
              image: warrenmq
              workingDir: /backup
              env:
                - name: KEEP
                  value: "7"
                - name: POD_NAMESPACE
                  valueFrom:
                    fieldRef:
                      fieldPath: metadata.namespace
                - name: NODES
                  value: >-
                    rabbit@warrenmq-0.warrenmq-nodes.$(POD_NAMESPACE)
                    rabbit@warrenmq-1.warrenmq-nodes.$(POD_NAMESPACE)
                    rabbit@warrenmq-2.warrenmq-nodes.$(POD_NAMESPACE)
                - name: RABBITMQ_ERLANG_COOKIE
                  valueFrom:
                    secretKeyRef:
                      name: "warrenmq"
                      key: cluster-secret
              command:
                - sh
                - -c
                - |
                  #!/bin/sh
                  set -e
                  [ "$KEEP" -ge 1 ] || { echo 'KEEP must be at least 1' >&2; exit 1; }
                  # A manual job can overlap with a scheduled one.
                  exec 9<.
                  flock 9
                  # Deletes what is older than KEEP complete backups. Of consecutive incomplete backups, the first stays,
                  # because corruption can spread. The last three stay until a complete backup follows them.
                  rotate() {
                    # The new file counts as the newest, even if the clock was set back.
                    {
                      echo "$file"
                      printf '%s\n' ./*-"$cluster".wmqbackup | grep -E '^\./(warrenmq|incomplete)-' | grep -vxF "$file" | sort -r -t - -k 2
                    } | awk -v keep="$KEEP" '
                      complete >= keep { print; next }
                      /^\.\/warrenmq-/ { complete++; newer = ""; next }
                      { if (newer) print newer; newer = (complete || NR > 3) ? $0 : "" }' | xargs -r -d '\n' rm --
                  }
                  result=1
                  for node in $NODES; do
                    rm -f unverified.wmqbackup
                    status=0
                    warrenmq backup --node "$node" --to unverified.wmqbackup || status=$?
                    case $status in
                      0) prefix=warrenmq ;;
                      # The backup lacks corrupt messages, which another node may have, or a restore is unfinished.
                      3) prefix=incomplete ;;
                      *) continue ;;
                    esac
                    contents=$(warrenmq backup verify --json unverified.wmqbackup) || continue
                    # Each cluster has its own rotation, so the backups of an empty cluster never displace those of a lost one.
                    cluster=$(printf %s "$contents" | sed -n 's/.*"cluster_id":"rabbitmq-cluster-id-\([0-9a-f]\{8\}\).*/\1/p')
                    # Two backups must not get the same timestamp.
                    while name=$(date -u +%Y%m%dT%H%M%SZ)-$cluster.wmqbackup; [ -e "warrenmq-$name" ] || [ -e "incomplete-$name" ]; do
                      sleep 1
                    done
                    file=./$prefix-$name
                    mv unverified.wmqbackup "$file"
                    sync .
                    rotate
                    result=$status
                    [ "$status" != 0 ] || break
                  done
                  exit "$result"
              resources:
                limits:
                  memory: 1Gi
                requests:
                  cpu: 100m
                  memory: 256Mi
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: [ALL]
              volumeMounts:
                - name: backup
                  mountPath: /backup
          volumes:
            - name: backup
              persistentVolumeClaim:
                claimName: warrenmq-backup
---
# Needs room for KEEP + 1 backups, and for up to 2 * KEEP + 4 if backups are incomplete.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: warrenmq-backup
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 50Gi
