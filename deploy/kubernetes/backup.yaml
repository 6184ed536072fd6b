# A nightly backup to a separate volume. `warrenmq backup` uses the node's control socket, so the job runs it in a
# broker pod with `kubectl exec` and receives the backup on standard output.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: warrenmq-backup
spec:
  schedule: "17 2 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      # A backup that hangs must not block the next night's.
      activeDeadlineSeconds: 21600
      template:
        spec:
          serviceAccountName: warrenmq-backup
          restartPolicy: Never
          securityContext:
            runAsNonRoot: true
            runAsUser: 999
            runAsGroup: 999
            fsGroup: 999
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile:
              type: RuntimeDefault
          initContainers:
            - name: copy
              # Any image with a shell and kubectl works.
              image: alpine/kubectl:1.34.1
              workingDir: /backup
              command:
                - sh
                - -c
                - |
                  # The backup contains password hashes.
                  umask 077
                  for pod in warrenmq-0 warrenmq-1 warrenmq-2; do
                    kubectl exec "$pod" -c warrenmq -- warrenmq backup --to - > incomplete && exit 0
                  done
                  rm -f incomplete
                  exit 1
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: [ALL]
              volumeMounts:
                - name: backup
                  mountPath: /backup
          containers:
            - name: verify
              image: warrenmq
              workingDir: /backup
              env:
                - name: KEEP
                  value: "7"
              command:
                - sh
                - -ec
                - |
                  warrenmq backup verify incomplete
                  sync incomplete
                  mv incomplete "warrenmq-`date -u +%Y%m%dT%H%M%SZ`.wmqbackup"
                  sync .
                  printf '%s\n' warrenmq-*.wmqbackup | head -n "-$KEEP" | xargs -r rm --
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
      # Must hold KEEP + 1 full backups.
      storage: 50Gi
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: warrenmq-backup
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: warrenmq-backup
rules:
  - apiGroups: [""]
    resources: [pods]
    resourceNames: [warrenmq-0, warrenmq-1, warrenmq-2]
    verbs: [get]
  - apiGroups: [""]
    resources: [pods/exec]
    resourceNames: [warrenmq-0, warrenmq-1, warrenmq-2]
    verbs: [get, create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: warrenmq-backup
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: warrenmq-backup
subjects:
  - kind: ServiceAccount
    name: warrenmq-backup
