apiVersion: batch/v1
kind: CronJob
metadata:
  name: magpie-backup
spec:
  schedule: 0 * * * *
  jobTemplate:
    spec:
      # A job that hangs blocks all later ones. This must exceed the duration of a full backup.
      activeDeadlineSeconds: 43200
      template:
        spec:
          containers:
            - name: backup
              args: [ctl, --http, "magpie-http:9883", backup, /backups, --incremental, --full-every, 7d, --keep, "2"]
              env:
                # An API key of the scope backup.
                - name: MAGPIE_API_TOKEN
                  valueFrom:
                    secretKeyRef:
                      name: magpie-backup
                      key: api-key
              resources:
                requests:
                  memory: 192Mi
