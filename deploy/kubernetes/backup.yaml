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
          restartPolicy: Never
          securityContext:
            runAsNonRoot: true
            runAsUser: 999
            runAsGroup: 999
            fsGroup: 999
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile:
              type: RuntimeDefault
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
                      name: warrenmq
                      key: cluster-secret
              command:
                - sh
                - -ec
                - |
                  result=1
                  for node in $NODES; do
                    rm -f unverified.wmqbackup
                    status=0
                    warrenmq backup --node "$node" --to unverified.wmqbackup || status=$?
                    case $status in
                      0) prefix=warrenmq ;;
                      # It lacks corrupt messages, which another node may have, or a restore is unfinished.
                      3) prefix=incomplete ;;
                      *) continue ;;
                    esac
                    warrenmq backup verify --json unverified.wmqbackup > contents.json
                    # Each cluster has its own rotation, so the backups of an empty cluster never displace those of a lost one.
                    cluster=`sed -n 's/.*"cluster_id":"rabbitmq-cluster-id-\([0-9a-f]\{8\}\).*/\1/p' contents.json`
                    rm contents.json
                    mv unverified.wmqbackup "$prefix-`date -u +%Y%m%dT%H%M%SZ`-$cluster.wmqbackup"
                    sync .
                    result=$status
                    if [ $status = 0 ]; then
                      printf '%s\n' warrenmq-*-"$cluster".wmqbackup | head -n "-$KEEP" | xargs -r rm --
                      rm -f incomplete-*-"$cluster".wmqbackup
                      break
                    fi
                    # The oldest one stays, because corruption can spread. So does the newest of each node.
                    printf '%s\n' incomplete-*-"$cluster".wmqbackup | tail -n +2 | head -n -3 | xargs -r rm --
                  done
                  exit $result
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
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: warrenmq-backup
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      # Must hold KEEP + 5 full backups.
      storage: 50Gi
