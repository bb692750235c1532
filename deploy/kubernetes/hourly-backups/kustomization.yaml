# Replaces the daily backups of ../backup.yaml with a full backup a week and an incremental one every hour. It is optional, so that applying
# the manifests again does not change the schedule of an existing installation. See docs/guides/backup.md#schedule-backups.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - path: cron-job.yaml
