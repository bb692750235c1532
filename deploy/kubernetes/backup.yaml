# A full backup every week, and an incremental one every hour. It needs an API key: see docs/guides/backup.md#schedule-backups.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: magpie-backup
  # Not the nodes' label, which the Services and the disruption budget select.
  labels:
    app.kubernetes.io/name: magpie-backup
spec:
  schedule: 0 * * * *
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 4
      # A job that hangs blocks all later ones. This must exceed the duration of a full backup.
      activeDeadlineSeconds: 43200
      template:
        metadata:
          labels:
            app.kubernetes.io/name: magpie-backup
            # The network policy admits these pods to the API.
            magpiemq/api-client: "true"
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: backup
              image: magpiemq:local
              # Add --no-history to leave out message history. Otherwise, size the claim below for three copies of it.
              args: [ctl, --http, "magpie-http:9883", backup, /backups, --incremental, --full-every, 7d, --keep, "2"]
              env:
                - name: MAGPIE_API_TOKEN
                  valueFrom:
                    secretKeyRef:
                      name: magpie-backup
                      key: api-key
              resources:
                requests:
                  cpu: 100m
                  memory: 192Mi
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop:
                    - ALL
              volumeMounts:
                - name: backups
                  mountPath: /backups
          volumes:
            - name: backups
              persistentVolumeClaim:
                claimName: magpie-backups
---
# Choose a storage class that survives the loss of the nodes' disks and zone.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: magpie-backups
  labels:
    app.kubernetes.io/name: magpie-backup
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
spec:
  accessModes:
    - ReadWriteOnce
  resources:
    requests:
      storage: 20Gi
